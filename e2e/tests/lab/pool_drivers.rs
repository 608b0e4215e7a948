//! The LVM and RBD pools themselves, driven by `storage/examples/pool.rs` without an agent.

use std::process::Command;

use drover_e2e::ceph::{self, Ceph};
use drover_e2e::process::{run, wait_for};
use drover_e2e::{Result, paths};

use crate::ensure;
use crate::scenario::{Scenario, scenario};
use crate::world::{TIMEOUT, World};

pub(crate) const SCENARIOS: &[Scenario] = &[
    scenario!(every_operation_works_on_lvm_and_rbd).long(),
    scenario!(a_long_chain_of_restores_is_flattened).long(),
    scenario!(a_fenced_host_cannot_write).long(),
];

const FENCED: &str = "00000000-0000-0000-0000-0000000000f1";
const OTHER: &str = "00000000-0000-0000-0000-0000000000f2";

/// Installs the example as `pool` on two hosts.
pub(crate) fn install_example(world: &World) -> Result<()> {
    let mut cargo = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    // The build script of ring watches these, so this test's values would rebuild most crates twice.
    for (name, _) in std::env::vars() {
        if name.starts_with("CARGO_PKG_")
            || name.starts_with("CARGO_MANIFEST_")
            || name == "OUT_DIR"
        {
            cargo.env_remove(name);
        }
    }
    let build = ["build", "--quiet", "--package", "drover-storage", "--example", "pool"];
    run(cargo.current_dir(paths::source_dir()?).args(build))?;
    let stripped = paths::disk_dir(world.lab().name()).join("pool");
    run(Command::new("strip").arg("-o").arg(&stripped).arg(paths::example("pool")))?;
    for host in ["host1", "host2"] {
        world.lab().ssh(host)?.push(&stripped, "/usr/local/bin/pool")?;
    }
    Ok(())
}

/// Installs the example, and starts Ceph.
fn install(world: &World) -> Result<Ceph> {
    install_example(world)?;
    let ceph = Ceph::start(world.lab())?;
    ceph.install_clients()?;
    Ok(ceph)
}

fn every_operation_works_on_lvm_and_rbd(world: &mut World) -> Result<()> {
    let ceph = install(world)?;
    let ssh = world.lab().ssh("host1")?;
    // The agent would remove the example's drafts.
    ssh.run("systemctl stop drover-agent")?;
    for spec in ["lvm:drover/thin", ceph::SPEC] {
        ssh.run(&format!("pool {spec} tour"))?;
        let ranges = ssh.run(&format!("pool {spec} ranges"))?;
        ensure!(
            ranges.contains("changed: Some") && ranges.contains("allocated: Some"),
            "{spec}: {ranges}"
        );
    }
    ensure!(ceph.images()?.is_empty(), "images are left: {:?}", ceph.images()?);
    ssh.run("systemctl start drover-agent")?;
    world.cluster.wait_report("host1")
}

/// The restores run natively, because each calls `rbd` a dozen times. A host writes and reads.
fn a_long_chain_of_restores_is_flattened(world: &mut World) -> Result<()> {
    let ceph = install(world)?;
    let (ssh, pool) = (world.lab().ssh("host1")?, format!("pool {}", ceph::SPEC));
    ssh.run(&format!(
        "{pool} create {OTHER} && echo first | dd of=$({pool} activate {OTHER}) conv=fsync \
         && {pool} deactivate {OTHER}"
    ))?;
    let last = ceph.run_client(&paths::example("pool"), &[ceph::SPEC, "chain", OTHER])?;
    let last = last.trim();
    let read = ssh.run(&format!("head -n 1 $({pool} activate {last}) && {pool} delete {last}"))?;
    ensure!(last != OTHER && read == "first\n", "{last} holds {read:?}");
    ensure!(ceph.images()?.is_empty(), "images are left: {:?}", ceph.images()?);
    Ok(())
}

/// A host with queued writes is cut off from Ceph, is fenced, and returns.
fn a_fenced_host_cannot_write(world: &mut World) -> Result<()> {
    let ceph = install(world)?;
    let (old, new) = (world.lab().ssh("host1")?, world.lab().ssh("host2")?);
    let pool = format!("pool {}", ceph::SPEC);
    let activate = |volume| format!("{pool} activate {volume}");
    let path = old.run(&format!("{pool} create {FENCED} && {}", activate(FENCED)))?;
    let other = old.run(&format!("{pool} create {OTHER} && {}", activate(OTHER)))?;
    let (path, other) = (path.trim(), other.trim());
    let write = |text: &str, to: &str| {
        format!("echo {text} | dd of={to} bs=4k conv=sync,fsync status=none")
    };
    let read = format!("dd if={path} bs=4k count=1 iflag=direct status=none | head -n 1");
    old.run(&write("flushed", path))?;
    let refused = new.run(&activate(FENCED)).err().map(|error| error.to_string());
    ensure!(
        refused.as_ref().is_some_and(|text| text.contains("node host1")),
        "a second writer: {refused:?}"
    );

    old.run(
        "nft 'add table ip lab; add chain ip lab out { type filter hook output priority 0; }; \
         add rule ip lab out ip daddr 10.77.0.1 tcp sport != 22 drop'",
    )?;
    old.run(&format!("({}; echo $? > /run/late) > /dev/null 2>&1 &", write("stale", path)))?;
    new.run(&format!(
        "{pool} fence {FENCED} host1 && {pool} fence {FENCED} host1 && {}",
        activate(FENCED)
    ))?;
    ensure!(new.run(&read)? == "flushed\n", "the flushed write is lost");
    new.run(&write("new", path))?;

    old.run("nft delete table ip lab")?;
    let status =
        wait_for("the end of the queued write", TIMEOUT, || Ok(old.run("grep . /run/late").ok()))?;
    ensure!(status.trim() != "0", "the fenced host's write has succeeded");
    ensure!(new.run(&read)? == "new\n", "the fenced host has overwritten the volume");
    old.run(&write("unaffected", other))?;

    // The fenced host gets a new client, without an administrator.
    new.run(&format!("{pool} deactivate {FENCED}"))?;
    old.run(&activate(FENCED))?;
    ensure!(old.run(&read)? == "new\n", "the fenced host sees stale data");
    old.run(&format!("rm /run/late; {pool} delete {FENCED} && {pool} delete {OTHER}"))?;
    ensure!(ceph.images()?.is_empty(), "images are left: {:?}", ceph.images()?);
    Ok(())
}
