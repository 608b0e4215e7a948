//! The abuse desk's isolation, on a guest that is migrated meanwhile.

use std::net::TcpStream;
use std::time::{Duration, Instant};

use drover_e2e::Result;
use drover_e2e::guests::Guest;
use drover_e2e::process::wait_for;

use crate::ensure;
use crate::scenario::{Scenario, scenario};
use crate::world::{TIMEOUT, World};

pub(crate) const SCENARIOS: &[Scenario] = &[scenario!(isolation_follows_a_migration).long()];

fn isolation_follows_a_migration(world: &mut World) -> Result<()> {
    let (guest, vpsctl) = (Guest::new("web1", 11), world.vpsctl());
    let connects = || {
        let address = (guest.address(), 80).into();
        let connect = || Ok(TcpStream::connect_timeout(&address, Duration::from_secs(1)).is_ok());
        world.lab().netns().run(connect)
    };
    let becomes = |what, open| wait_for(what, TIMEOUT, || Ok((connects()? == open).then_some(())));
    world.succeeds(&guest.create(&vpsctl, Some("host1"))?)?;
    becomes("the guest's web server", true)?;

    vpsctl.run(&["vps", "isolate", "web1", "--reason", "spam"])?;
    becomes("the isolation", false)?;
    world.succeeds(&vpsctl.start(&["domain", "migrate", "web1", "--to", "host2"])?)?;
    for _ in 0..3 {
        ensure!(!connects()?, "the guest is reachable on its new node");
    }

    let ended = Instant::now();
    vpsctl.run(&["vps", "end-isolation", "web1"])?;
    becomes("the end of the isolation", true)?;
    println!("  reachable again after {:.1} s", ended.elapsed().as_secs_f64());
    Ok(())
}
