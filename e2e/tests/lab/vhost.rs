//! vhost-net during a migration.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::time::Duration;

use drover_e2e::guests::Guest;
use drover_e2e::process::wait_for;
use drover_e2e::{Error, Result, tools, topology};

use crate::ensure;
use crate::moves::shell;
use crate::scenario::{Scenario, scenario};
use crate::world::{TIMEOUT, World, pace, slow_bandwidth};

pub(crate) const SCENARIOS: &[Scenario] =
    &[scenario!(frames_that_the_kernel_delivers_during_a_migration_arrive).long()];

const CHUNKS: usize = 60;
const CHUNK_BYTES: usize = 16 << 10;

/// The guest leaves the data in its socket until it has migrated, so only vhost-net has written them.
fn frames_that_the_kernel_delivers_during_a_migration_arrive(world: &mut World) -> Result<()> {
    tools::install_busybox(world.lab())?;
    let guest = Guest { fill_mib: 16, ..Guest::with_busybox("web1", 11) };
    topology::boot(&world.cluster, &[(&guest, "host1", "")])?;
    let server = "echo 4096 8000000 8000000 > /proc/sys/net/ipv4/tcp_rmem; \
                  nc -l -p 99 -e sh -c 'until [ -e /go ]; do sleep 1; done; cat' > /nc.log 2>&1 &";
    shell(world, &guest, server)?;
    let connect = || Ok(TcpStream::connect((guest.address(), 99)).ok());
    let mut stream =
        world.lab().netns().run(|| wait_for("the guest's server", TIMEOUT, connect))?;
    stream
        .set_write_timeout(Some(TIMEOUT))
        .and_then(|()| stream.set_read_timeout(Some(TIMEOUT)))
        .map_err(Error::probe)?;
    let ssh = world.lab().ssh("host1")?;
    let thread = ssh.run("ps -eLo tid,comm | awk '/ vhost-/ { print $1 }'")?;
    let wakeups = || -> Result<usize> {
        let count =
            ssh.run(&format!("awk '/^voluntary/ {{ print $2 }}' /proc/{}/status", thread.trim()))?;
        count.trim().parse().map_err(|_| Error::other(format!("no count: {count}")))
    };

    let (vpsctl, bandwidth) = (world.vpsctl(), slow_bandwidth());
    let operation = vpsctl.start(&[
        "domain",
        "migrate",
        "web1",
        "--to",
        "host2",
        "--bandwidth-max",
        &bandwidth,
    ])?;
    wait_for("the first pages", TIMEOUT, || {
        let shown = vpsctl.json(&["operation", "show", &operation])?;
        Ok((shown["migration"]["bytes_sent"].as_u64() > Some(0)).then_some(()))
    })?;
    let data = Vec::from_iter((0..CHUNKS * CHUNK_BYTES).map(|at| (at % 251) as u8));
    let mut send = |part: &[u8], interval| {
        part.chunks(CHUNK_BYTES).try_for_each(|chunk| {
            std::thread::sleep(interval);
            stream.write_all(chunk).map_err(Error::probe)
        })
    };
    let (before, (early, late)) = (wakeups()?, data.split_at(10 * CHUNK_BYTES));
    send(early, Duration::from_millis(50))?;
    ensure!(wakeups()? > before + 3, "vhost-net does not run during the first round");
    // These last about as long as the round, so that some go to pages that it has sent.
    send(late, Duration::from_millis(150).mul_f64(pace()))?;
    world.succeeds(&operation)?;

    shell(world, &guest, "touch /go")?;
    let mut echoed = Vec::new();
    stream
        .shutdown(Shutdown::Write)
        .and_then(|()| stream.read_to_end(&mut echoed))
        .map_err(Error::probe)?;
    ensure!(echoed == data, "the guest has other data: {} of {} bytes", echoed.len(), data.len());
    Ok(())
}
