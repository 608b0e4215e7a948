//! A model-based test of a VPS's whole life.
//!
//! Tenants, billing and staff call a real controller over REST. Between their calls days pass,
//! nodes, targets and clocks fail, and the cluster is restored while the old one still runs. After
//! each step the cluster settles, and is compared with a model.
//!
//! | module | content |
//! | --- | --- |
//! | [`steps`], [`events`] | the stories that a seed is made of |
//! | [`expected`] | the model, and the effect of each call on it |
//! | [`invariants`] | disk content, tenant isolation, backups, replicas, accounts and statements |
//! | [`sim`], [`cluster`] | nodes whose disks carry marks, the target, and the clocks |
//! | [`coverage`] | the calls that are left out, with reasons |
//!
//! To cover a new call, add it to a story, and its effect to the model.
//!
//! | variable | effect |
//! | --- | --- |
//! | `DROVER_MODEL_SEED=n` | runs only this seed, or starts with it |
//! | `DROVER_MODEL_TIME=15m` | runs seed after seed for this long |
//! | `DROVER_MODEL_LOG=1` | prints the steps and refusals of seeds that pass, too |
//!
//! A seed fixes the steps, but not the generated uids, on which the hour of a scheduled backup
//! depends. A failure names the invariant, and prints the steps so far.

mod cluster;
mod coverage;
mod events;
mod expected;
mod invariants;
mod rest;
mod run;
mod script;
mod sim;
mod steps;

use std::collections::BTreeSet;
use std::time::Instant;

use futures::StreamExt;
use serde_json::Value;

/// The number of default seeds, which together have every story once. That many run at a time,
/// because they mostly wait.
const SEEDS: u64 = 8;

/// Whether both nodes are paravirtual. The first such seed also runs by default.
fn is_paravirtual(seed: u64) -> bool {
    seed % (SEEDS + 1) == SEEDS
}

const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;
/// Times are in seconds.
const HOUR: u64 = 3600;
const DAY: u64 = 24 * HOUR;
/// 2027-03-01T00:10:00Z.
const START: u64 = 1_803_859_800;

/// Something that the cluster does by itself, and that an invariant has then judged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Milestone {
    AutomaticRebuild,
    RequestedRebuild,
    RestartFromReplica,
    Pruning,
    ReportedDelay,
    VolumeMove,
    VolumeOutlivesVps,
}

impl Milestone {
    const ALL: [Self; 7] = [
        Self::AutomaticRebuild,
        Self::RequestedRebuild,
        Self::RestartFromReplica,
        Self::Pruning,
        Self::ReportedDelay,
        Self::VolumeMove,
        Self::VolumeOutlivesVps,
    ];
}

type Milestones = BTreeSet<Milestone>;

/// An integer in JSON, where 64 bits are a string and 0 is omitted.
fn number(value: &Value) -> u64 {
    value.as_u64().or_else(|| value.as_str()?.parse().ok()).unwrap_or_default()
}

#[tokio::test]
async fn invariants_hold_throughout_the_lives_of_vpses() {
    let first = std::env::var("DROVER_MODEL_SEED").ok().map(|seed| seed.parse().unwrap());
    let time = std::env::var("DROVER_MODEL_TIME").ok();
    let time = time.map(|time| humantime::parse_duration(&time).unwrap());
    let (start, count) = (Instant::now(), if first.is_some() { 1 } else { SEEDS + 1 });
    let seeds = (0..).take_while(|done| time.map_or(*done < count, |time| start.elapsed() < time));
    // A runtime for each seed, so that all of its controllers' tasks end with it.
    let runs = seeds.map(|done| {
        tokio::task::spawn_blocking(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.unwrap().block_on(Box::pin(script::play(first.unwrap_or(0) + done)))
        })
    });
    let (mut accepted, mut reached) = (BTreeSet::new(), Milestones::new());
    let mut runs = futures::stream::iter(runs).buffer_unordered(SEEDS as usize + 1);
    while let Some(ended) = runs.next().await {
        let (methods, milestones) = ended.expect("a seed has failed");
        accepted.extend(methods);
        reached.extend(milestones);
    }
    if first.is_none() && time.is_none() {
        coverage::check(&accepted, &reached);
    }
}
