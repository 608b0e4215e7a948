//! Breaks a guest in each way that the demo and the other scenarios claim to notice.

use drover_e2e::client::{Watch, fetch_slow};
use drover_e2e::guests::Guest;
use drover_e2e::{Error, Result};

use crate::ensure;
use crate::scenario::{Scenario, scenario};
use crate::world::{TIMEOUT, World};

pub(crate) const SCENARIOS: &[Scenario] = &[scenario!(a_broken_guest_fails_its_checks).long()];

fn a_broken_guest_fails_its_checks(world: &mut World) -> Result<()> {
    let disk = Some("size=64MiB".to_owned());
    let guest = Guest { disk, disk_kib: 256, ..Guest::new("web1", 11) };
    let watch = world.domain_with_client(&guest, "host1")?;
    let netns = world.lab().netns();
    let request = |path: &str| netns.run(|| fetch_slow(guest.address(), path, TIMEOUT));
    netns.run(|| guest.check_memory().and_then(|()| guest.check_disk()))?;

    request("/stall?15")?;
    fails_with(watch.check_unnoticed(), "requests failed")?;

    request("/corrupt")?;
    fails_with(netns.run(|| guest.check_memory()), "wrong_words 1")?;

    let volume = world.volumes_on("host1")?.concat();
    let erase = format!("dd if=/dev/zero of=/dev/drover/{volume} bs=1M count=64 oflag=direct");
    world.lab().ssh("host1")?.run(&erase)?;
    fails_with(netns.run(|| guest.check_disk()), "the disk is not as it was written")?;

    let watch = Watch::start(&netns, &[(guest.name.clone(), guest.address())])?;
    watch.wait_all_answer(TIMEOUT)?;
    fails_with(watch.check_unnoticed(), "blocks of its disk are wrong")
}

fn fails_with<T>(result: Result<T>, words: &str) -> Result<()> {
    let error = result.err().ok_or_else(|| Error::other(format!("no error with {words:?}")))?;
    ensure!(error.to_string().contains(words), "no {words:?} in: {error}");
    Ok(())
}
