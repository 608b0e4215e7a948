//! Deterministic simulation of the production Raft core, with one thread and a simulated clock.
//!
//! The seed determines message delays, broken connections, crashes (which lose unsynced writes),
//! partitions, disk replacements and client requests. The invariants are:
//!
//! - at most one leader per term
//! - the same entry and state hash at each index, on every member and across restarts
//! - client histories are linearizable per key, and acknowledged writes are never lost
//! - once the faults stop, the group recovers and all members converge
//!
//! `DROVER_SIM_SEEDS=1000` (or `1000..2000`) gives the ignored test more seeds.
//! `DROVER_SIM_SEED=17` replays one and prints its events.

#![allow(clippy::unwrap_used)]

mod sim;

use std::ops::Range;

use sim::Settings;
use sim::world::{self, World};

const SEEDS_DEFAULT: Range<u64> = 0..50;
/// The seeds of `make test`.
const SHORT_SEEDS: Range<u64> = 0..5;

/// The seed to replay.
fn seed_to_replay() -> Option<u64> {
    let value = std::env::var("DROVER_SIM_SEED").ok()?;
    Some(value.parse().unwrap_or_else(|_| panic!("DROVER_SIM_SEED={value}: not a number")))
}

/// The seeds to run: a count, or a half-open range.
fn seeds() -> Range<u64> {
    let Ok(value) = std::env::var("DROVER_SIM_SEEDS") else { return SEEDS_DEFAULT };
    let (from, to) = value.split_once("..").unwrap_or(("0", &value));
    let number = |text: &str| text.parse().ok();
    match (number(from), number(to)) {
        (Some(from), Some(to)) => from..to,
        _ => panic!("DROVER_SIM_SEEDS={value}: give 1000, or 1000..2000"),
    }
}

fn run(settings: Settings) -> Result<world::Summary, String> {
    World::new(settings).run()
}

#[test]
fn random_faults_preserve_safety_and_liveness() {
    if let Some(seed) = seed_to_replay() {
        let summary = run(Settings { trace: true, ..Settings::of(seed) });
        panic!("seed {seed} (a replay always ends here): {summary:#?}");
    }
    assert!(run_seeds(SHORT_SEEDS).acknowledged > 0);
}

fn run_seeds(seeds: Range<u64>) -> world::Summary {
    let mut sum = world::Summary::default();
    for seed in seeds {
        match run(Settings::of(seed)) {
            Ok(summary) => sum += summary,
            Err(what) => panic!(
                "DROVER_SIM_SEED={seed} cargo test -p drover-controller --test raft_sim random_faults\n{what}"
            ),
        }
    }
    sum
}

#[test]
#[ignore = "takes a minute"]
fn many_seeds_exercise_every_fault() {
    let sum = run_seeds(seeds());
    println!("{sum:#?}");
    // A simulator in which nothing happens proves nothing.
    assert!(sum.acknowledged > 1000, "{sum:?}");
    assert!(sum.crashes > 100 && sum.crashes_in_writes > 10, "{sum:?}");
    assert!(sum.replaced > 20, "{sum:?}");
    assert!(sum.snapshots > 10 && sum.leaders > 100 && sum.reads > 1000, "{sum:?}");
}

#[test]
fn simulation_is_deterministic() {
    for seed in [3, 4] {
        let first = run(Settings::of(seed)).unwrap();
        let again = run(Settings::of(seed)).unwrap();
        assert_eq!(first.trace_hash, again.trace_hash, "seed {seed}");
        assert_ne!(first.trace_hash, 0);
    }
    let one = run(Settings::of(3)).unwrap();
    let other = run(Settings::of(4)).unwrap();
    assert_ne!(one.trace_hash, other.trace_hash);
}

/// Tests the checks themselves: they must detect a disk that ignores syncs.
#[test]
fn ignored_syncs_are_detected() {
    let found = (0..40)
        .filter(|seed| {
            let settings = Settings { disks_lie: true, ..Settings::of(*seed) };
            // Lost writes may also trigger Raft's own assertions.
            std::panic::catch_unwind(|| run(settings)).map_or(true, |result| result.is_err())
        })
        .count();
    assert!(found > 0, "40 runs on lying disks, and nobody noticed");
}

/// A single member, which commits without any message.
#[test]
fn one_member_alone() {
    for seed in 0..5 {
        let settings = Settings { members: 1, ..Settings::of(seed) };
        let summary = run(settings).unwrap_or_else(|what| panic!("seed {seed}: {what}"));
        assert!(summary.acknowledged > 20, "{summary:?}");
    }
}

/// Five members tolerate two failures.
#[test]
fn five_members() {
    for seed in 0..5 {
        let settings = Settings { members: 5, ..Settings::of(seed) };
        let summary = run(settings).unwrap_or_else(|what| panic!("seed {seed}: {what}"));
        assert!(summary.acknowledged > 10, "{summary:?}");
    }
}
