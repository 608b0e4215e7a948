//! Checks the layers: imports point from higher ones to lower ones, and only the id types convert
//! between ids and names. Tests are exempt.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;

/// The children of some modules, each of which may import only those after it.
const LAYERS: &[(&str, &str)] = &[
    (
        "",
        "chart_secrets offline_backup restore web config api driver monitoring session mtls workflows model scheduler raft version store",
    ),
    (
        "api",
        "routes standard metrics background handlers pipeline oidc access validate transcode page http_client errors",
    ),
    (
        "api/pipeline",
        "forward precheck delivery gate interrupting requests history decisions follower_reads member_checks leader_channel audit changes stream present progress disk_space agents service group_commit",
    ),
    (
        "workflows",
        "overdue engine node sessions tenant_tokens tokens webhook settings account backup billing migration routing domain storage network base",
    ),
];

/// The absolute paths of everything that a module names through `crate::` or `super::`.
fn imports<'a>(module: &[&'a str], code: &'a str) -> Vec<Vec<&'a str>> {
    let path_end = |text: &str| text.find(|c: char| !c.is_alphanumeric() && !"_:".contains(c));
    let starts = code.match_indices("crate::").chain(code.match_indices("super::"));
    let mut found = Vec::new();
    for (start, _) in starts.filter(|(start, _)| !code[..*start].ends_with(':')) {
        let (text, rest) = code[start..].split_at(path_end(&code[start..]).unwrap());
        let mut path = module.to_vec();
        for part in text.split_terminator("::") {
            match part {
                "crate" => path.clear(),
                "super" => path.truncate(path.len() - 1),
                name => path.push(name),
            }
        }
        let group = rest.strip_prefix('{').map_or("", |rest| rest.split_once('}').unwrap().0);
        for member in group.split(',') {
            found.push(path.iter().copied().chain(member.trim().split("::")).collect());
        }
    }
    found
}

/// The path below `src` and the code of each module, without tests and comments.
fn modules() -> Vec<(String, String)> {
    let (mut files, mut modules) = (vec![PathBuf::from("src")], Vec::new());
    while let Some(file) = files.pop() {
        if file.is_dir() {
            files.extend(fs::read_dir(&file).unwrap().map(|entry| entry.unwrap().path()));
        }
        let name = file.to_str().unwrap().strip_prefix("src/");
        let Some(name) = name.and_then(|name| name.strip_suffix(".rs")) else { continue };
        if name.split('/').any(|part| part == "tests") || matches!(name, "lib" | "main" | "layers")
        {
            continue;
        }
        let text = fs::read_to_string(&file).unwrap();
        let lines = text.lines().take_while(|line| *line != "mod tests {");
        let code = Vec::from_iter(lines.filter(|line| !line.trim().starts_with("//")));
        modules.push((name.to_owned(), code.join("\n")));
    }
    modules
}

#[test]
fn no_module_imports_a_higher_layer() {
    let mut faults = BTreeSet::new();
    for (name, code) in modules() {
        let module: Vec<_> = name.split('/').filter(|part| *part != "mod").collect();
        for (parent, children) in LAYERS {
            let parent: Vec<_> = parent.split_terminator('/').collect();
            let rank = |child: &str| children.split(' ').position(|listed| listed == child);
            let Some([own, ..]) = module.strip_prefix(&parent[..]) else { continue };
            let own = rank(own).unwrap_or_else(|| panic!("add {name} to LAYERS"));
            for path in imports(&module, &code) {
                if let Some([other, ..]) = path.strip_prefix(&parent[..])
                    && rank(other).is_some_and(|other| other < own)
                {
                    faults.insert(format!("{name} imports {other}"));
                }
            }
        }
    }
    assert!(faults.is_empty(), "{faults:#?}");
}

/// The id types and the records' accessors know the collections. Messages may still spell out names.
#[test]
fn no_module_builds_or_strips_a_resource_name() {
    let collections = [
        "backups",
        "domains",
        "images",
        "locations",
        "networks",
        "nodes",
        "operations",
        "plans",
        "snapshots",
        "tenants",
        "volumes",
    ];
    let mut faults = Vec::new();
    for (name, code) in modules() {
        for collection in collections {
            let is_whole_name =
                |rest: &str| rest.split_once('}').is_some_and(|(_, end)| end.starts_with('"'));
            let builds =
                code.split(&format!("format!(\"{collection}/{{")).skip(1).any(is_whole_name);
            let strips = ["strip_prefix", "trim_start_matches"]
                .map(|call| format!("{call}(\"{collection}/\")"));
            if builds || strips.iter().any(|call| code.contains(call)) {
                faults.push(format!("{name}: {collection}"));
            }
        }
    }
    assert!(faults.is_empty(), "use the id types of drover-types: {faults:#?}");
}
