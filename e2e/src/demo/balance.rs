//! The demo's last step: the drained guests get busy, and the balancer moves one back.

use std::time::Duration;

use super::report::Move;
use super::sites::Site;
use super::{DRAIN_TIMEOUT, SETTLE_TIMEOUT};
use crate::client::fetch_slow;
use crate::cluster::{Cluster, list};
use crate::process::wait_for;
use crate::progress::Progress;
use crate::{Error, Result};

/// The CPU load that each of the three guests adds at a time, in percent of their host's one core. How
/// many steps overload that core depends on the machine.
const BUSY_PERCENT: u32 = 25;
/// The time for a step to show in the measured load.
const STEP: Duration = Duration::from_secs(12);

/// Fails unless one guest moves, intact, and the others then wait less.
pub(super) fn relieve(cluster: &Cluster, sites: &[&Site], progress: &Progress) -> Result<()> {
    let (vpsctl, netns) = (cluster.vpsctl(), cluster.lab().netns());
    progress.begin("raising the guests' load until they contend for their host's core");
    let (balance, from) = wait_for("a migration of the balancer", SETTLE_TIMEOUT, || {
        let path = format!("/busy?{BUSY_PERCENT}");
        for site in sites {
            netns.run(|| fetch_slow(site.address, &path, SETTLE_TIMEOUT))?;
        }
        std::thread::sleep(STEP);
        let balance = vpsctl.start(&["cluster", "balance", "--apply", "--moves-max", "1"])?;
        let operation = vpsctl.json(&["operation", "show", &balance])?;
        let from =
            list(&operation["moves"]).next().map(|line| Move::of(&line["domain"], line).from);
        Ok(from.map(|from| (balance, from)))
    })?;
    progress.begin("vpsctl cluster balance --apply --moves-max 1");
    let mut before = 0;
    let operation = wait_for("the end of the balance", DRAIN_TIMEOUT, || {
        before = before.max(cluster.cpu_wait_millicores(&from)?);
        let operation = vpsctl.json(&["operation", "show", &balance])?;
        Ok((!matches!(operation["state"].as_str(), Some("pending" | "running")))
            .then_some(operation))
    })?;
    let line = &operation["moves"][0];
    let moved = Move::of(&line["domain"], line);
    let site = sites.iter().find(|site| site.name == moved.domain && line["state"] == "moved");
    let site = site.ok_or_else(|| Error::other(format!("nothing has moved: {operation}")))?;
    progress.say(&format!(
        "{} has moved: {}",
        site.name,
        line["reason"].as_str().unwrap_or_default()
    ));
    netns.run(|| site.check_data())?;
    let after = wait_for(&format!("less waiting on {from}"), SETTLE_TIMEOUT, || {
        Ok(Some(cluster.cpu_wait_millicores(&from)?).filter(|after| *after <= before * 2 / 3))
    })?;
    let [before, after] = [before, after].map(|millicores| millicores as f64 / 1000.0);
    progress.say(&format!(
        "vCPUs waiting for a core on {from}: up to {before:.2} before, {after:.2} now"
    ));
    Ok(())
}
