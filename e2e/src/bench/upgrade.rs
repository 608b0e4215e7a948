//! Compares the downtime of an in-place VMM upgrade with that of a migration, for a small guest,
//! one with touched memory, and the largest one that Drover supports.
//!
//! A new VMM process has empty page tables. To show the cost of the page faults, the guest reads all
//! of its touched memory twice afterwards.
//!
//! The large guest is sparse: its kernel is limited to the first 4 GiB, because no lab host has
//! more. The VMMs still map, log and scan all of its memory.

use std::time::{Duration, Instant};

use serde_json::{Map, Value, json};

use super::drover::Drover;
use super::migration::Mover;
use super::stage::{Contender, GUEST_MEMORY_MIB, Guest, Stage};
use super::stats::{Spread, heading, row};
use super::{guest, rounds};
use crate::client::fetch_slow;
use crate::{Error, Result};

/// Each guest's memory, and the part that it fills, in MiB.
const GUESTS: [(u64, u64); 3] = [(GUEST_MEMORY_MIB, 0), (384, 256), (512 << 10, 0)];
const READ_TIMEOUT: Duration = Duration::from_secs(120);

/// Runs the benchmark, prints the results, and returns them for the JSON summary.
pub(super) fn measure(
    stage: impl Fn(Guest) -> Result<Stage>,
    runs: u32,
    warm_up: u32,
) -> Result<Map<String, Value>> {
    let mut line = Map::new();
    for (memory_mib, fill_mib) in GUESTS {
        let small = Guest::small();
        let words = format!("{} mem=4G drover.fill_mib={fill_mib}", small.words);
        let stage = stage(Guest { memory_mib, words, ..small })?;
        let (mut upgraded, mut migrated) = (None, None);
        let measured = rounds::measure(runs, warm_up, |_| {
            Ok([
                measure_once(&stage, Contender::Upgraded, &mut upgraded, Drover::upgrade)?,
                measure_once(&stage, Contender::Drover, &mut migrated, |vmm| {
                    Ok(vmm.migrate()?.pause_ms)
                })?,
            ])
        })?;
        let pairs = || measured.iter().map(|[[upgrade, _], [migration, _]]| (upgrade, migration));
        let upgrade = Spread::of(pairs().map(|(upgrade, _)| *upgrade));
        let migration = Spread::of(pairs().map(|(_, migration)| *migration));
        let ratio = Spread::of(pairs().map(|(upgrade, migration)| upgrade / migration));
        println!("downtime of a guest with {memory_mib} MiB\n{}", heading());
        println!("{}", row("in-place upgrade (ms)", &upgrade));
        println!("{}", row("migration (ms)", &migration));
        println!("{}", row("upgrade / migration", &ratio));
        let mut figures = json!({
            "upgrade_ms": upgrade.json(), "migration_ms": migration.json(), "ratio": ratio.json(),
        });
        if fill_mib > 0 {
            println!("first read of {fill_mib} MiB, divided by the second");
            for (side, name) in ["upgrade", "migration"].into_iter().enumerate() {
                let slowdown = Spread::of(measured.iter().map(|pair| pair[side][1]));
                println!("{}", row(&format!("after the {name}"), &slowdown));
                figures[format!("{name}_first_read_ratio")] = slowdown.json();
            }
        }
        line.insert(format!("memory_mib_{memory_mib}"), figures);
    }
    Ok(line)
}

/// Measures one downtime in ms, and the slowdown of the first read after it. Checks the guest's
/// health, and pauses it afterwards.
fn measure_once<'a>(
    stage: &'a Stage,
    contender: Contender,
    running: &mut Option<Drover<'a>>,
    replace_vmm: impl FnOnce(&mut Drover<'a>) -> Result<f64>,
) -> Result<[f64; 2]> {
    let boot = || Drover::boot(stage, contender).and_then(|mut vmm| vmm.pause().map(|()| vmm));
    rounds::with(running, boot, |vmm| {
        vmm.resume()?;
        let before = guest::wait_at_work(stage, contender)?;
        let downtime_ms = replace_vmm(vmm)?;
        before.check_goes_on(&guest::wait_at_work(stage, contender)?)?;
        let slowdown = read_seconds(contender)? / read_seconds(contender)?;
        vmm.pause().map(|()| [downtime_ms, slowdown])
    })
}

/// The time in which the guest verifies the memory that it has filled.
fn read_seconds(contender: Contender) -> Result<f64> {
    let began = Instant::now();
    match fetch_slow(contender.address(), "/check", READ_TIMEOUT)? {
        page if page.contains("wrong_words 0\n") => Ok(began.elapsed().as_secs_f64()),
        page => Err(Error::other(format!("the guest's memory is corrupt: {page}"))),
    }
}
