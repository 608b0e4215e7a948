//! Live migration of a large thin volume that is almost empty.

use drover_e2e::cluster::list;
use drover_e2e::guests::Guest;
use drover_e2e::process::wait_for;
use drover_e2e::{Result, tools};

use crate::ensure;
use crate::scenario::{Scenario, scenario};
use crate::world::{TIMEOUT, World};
use crate::xen::run_operation;

pub(crate) const SCENARIOS: &[Scenario] = &[scenario!(unallocated_space_is_not_read).long()];

const DISK_GIB: u64 = 200;
const POOL: &str = "drover-thin-tpool";
/// Writes the block with number `$n` to a new chunk, from alternating vCPUs and so through both
/// queues. The positions are scattered over the whole disk.
const WRITE: &str = "echo $n | taskset $((n % 2 + 1)) dd of=/dev/vda bs=4k count=1 \
                     conv=sync,fsync seek=$((n * 7654321 % 52428800))";
const READ: &str = "dd if=/dev/vda bs=4k count=1 skip=$((n * 7654321 % 52428800))";

fn set_overcommit(world: &World, factor: u32) -> Result<()> {
    for host in ["host1", "host2"] {
        world.lab().ssh(host)?.run(&format!(
            "sed -i -E 's|(drover/thin)(,overcommit=[0-9]+)?|\\1,overcommit={factor}|' \
             /etc/drover/agent.env; sync; systemctl restart drover-agent"
        ))?;
        wait_for("the pool's new overcommit ratio", TIMEOUT, || {
            let pools = world.vpsctl().json(&["pool", "list", "--node", host])?;
            let is_set = list(&pools).any(|pool| {
                pool["state"] == "ready" && pool["overcommit"].as_f64() == Some(factor.into())
            });
            Ok(is_set.then_some(()))
        })?;
    }
    Ok(())
}

fn unallocated_space_is_not_read(world: &mut World) -> Result<()> {
    let ssh = world.lab().ssh("host1")?;
    tools::install(&ssh)?;
    // A crash has left a metadata snapshot. The pool must still activate, and the restarted agent
    // must release the snapshot.
    ssh.run(&format!(
        "set -e; systemctl stop drover-agent; lvcreate -qq -V 4M -T drover/thin -n first; \
         dmsetup message {POOL} 0 reserve_metadata_snap; lvremove -qq -y drover/first; \
         vgchange -qq -an drover"
    ))?;
    set_overcommit(world, 100)?;
    let guest = Guest {
        vcpus: 2,
        memory_mib: 320,
        initramfs: tools::INITRAMFS,
        flags: &["--disk", "size=200GiB"],
        ..Guest::new("web1", 11)
    };
    drop(world.domain_with_client(&guest, "host1")?);
    let netns = world.lab().netns();
    let shell = |script: &str| netns.run(|| tools::shell(guest.address(), script));
    shell(&format!(
        "(n=0; until [ -e /stop ]; do n=$((n + 1)); {WRITE}; touch /wrote$n; sleep 1; done; \
         echo $n > /count) > /log 2>&1 & until [ -e /wrote5 ]; do sleep 1; done"
    ))?;
    ssh.run(
        "pid=$(pgrep -x drover-vmm); \
         (while grep rchar /proc/$pid/io; do sleep 1; done) > /run/read 2> /dev/null &",
    )?;

    let moved = run_operation(world, &["domain", "migrate", "web1", "--to", "host2"])?;
    let read: Option<u64> = ssh.run("tail -1 /run/read | cut -d' ' -f2")?.trim().parse().ok();
    println!("  read {read:?} bytes in {} µs", moved["migration"]["total_us"]);
    ensure!(read.is_some_and(|bytes| bytes < (DISK_GIB << 30) / 4), "too much was read");
    let verified = shell(&format!(
        "touch /stop; until [ -s /count ]; do sleep 1; done; echo 1 > /proc/sys/vm/drop_caches; \
         for n in $(seq $(cat /count)); do {READ} | (read m; [ $m = $n ]) || exit; done; cat /count"
    ))?;
    println!("  verified {} blocks", verified.trim());
    let snapshot = ssh.run(&format!("dmsetup status {POOL} | cut -d' ' -f7"))?;
    ensure!(snapshot.trim() == "-", "metadata snapshot {snapshot} is still held");
    world.reset()?;
    set_overcommit(world, 1)
}
