//! A host's bridge is deleted and created again under a running guest.

use drover_e2e::Result;
use drover_e2e::guests::Guest;
use drover_e2e::process::wait_for;

use crate::ensure;
use crate::scenario::{Scenario, scenario};
use crate::world::{TIMEOUT, World};

pub(crate) const SCENARIOS: &[Scenario] = &[scenario!(a_guest_is_reattached)];

/// Creates the bridge the same way a lab host does at boot.
const CREATE_BRIDGE: &str = "ip link add br0 type bridge forward_delay 0 stp_state 0 mcast_snooping 0 \
                             && ip link set eth1 master br0 up && ip link set br0 up";

fn a_guest_is_reattached(world: &mut World) -> Result<()> {
    let (guest, vpsctl) = (Guest::new("web1", 11), world.vpsctl());
    world.succeeds(&guest.create(&vpsctl, Some("host1"))?)?;
    let on_host = |command: &str| world.lab().ssh("host1")?.run(command);

    on_host("ip link del br0")?;
    let reported = world
        .wait_domain("web1", "disconnected", |domain| {
            domain.state_reason.contains("br0 does not exist")
        })
        .and_then(|_| vpsctl.call(&["doctor", "--node", "host1"]));
    // Later tests need the bridge, even if this one fails.
    on_host(CREATE_BRIDGE)?;
    let doctor = reported?;
    ensure!(doctor.code == 1 && doctor.out.contains("web1 is disconnected"), "{doctor:?}");

    world.wait_domain("web1", "connected", |domain| domain.state_reason.is_empty())?;
    let responds = || wait_for("the guest's response", TIMEOUT, || Ok(guest.check_memory().ok()));
    world.lab().netns().run(responds).map(drop)
}
