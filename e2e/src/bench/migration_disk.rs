//! Compares live migration of a guest that writes continuously to a local disk.
//!
//! Drover copies disk and memory in one migration; QEMU mirrors the disk first ([`super::qemu`]).
//! The destination process and its empty thin volume are created before the clock starts. Three
//! figures are measured in the same way for both: the time until the guest runs on the destination,
//! the bytes sent over loopback, and the longest gap between replies to pings sent every 10 ms. The
//! guest verifies its writes throughout, and the rest of the disk is verified at the end.

use drover_guest::probe::Pings;
use serde_json::{Map, Value, json};

use super::guest;
use super::migration::{self, Mover};
use super::rounds::{self, Pair};
use super::stage::{Contender, GUEST_DIRTY_MIB, GUEST_MEMORY_MIB, Guest, Stage};
use super::stats::{Spread, heading, rounded, row};
use super::volume::{self, Volume};
use crate::{Error, Result};

const DISK_BYTES: u64 = 2 << 30;
/// Initial data on the volume, about the size of a small system.
const FILLED_BYTES: u64 = 512 << 20;
/// The guest's write rate.
const WRITTEN_KIB_S: u32 = 2048;

/// The metrics reported for each migration, in order.
const FIGURES: [&str; 4] = ["total (ms)", "sent (MiB)", "silence (ms)", "own pause (ms)"];
const KEYS: [&str; 4] = ["total", "bytes", "pause", "own_pause"];

/// The guest to migrate.
pub(super) fn guest(is_qemu_zero_blind: bool) -> Guest {
    let mut guest = Guest::small();
    guest.words += &format!(" drover.disk=/dev/vda drover.disk_kib={WRITTEN_KIB_S}");
    guest.volume = Some(name);
    guest.is_qemu_zero_blind = is_qemu_zero_blind;
    guest
}

fn name(contender: Contender, end: usize) -> String {
    format!("bench-{}{end}", contender.name())
}

/// A guest and its current volume.
struct Contestant<'a> {
    mover: Box<dyn Mover + 'a>,
    end: usize,
    // Dropped after the guest, which has it open.
    volume: Volume,
}

/// Runs the benchmark, prints the results, and returns them for the JSON summary.
pub(super) fn measure(stage: &Stage, runs: u32, warm_up: u32) -> Result<Map<String, Value>> {
    println!(
        "with a disk: {GUEST_MEMORY_MIB} MiB, {GUEST_DIRTY_MIB} MiB dirtied all the time; a thin \
         volume of {} MiB, {} MiB of it filled; {WRITTEN_KIB_S} KiB/s written and flushed; qemu: \
         blockdev-mirror over NBD{}, then migrate",
        DISK_BYTES >> 20,
        FILLED_BYTES >> 20,
        if stage.guest.is_qemu_zero_blind { "" } else { " (detect-zeroes=unmap)" },
    );
    let mut contestants = [None, None];
    let measured = rounds::measure(runs, warm_up, |label| {
        let mut pair = [[0.0; FIGURES.len()]; 2];
        let places = contestants.iter_mut().zip([Contender::Drover, Contender::Qemu]);
        for ((place, contender), figures) in places.zip(&mut pair) {
            let work = |contestant: &mut _| measure_once(stage, contestant, label);
            *figures = rounds::with(place, || boot(stage, contender), work)?;
        }
        Ok(pair)
    })?;
    for Contestant { mover, volume, .. } in contestants.into_iter().flatten() {
        drop(mover);
        volume::check(&volume.path(), FILLED_BYTES)?;
    }
    Ok(summary(&measured))
}

fn boot(stage: &Stage, contender: Contender) -> Result<Contestant<'_>> {
    let volume = Volume::make(&name(contender, 0), DISK_BYTES)?;
    volume::fill(&volume.path(), FILLED_BYTES)?;
    let mover = migration::ready(stage, contender, false)?;
    Ok(Contestant { mover, end: 0, volume })
}

/// Measures one migration, checking the guest's health before and after.
fn measure_once(
    stage: &Stage,
    contestant: &mut Contestant<'_>,
    label: &str,
) -> Result<[f64; FIGURES.len()]> {
    let Contestant { mover, end, volume } = contestant;
    let contender = mover.contender();
    let blank = Volume::make(&name(contender, 1 - *end), DISK_BYTES)?;
    // Flush the dirty pages of the previous measurement.
    rustix::fs::sync();
    mover.resume()?;
    let before = guest::wait_at_work(stage, contender)?;
    let probe = Pings::start(contender.address()).map_err(Error::probe)?;
    let sent = loopback_bytes()?;
    let moved = mover.migrate()?;
    let sent = loopback_bytes()? - sent;
    let after = guest::wait_at_work(stage, contender)?;
    before.check_goes_on(&after)?;
    let silence_ms = probe.finish().map_err(Error::probe)?.as_secs_f64() * 1000.0;
    mover.pause()?;
    *end = 1 - *end;
    // Dropping the source volume removes it.
    *volume = blank;
    let sent_mib = sent / f64::from(1 << 20);
    println!(
        "{label:>7} {:<7} total {:>8.1} ms  sent {sent_mib:>7.1} MiB  silence {silence_ms:>6.1} ms  \
         own pause {:>6.1} ms ({})",
        contender.name(),
        moved.wall_ms,
        moved.pause_ms,
        moved.detail
    );
    Ok([moved.wall_ms, sent_mib, silence_ms, moved.pause_ms])
}

/// Total bytes sent over the loopback interface.
fn loopback_bytes() -> Result<f64> {
    super::costs::read_number("/sys/class/net/lo/statistics/tx_bytes")
}

fn summary(pairs: &[Pair<{ FIGURES.len() }>]) -> Map<String, Value> {
    let mut line = Map::new();
    println!("{}", heading());
    for (what, (label, key)) in FIGURES.into_iter().zip(KEYS).enumerate() {
        let of = |contender: usize| Spread::of(pairs.iter().map(|pair| pair[contender][what]));
        let ratio = Spread::of(pairs.iter().map(|pair| pair[0][what] / pair[1][what]));
        println!("{label}, with a disk");
        println!("{}", row("  drover", &of(0)));
        println!("{}", row("  qemu", &of(1)));
        println!("{}", row("  drover / qemu", &ratio));
        line.insert(format!("disk_{key}_ratio_p50"), rounded(ratio.p50).into());
        line.insert(format!("disk_{key}_ratio"), ratio.json());
        line.insert(format!("drover_disk_{key}_p50"), rounded(of(0).p50).into());
        line.insert(format!("qemu_disk_{key}_p50"), rounded(of(1).p50).into());
    }
    line.insert("disk_runs".to_owned(), json!(pairs.len()));
    line
}
