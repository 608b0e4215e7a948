//! Asks Ganeti's `hbal` for its next move, through the text format of htools(1).

use std::fmt::Write;
use std::process::Command;

use drover_controller::model::{World, needs};
use drover_types::{DomainId, NodeId};

use crate::Result;

const GROUP: &str = "00000000-0000-0000-0000-000000000001";
/// Any instance size is allowed, and four vCPUs for each core.
const POLICY: &str = "1024,1,1024,1,1,1|128,1,1024,1,0,1;262144,64,4194304,16,8,12|ext|4.0|1000.0";

pub(crate) fn check_installed() -> Result<()> {
    let missing = |error| format!("hbal: {error}; install the package ganeti-htools");
    Command::new("hbal").arg("--version").output().map_err(missing)?;
    Ok(())
}

/// `demand` is a domain's CPU demand in cores. The disks are declared as shared, because `hbal` moves
/// no instance that has only local ones.
pub(crate) fn next_move(
    world: &World,
    cores: u32,
    demand: impl Fn(&DomainId) -> f64,
) -> Result<Option<(DomainId, NodeId)>> {
    let (mut cluster, mut loads) = (format!("default|{GROUP}|preferred||\n\n"), String::new());
    for (id, row) in &world.nodes {
        let memory = row.value.capacity.unwrap_or_default().memory_bytes >> 20;
        let free = memory - world.load_of(id).map_or(0, |load| load.reserved.memory_bytes >> 20);
        // The last but one field is the number of the node's own vCPUs.
        writeln!(cluster, "{id}|{memory}|0|{free}|9999999|9999999|{cores}|N|{GROUP}|1||N|0|0|1.0")?;
    }
    cluster.push('\n');
    for (id, row) in &world.domains {
        let (needs, node) = (needs(&row.value), &row.value.node);
        let (memory, vcpus) = (needs.memory_bytes >> 20, needs.vcpus);
        writeln!(cluster, "{id}|{memory}|1024|{vcpus}|running|Y|{node}||ext||1|-|N")?;
        writeln!(loads, "{id} {:.3} 0 0 0", demand(id))?;
    }
    write!(cluster, "\n\n|{POLICY}\ndefault|{POLICY}\n")?;
    let folder = tempfile::tempdir()?;
    std::fs::write(folder.path().join("cluster"), cluster)?;
    std::fs::write(folder.path().join("loads"), loads)?;
    let mut hbal = Command::new("hbal");
    let output =
        hbal.current_dir(&folder).args(["-t", "cluster", "-U", "loads", "-l", "1"]).output()?;
    if !output.status.success() {
        return Err(format!("hbal: {}", String::from_utf8_lossy(&output.stderr)).into());
    }
    // "    1. vm00001 host000 => host009 3.57217254 a=fa:host009"
    let printed = String::from_utf8_lossy(&output.stdout);
    let mut lines = printed.lines().map(|line| Vec::from_iter(line.split_whitespace()));
    Ok(lines.find_map(|words| match words[..] {
        ["1.", id, _, "=>", to, ..] => Some((DomainId::trusted(id), NodeId::trusted(to))),
        _ => None,
    }))
}
