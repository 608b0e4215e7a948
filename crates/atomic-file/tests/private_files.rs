//! Finds code that would create a file that other users can read. The standard library's default
//! mode is 0666.

use std::fs;
use std::path::{Path, PathBuf};

const PROGRAMS: [&str; 7] =
    ["controller", "crates", "hv", "node-agent", "proto", "storage", "vpsctl"];

/// These create a file unless it exists, and take no mode or a default one.
const CREATORS: [&str; 7] = [
    "fs::write(",
    "fs::copy(",
    "File::create(",
    "File::create_new(",
    ".create(true)",
    ".create_new(true)",
    "OFlags::CREATE",
];

/// A statement with one of these creates a private file.
const PRIVATE: [&str; 3] = ["private::options()", ".mode(0o600)", "Mode::RUSR | Mode::WUSR"];

/// The beginnings of the paths of other code, by the reason why it may do so.
const EXEMPT: &[(&str, &[&str])] = &[
    ("It implements private files.", &["crates/atomic-file/"]),
    ("It is not part of the installed programs.", &["crates/fleet/"]),
    (
        "It writes the kernel's attributes in /proc and /sys.",
        &[
            "node-agent/src/domain/cgroup",
            "node-agent/src/domain/launch.rs",
            "node-agent/src/host/huge_pages.rs",
            "node-agent/src/host/smt.rs",
            "node-agent/src/net/kernel_tables.rs",
            "node-agent/src/net/mod.rs",
            "node-agent/src/net/routing/links.rs",
            "storage/src/rbd/device.rs",
            "storage/src/zfs/arc.rs",
        ],
    ),
    (
        "It writes mount points, a lock, a public key, a status word or systemd's configuration.",
        &[
            "crates/vmm-api/src/jail/root.rs",
            "node-agent/src/net/routing/wireguard.rs",
            "node-agent/src/shutdown/mounts.rs",
            "node-agent/src/shutdown/relay.rs",
            "vpsctl/src/backup/mod.rs",
        ],
    ),
];

/// The statements that create a file with the default mode, outside comments and tests.
fn violations(source: &str) -> Vec<String> {
    let mut code = String::new();
    let mut lines = source.lines();
    while let Some(line) = lines.next() {
        if line == "#[cfg(test)]" {
            // Skips one item, which ends on a line without indentation.
            lines.find(|line| !line.starts_with(' ') && line.ends_with([';', '}']));
        } else if !line.trim_start().starts_with("//") {
            code.push_str(line.trim());
        }
    }
    // `NewFile::create` is not `File::create`.
    let has = |statement: &str, parts: &[&str]| {
        parts.iter().flat_map(|part| statement.match_indices(*part)).any(|(at, part)| {
            part.starts_with('.') || !statement[..at].ends_with(char::is_alphanumeric)
        })
    };
    let statements = code.split([';', '{', '}']);
    statements.filter(|it| has(it, &CREATORS) && !has(it, &PRIVATE)).map(str::to_owned).collect()
}

fn is_test(path: &Path) -> bool {
    let name = path.file_stem().unwrap_or_default().to_string_lossy();
    ["build", "examples", "fuzz"].contains(&&*name)
        || name.starts_with("test")
        || name.ends_with("_tests")
}

#[test]
fn programs_create_only_private_files() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let mut paths = Vec::from(PROGRAMS.map(PathBuf::from));
    let exempt: Vec<&str> = EXEMPT.iter().flat_map(|(_, paths)| *paths).copied().collect();
    let (mut found, mut unused) = (Vec::new(), exempt.clone());
    while let Some(path) = paths.pop() {
        let name = path.to_string_lossy();
        if let Ok(entries) = fs::read_dir(root.join(&path)) {
            paths.extend(
                entries.map(|it| path.join(it.unwrap().file_name())).filter(|it| !is_test(it)),
            );
        } else if exempt.iter().any(|start| name.starts_with(start)) {
            unused.retain(|start| !name.starts_with(start));
        } else if name.ends_with(".rs") {
            let source = fs::read_to_string(root.join(&path)).unwrap();
            found
                .extend(violations(&source).iter().map(|statement| format!("{name}: {statement}")));
        }
    }
    assert!(found.is_empty(), "use AtomicFile or drover_atomic_file::private: {found:#?}");
    assert!(unused.is_empty(), "these exempt paths do not exist: {unused:?}");
}

#[test]
fn a_public_file_is_found_also_after_a_test() {
    let source = "#[cfg(test)]\nmod tests {\n    fs::write(a);\n}\nfn f() {\n    File::create(b);\n    \
                  options\n        .create(true)\n        .mode(0o600);\n    options.create(true);\n}";
    assert_eq!(violations(source), ["File::create(b)", "options.create(true)"]);
}
