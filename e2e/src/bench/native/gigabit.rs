//! Migrations over a link of 1 Gbit/s, as on a rented server.

use std::time::Duration;

use drover_types::CopySize;

use super::link::{CLIENT, DESTINATION, Host, SOURCE, Switch, stream};
use super::migration::DISK_WRITES_PER_SECOND;
use super::mixed_disk::MixedDisk;
use super::qemu::{self, Guest};
use super::{Bench, Sample, alternate, ratios, sample};
use crate::{Error, Result};

/// The payload of the link, which the controller learns from its first migrations.
const LINK_BYTES_PER_SECOND: u64 = 119_500_000;
/// The time of a customer's stream.
const STREAM_SECONDS: u32 = 12;
/// Each has 256 KiB: 200 MB/s, within half of the memory. The disk gets 500 writes of 4 KiB.
const DATABASE: Guest = Guest {
    memory_mib: 512,
    written_mib: 256,
    memory_writes: 763,
    disk_writes: 500,
    is_compressed: false,
};

fn migrate(bench: &Bench, arguments: &str) -> Result<Sample> {
    let Host { namespace, address } = DESTINATION;
    let (arguments, before) =
        (format!("migrate . {arguments} --peer {namespace} {address}"), SOURCE.sent_mib()?);
    let mut figures = bench.sample_in(&SOURCE.enter(), "bench_vmm", &arguments)?;
    figures.insert("sent_mib".into(), SOURCE.sent_mib()? - before);
    figures.retain(|name, _| !["wake_ups", "peak_mib"].contains(&name.as_str()));
    Ok(figures)
}

/// Replaces `destination` with a copy of a file, or with zeros. No data stays in the page cache.
fn reset_destination(bench: &Bench, content: Option<&str>) -> Result<()> {
    bench.run("truncate", "--size=0 destination")?;
    content
        .map(|file| bench.run("cp", &format!("--sparse=always {file} destination")))
        .transpose()?;
    bench.run("truncate", "--reference=source destination")?;
    flush(bench)
}

fn flush(bench: &Bench) -> Result<()> {
    bench.run("sync", "--file-system .")?;
    let evict = |file| bench.run("dd", &format!("if={file} iflag=nocache count=0")).map(drop);
    ["source", "destination"].into_iter().try_for_each(evict)
}

fn with_base(disk: &MixedDisk) -> String {
    let mib = disk.memory_mib;
    format!("{mib} {mib} 0 --memory-file --disk {DISK_WRITES_PER_SECOND} --based")
}

pub(super) fn moves(bench: &mut Bench) -> Result<()> {
    let (_switch, disk) = (Switch::new()?, MixedDisk::create(bench)?);
    let (memory_mib, disk_writes) = (disk.memory_mib, DISK_WRITES_PER_SECOND);
    let guest = Guest {
        memory_mib,
        written_mib: memory_mib,
        memory_writes: 0,
        disk_writes,
        is_compressed: true,
    };
    let first = || {
        reset_destination(bench, Some("image"))?;
        migrate(bench, &with_base(&disk))
    };
    let back = || {
        reset_destination(bench, Some("source"))?;
        let changed_mib = disk.outdate_destination(bench)?;
        flush(bench)?;
        let mut figures = migrate(bench, &with_base(&disk))?;
        figures.insert("changed_mib".into(), changed_mib);
        Ok(figures)
    };
    let peer = || {
        reset_destination(bench, None)?;
        qemu::migrate_with_disk(&bench.dir, guest)
    };
    let title = format!(
        "Migrate {memory_mib} MiB of memory and a disk with {} MiB of data over 1 Gbit/s, against {}\n\
         with multifd, zstd and a mirror. Both disks are files on one device. Leaves out encryption.",
        disk.data_bytes() >> 20,
        crate::bench::qemu::version()?
    );
    let rounds = alternate(
        &title,
        [0, bench.runs],
        [("first", &first), ("return", &back), ("QEMU", &peer)],
    )?;
    bench.record("first_move_ratio", "first time / QEMU's", ratios(&rounds, "seconds", [0, 2]));
    bench.record("return_ratio", "return time / QEMU's", ratios(&rounds, "seconds", [1, 2]));
    let of_returns = |figure: &dyn Fn(&Sample) -> f64| {
        Vec::from_iter(rounds.iter().map(|round| figure(&round[1])))
    };
    let bytes = of_returns(&|back| back["disk_sent_mib"] / back["changed_mib"]);
    bench.record("return_bytes_ratio", "disk bytes / changed", bytes);
    let compared = of_returns(&|back| disk.data_bytes() as f64 / 1e6 / back["disk_seconds"]);
    bench.record("compared_mb_per_second", "compared MB/s", compared);
    // The controller knows how much earlier migrations have sent. Its own steps are left out here.
    for (key, index, base_bytes) in [("first", 0, 0), ("return", 1, disk.data_bytes())] {
        let size =
            CopySize { memory_bytes: memory_mib << 20, disk_bytes: disk.data_bytes(), base_bytes };
        let ratio = |(index_before, round): (usize, &[Sample; 3])| {
            let earlier = &rounds[index_before.checked_sub(1).unwrap_or(rounds.len() - 1)][0];
            let share = earlier["sent_mib"] / ((size.memory_bytes + size.disk_bytes) >> 20) as f64;
            let time = size.time(LINK_BYTES_PER_SECOND, Some(share)) - CopySize::OVERHEAD;
            time.as_secs_f64() / round[index]["seconds"]
        };
        let label = format!("{key} estimate / time");
        bench.record(
            &format!("{key}_estimate_ratio"),
            &label,
            rounds.iter().enumerate().map(ratio),
        );
    }
    Ok(())
}

pub(super) fn broken(bench: &mut Bench) -> Result<()> {
    let (_switch, disk) = (Switch::new()?, MixedDisk::create(bench)?);
    let attempts = |break_at_mib: Option<f64>| {
        reset_destination(bench, Some("image"))?;
        let broken =
            break_at_mib.map(|mib| format!("{} --break-at-mib {mib:.0}", with_base(&disk)));
        let lost = broken.map(|arguments| migrate(bench, &arguments)).transpose()?;
        let sent = migrate(bench, &with_base(&disk))?["sent_mib"];
        Ok(sample([("sent_mib", sent + lost.map_or(0.0, |figures| figures["sent_mib"]))]))
    };
    let break_at_mib = attempts(None)?["sent_mib"] * 0.8;
    let title = "Kill the destination when 80 % of that first migration are sent, and repeat it.";
    let rounds = bench.alternate_slow(
        title,
        [("broken", &|| attempts(Some(break_at_mib))), ("unbroken", &|| attempts(None))],
    )?;
    bench.record("broken_bytes_ratio", "bytes / unbroken", ratios(&rounds, "sent_mib", [0, 1]));
    Ok(())
}

pub(super) fn share(bench: &mut Bench) -> Result<()> {
    let _switch = Switch::new()?;
    let copy = || migrate(bench, "640 640 0 --connections 8");
    let beside = |from, to| {
        std::thread::scope(|scope| {
            let sent_before = SOURCE.sent_mib()?;
            let migration = scope.spawn(copy);
            while !migration.is_finished() && SOURCE.sent_mib()? < sent_before + 100.0 {
                std::thread::sleep(Duration::from_millis(50));
            }
            let mbit = stream(from, to, STREAM_SECONDS)?;
            let has_ended = migration.is_finished();
            migration.join().map_err(|_| Error::other("the migration has panicked"))??;
            match has_ended && mbit > 750.0 {
                true => Err(Error::other("the migration has ended before the stream")),
                false => Ok(sample([("mbit", mbit)])),
            }
        })
    };
    let alone = || Ok(sample([("mbit", stream(SOURCE, CLIENT, 3)?)]));
    let drain = || Ok(sample([("mbit", f64::from(640 << 20) * 8.0 / 1e6 / copy()?["seconds"])]));
    let title = format!(
        "A customer's CUBIC stream of {STREAM_SECONDS} s, which begins when a migration with 8 connections fills the link."
    );
    let rounds = alternate(
        &title,
        [0, bench.runs],
        [
            ("stream alone", &alone),
            ("from the source", &|| beside(SOURCE, CLIENT)),
            ("to the destination", &|| beside(CLIENT, DESTINATION)),
            ("migration alone", &drain),
        ],
    )?;
    let [source, destination] = [1, 2].map(|side| ratios(&rounds, "mbit", [side, 0]));
    bench.record("customer_share_source", "share on the source", source.clone());
    bench.record("customer_share_destination", "on the destination", destination.clone());
    bench.record("customer_share", "on both", [source, destination].concat());
    bench.record("idle_link_share", "migration / link", ratios(&rounds, "mbit", [3, 0]));
    Ok(())
}

pub(super) fn database(bench: &mut Bench) -> Result<()> {
    let _switch = Switch::new()?;
    let Guest { memory_mib, written_mib, memory_writes, disk_writes, .. } = DATABASE;
    bench.write_file("source", memory_mib)?;
    bench.write_file("memory", memory_mib)?;
    let arguments = format!(
        "{memory_mib} {memory_mib} {memory_writes} --written-mib {written_mib} --disk {disk_writes} --no-compression"
    );
    let title = "Migrate a guest that dirties 200 MB/s of its 512 MiB, and writes its disk, over 1 Gbit/s, against\n\
                 QEMU's auto-converge. Both writers obey their throttle. Neither side compresses.";
    let rounds = bench.alternate_slow(
        title,
        [
            ("Drover", &|| {
                reset_destination(bench, None).and_then(|()| migrate(bench, &arguments))
            }),
            ("QEMU", &|| {
                reset_destination(bench, None)
                    .and_then(|()| qemu::migrate_with_disk(&bench.dir, DATABASE))
            }),
        ],
    )?;
    bench.record(
        "throttled_ratio",
        "throttled / QEMU's",
        ratios(&rounds, "throttled_seconds", [0, 1]),
    );
    Ok(())
}
