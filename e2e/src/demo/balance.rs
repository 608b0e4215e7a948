//! The demo's last step: the drained guests get busy, and the balancer moves one back.

use super::report::Move;
use super::sites::Site;
use super::{DRAIN_TIMEOUT, SETTLE_TIMEOUT};
use crate::client::fetch_slow;
use crate::cluster::{Cluster, list};
use crate::process::wait_for;
use crate::progress::Progress;
use crate::{Error, Result};

/// The CPU load that each of the three guests adds to their host's one core, in percent.
const BUSY_PERCENT: u32 = 30;

/// Fails unless one guest moves, intact, and the others then wait less.
pub(super) fn relieve(cluster: &Cluster, sites: &[&Site], progress: &Progress) -> Result<()> {
    let (vpsctl, netns) = (cluster.vpsctl(), cluster.lab().netns());
    progress.begin("the guests get busy, and contend for their host's core");
    for site in sites {
        netns.run(|| fetch_slow(site.address, &format!("/busy?{BUSY_PERCENT}"), SETTLE_TIMEOUT))?;
    }
    let plan = wait_for("a plan of the balancer", SETTLE_TIMEOUT, || {
        let plan = vpsctl.json(&["cluster", "balance", "--dry-run"])?;
        Ok((list(&plan["moves"]).count() > 0).then_some(plan))
    })?;
    let from = Move::of(&plan["moves"][0]["domain"], &plan["moves"][0]).from;
    // The load is still rising, so the same plan will not be empty.
    let balance = vpsctl.start(&["cluster", "balance", "--apply", "--moves-max", "1"])?;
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
        Ok(Some(cluster.cpu_wait_millicores(&from)?).filter(|after| *after < before / 2))
    })?;
    let [before, after] = [before, after].map(|millicores| millicores as f64 / 1000.0);
    progress.say(&format!(
        "vCPUs waiting for a core on {from}: up to {before:.2} before, {after:.2} now"
    ));
    Ok(())
}
