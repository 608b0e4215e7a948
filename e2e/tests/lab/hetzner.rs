//! A customer's Ansible playbook, through the Hetzner-compatible API. The playbook and the
//! provider's part are in `e2e/clients/hetzner`.

use std::process::Command;

use drover_e2e::process::run;
use drover_e2e::topology::private;
use drover_e2e::{Result, paths, vps};

use crate::client_script::run_script;
use crate::scenario::{Scenario, scenario};
use crate::world::World;

/// In a new lab, the servers get the network's first two addresses.
pub(crate) const SCENARIOS: &[Scenario] =
    &[scenario!(a_playbook_does_not_notice_a_drain).long().needs_new_lab()];

fn a_playbook_does_not_notice_a_drain(world: &mut World) -> Result<()> {
    let folder = paths::source_dir()?.join("e2e/clients/hetzner");
    run(Command::new(folder.join("setup")).arg("ansible"))?;
    private::add_tunnels(&world.cluster)?;
    vps::prepare(&world.cluster, "host1", |line| println!("  {line}"))?;
    let variables = [
        ("DROVER_CACHE", paths::cache_dir().display().to_string()),
        ("DROVER_GUESTS", "10.78.0.100 10.78.0.101".to_owned()),
    ];
    let isolated = folder.join("isolated").display().to_string();
    run_script(world, &[&isolated], "e2e/clients/hetzner/drain.py", &variables)
}
