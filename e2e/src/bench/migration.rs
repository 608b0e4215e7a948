//! Compares live migration between two VMM processes on one host, for Drover and QEMU.
//!
//! Each guest boots once and is migrated repeatedly, while the other is paused. The times are those
//! that the VMMs report: QEMU's `total-time` and `downtime` end when the source has sent
//! everything; Drover's `total_us` and `pause_us` end when the destination confirms that the guest
//! runs. `--probe` adds the downtime that a client observes.

use std::time::Duration;

use drover_guest::probe::Pings;
use serde_json::{Map, Value};

use super::drover::Drover;
use super::guest;
use super::qemu::{self, Qemu};
use super::rounds::{self, Pair};
use super::stage::{Contender, GUEST_DIRTY_MIB, GUEST_MEMORY_MIB, Stage};
use super::stats::{Spread, heading, rounded, row};
use crate::{Error, Result};

/// The downtime target of both VMMs.
pub(super) const DOWNTIME: Duration = Duration::from_millis(100);

/// A VMM's own report of one migration.
pub(super) struct Moved {
    /// Time from the first command until the destination reports a running guest.
    pub(super) wall_ms: f64,
    pub(super) total_ms: f64,
    pub(super) pause_ms: f64,
    /// Additional human-readable statistics.
    pub(super) detail: String,
}

/// A migratable guest.
pub(super) trait Mover {
    fn contender(&self) -> Contender;
    /// The id of the VMM's process.
    fn pid(&self) -> u32;
    /// Migrates the guest to a new VMM process, which replaces the old one.
    fn migrate(&mut self) -> Result<Moved>;
    /// Pauses the guest, so that it does not disturb the other one's measurement.
    fn pause(&mut self) -> Result<()>;
    fn resume(&mut self) -> Result<()>;
}

/// Command-line options of this benchmark.
#[derive(Debug, Clone, Copy)]
pub(super) struct Options {
    /// The configuration under test and its baseline.
    pub(super) pair: [Contender; 2],
    pub(super) vhost: bool,
    pub(super) probe: bool,
}

/// Runs the benchmark, prints the results, and returns them for the JSON summary.
pub(super) fn measure(
    stage: &Stage,
    runs: u32,
    warm_up: u32,
    options: Options,
) -> Result<Map<String, Value>> {
    println!(
        "guest: {GUEST_MEMORY_MIB} MiB, 1 vCPU, {GUEST_DIRTY_MIB} MiB dirtied all the time; \
         migrated over {} on loopback; downtime target {} ms, otherwise default settings",
        if stage.guest.is_encrypted { "TLS" } else { "TCP" },
        DOWNTIME.as_millis()
    );
    if options.pair.contains(&Contender::Qemu) {
        println!(
            "qemu: {}, {}, vhost {}",
            qemu::version()?,
            qemu::MACHINE,
            if options.vhost { "on" } else { "off" }
        );
    }
    let mut movers = [None, None];
    let measured = rounds::measure(runs, warm_up, |label| {
        let mut turn = |place: usize| {
            let start = || ready(stage, options.pair[place], options.vhost);
            rounds::with(&mut movers[place], start, |mover| {
                measure_once(stage, mover.as_mut(), label, options)
            })
        };
        Ok([turn(0)?, turn(1)?])
    })?;
    Ok(summary(&measured, options))
}

/// Boots a guest under the given VMM. `vhost` applies only to QEMU.
pub(super) fn boot(
    stage: &Stage,
    contender: Contender,
    vhost: bool,
) -> Result<Box<dyn Mover + '_>> {
    Ok(match contender {
        Contender::Drover | Contender::Xen | Contender::Upgraded => {
            Box::new(Drover::boot(stage, contender)?)
        }
        Contender::Qemu => Box::new(Qemu::boot(stage, vhost)?),
    })
}

/// Boots a guest, waits for its workload to start, and pauses it.
pub(super) fn ready(
    stage: &Stage,
    contender: Contender,
    vhost: bool,
) -> Result<Box<dyn Mover + '_>> {
    let mut mover = boot(stage, contender, vhost)?;
    guest::wait_at_work(stage, mover.contender())?;
    mover.pause()?;
    Ok(mover)
}

/// Measures one migration, checking the guest's health before and after.
fn measure_once(
    stage: &Stage,
    mover: &mut dyn Mover,
    label: &str,
    options: Options,
) -> Result<[f64; 3]> {
    let contender = mover.contender();
    mover.resume()?;
    let before = guest::wait_at_work(stage, contender)?;
    let probe = options.probe.then(|| Pings::start(contender.address()));
    let probe = probe.transpose().map_err(Error::probe)?;
    let moved = mover.migrate()?;
    let after = guest::wait_at_work(stage, contender)?;
    before.check_goes_on(&after)?;
    let silence = probe.map(Pings::finish).transpose().map_err(Error::probe)?;
    mover.pause()?;
    let silence_ms = silence.map_or(f64::NAN, |s| s.as_secs_f64() * 1000.0);
    println!(
        "{label:>7} {:<7} total {:>8.1} ms  pause {:>6.1} ms {} ({})",
        contender.name(),
        moved.total_ms,
        moved.pause_ms,
        silence.map_or_else(String::new, |_| format!(" silence {silence_ms:>6.1} ms ")),
        moved.detail
    );
    Ok([moved.total_ms, moved.pause_ms, silence_ms])
}

fn summary(pairs: &[Pair<3>], options: Options) -> Map<String, Value> {
    let [ours, peer] = options.pair.map(Contender::name);
    let of =
        |contender: usize, what: usize| Spread::of(pairs.iter().map(|pair| pair[contender][what]));
    let ratio = |what: usize| Spread::of(pairs.iter().map(|p| p[0][what] / p[1][what]));
    println!("{}", heading());
    println!("{}", row(&format!("{ours} total (ms)"), &of(0, 0)));
    println!("{}", row(&format!("{peer:<6} total (ms)"), &of(1, 0)));
    println!("{}", row(&format!("{ours} pause (ms)"), &of(0, 1)));
    println!("{}", row(&format!("{peer:<6} pause (ms)"), &of(1, 1)));
    println!("{}", row(&format!("total, {ours} / {peer}"), &ratio(0)));
    println!("{}", row(&format!("pause, {ours} / {peer}"), &ratio(1)));
    let mut line = Map::new();
    let mut put = |key: &str, value: Value| drop(line.insert(key.to_owned(), value));
    put("runs", pairs.len().into());
    put("pause_ratio_p50", rounded(ratio(1).p50).into());
    put("total_ratio_p50", rounded(ratio(0).p50).into());
    put("pause_ratio", ratio(1).json());
    put("total_ratio", ratio(0).json());
    put(&format!("{ours}_pause_ms_p50"), rounded(of(0, 1).p50).into());
    put(&format!("{peer}_pause_ms_p50"), rounded(of(1, 1).p50).into());
    put(&format!("{ours}_total_ms_p50"), rounded(of(0, 0).p50).into());
    put(&format!("{peer}_total_ms_p50"), rounded(of(1, 0).p50).into());
    put("qemu_vhost", options.vhost.into());
    if options.probe {
        println!("{}", row(&format!("{ours} silence (ms)"), &of(0, 2)));
        println!("{}", row(&format!("{peer:<6} silence (ms)"), &of(1, 2)));
        println!("{}", row(&format!("silence, {ours} / {peer}"), &ratio(2)));
        put("silence_ratio_p50", rounded(ratio(2).p50).into());
    }
    line
}
