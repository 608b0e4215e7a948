//! Compares the downtime of an in-place VMM upgrade with that of a migration, for a small guest
//! and for the largest one that Drover supports.
//!
//! The large guest is sparse: its kernel is limited to the first 4 GiB, because no lab host has
//! more. The VMMs still map, log and scan all of its memory.

use serde_json::{Map, Value, json};

use super::drover::Drover;
use super::migration::Mover;
use super::stage::{Contender, GUEST_MEMORY_MIB, Guest, Stage};
use super::stats::{Spread, heading, row};
use super::{guest, rounds};
use crate::Result;

const HUGE_MEMORY_MIB: u64 = 512 << 10;

/// Runs the benchmark, prints the results, and returns them for the JSON summary.
pub(super) fn measure(
    stage: impl Fn(Guest) -> Result<Stage>,
    runs: u32,
    warm_up: u32,
) -> Result<Map<String, Value>> {
    let mut line = Map::new();
    for memory_mib in [GUEST_MEMORY_MIB, HUGE_MEMORY_MIB] {
        let small = Guest::small();
        let stage = stage(Guest { memory_mib, words: format!("{} mem=4G", small.words), ..small })?;
        let (mut upgraded, mut migrated) = (None, None);
        let measured = rounds::measure(runs, warm_up, |_| {
            Ok([
                downtime_ms(&stage, Contender::Upgraded, &mut upgraded, Drover::upgrade)?,
                downtime_ms(&stage, Contender::Drover, &mut migrated, |vmm| {
                    Ok(vmm.migrate()?.pause_ms)
                })?,
            ])
        })?;
        let pairs = || measured.pairs.iter().map(|[[upgrade], [migration]]| (upgrade, migration));
        let upgrade = Spread::of(pairs().map(|(upgrade, _)| *upgrade));
        let migration = Spread::of(pairs().map(|(_, migration)| *migration));
        let ratio = Spread::of(pairs().map(|(upgrade, migration)| upgrade / migration));
        println!("downtime of a guest with {memory_mib} MiB\n{}", heading());
        println!("{}", row("in-place upgrade (ms)", &upgrade));
        println!("{}", row("migration (ms)", &migration));
        println!("{}", row("upgrade / migration", &ratio));
        let figures = json!({
            "upgrade_ms": upgrade.json(), "migration_ms": migration.json(), "ratio": ratio.json(),
        });
        line.insert(format!("memory_mib_{memory_mib}"), figures);
    }
    Ok(line)
}

/// Measures one downtime, checking the guest's health. The guest is paused afterwards.
fn downtime_ms<'a>(
    stage: &'a Stage,
    contender: Contender,
    running: &mut Option<Drover<'a>>,
    replace_vmm: impl FnOnce(&mut Drover<'a>) -> Result<f64>,
) -> Result<[f64; 1]> {
    let boot = || Drover::boot(stage, contender).and_then(|mut vmm| vmm.pause().map(|()| vmm));
    rounds::with(running, boot, |vmm| {
        vmm.resume()?;
        let before = guest::wait_at_work(stage, contender)?;
        let downtime_ms = replace_vmm(vmm)?;
        before.check_goes_on(&guest::wait_at_work(stage, contender)?)?;
        vmm.pause().map(|()| [downtime_ms])
    })
}
