//! Migrations of memory and of a disk.

use std::time::Instant;

use super::{Bench, Sample, qemu, ratios, sample};
use crate::Result;

pub(super) const MEMORY_MIB: u64 = 4096;
const DISK_MIB: u64 = 4096;
/// Each write has 256 KiB, which makes 100 MB/s.
pub(super) const MEMORY_WRITES_PER_SECOND: u32 = 381;
/// Each write has 4 KiB.
pub(super) const DISK_WRITES_PER_SECOND: u32 = 100;

fn with_memory(bench: &Bench, command: &str, memory_mib: u64, data_mib: u64) -> Result<Sample> {
    bench.sample(
        "bench_vmm",
        &format!("{command} . {memory_mib} {data_mib} {MEMORY_WRITES_PER_SECOND}"),
    )
}

pub(super) fn memory(bench: &mut Bench) -> Result<()> {
    let title = format!(
        "Migrate 4 GiB of random memory while 100 MB/s are dirtied, against {} with multifd.\n\
         Leaves out encryption, KVM's dirty log and device state.",
        crate::bench::qemu::version()?
    );
    let rounds = bench.alternate(
        &title,
        [
            ("Drover", &|| with_memory(bench, "migrate", MEMORY_MIB, MEMORY_MIB)),
            ("QEMU", &|| {
                qemu::migrate(&bench.dir, || with_memory(bench, "warm", MEMORY_MIB, MEMORY_MIB))
            }),
            ("TCP copy", &|| with_memory(bench, "copy", MEMORY_MIB, MEMORY_MIB)),
            ("without sendfile", &|| {
                with_memory(bench, "migrate --no-sendfile", MEMORY_MIB, MEMORY_MIB)
            }),
        ],
    )?;
    bench.record("migration_time_ratio", "time / QEMU's", ratios(&rounds, "seconds", [0, 1]));
    bench.record("migration_copying_ratio", "without sendfile", ratios(&rounds, "seconds", [3, 1]));
    // The guest sleeps between its writes.
    let per_gib = |figures: &Sample, writes: u32| {
        let gib = figures.get("sent_mib").copied().unwrap_or(MEMORY_MIB as f64) / 1024.0;
        (figures["wake_ups"] - figures["seconds"] * f64::from(writes)) / gib
    };
    let wake_ups = rounds
        .iter()
        .map(|round| per_gib(&round[0], MEMORY_WRITES_PER_SECOND) / per_gib(&round[2], 0));
    bench.record("migration_wake_up_ratio", "wake-ups / the copy's", wake_ups);
    bench.record("migration_cpu_ratio", "CPU / QEMU's", ratios(&rounds, "cpu_seconds", [0, 1]));
    bench.record("migration_limit_ratio", "rate / the copy's", ratios(&rounds, "seconds", [2, 0]));
    Ok(())
}

pub(super) fn sparse(bench: &mut Bench) -> Result<()> {
    let title = "Migrate 400 MiB of data in a guest of 512 GiB and of 400 MiB, under the same writes.\n\
                 Leaves out KVM's copy of its dirty bitmap, but not our scan of it.";
    let rounds = bench.alternate(
        title,
        [
            ("512 GiB", &|| with_memory(bench, "migrate", 512 << 10, 400)),
            ("400 MiB", &|| with_memory(bench, "migrate", 400, 400)),
        ],
    )?;
    bench.record("sparse_time_ratio", "time, large / small", ratios(&rounds, "seconds", [0, 1]));
    let added = rounds.iter().map(|[large, small]| large["downtime_ms"] - small["downtime_ms"]);
    bench.record("sparse_added_downtime_ms", "added downtime (ms)", added);
    let largest = || {
        bench.write_file("source", 400)?;
        bench.write_file("destination", 400)?;
        // ext4's largest file is one block short of 16 TiB.
        bench.run("truncate", "--size=16383G source destination")?;
        bench.sample(
            "bench_vmm",
            &format!("migrate . 2 2 0 --disk {DISK_WRITES_PER_SECOND} --based"),
        )
    };
    let rounds = bench.alternate_slow(
        "Migrate 400 MiB of data on a 16 TiB disk, to a base.",
        [("16 TiB", &largest)],
    )?;
    bench.record(
        "sparse_disk_memory_mib",
        "peak memory (MiB)",
        rounds.iter().map(|[one]| one["peak_mib"]),
    );
    Ok(())
}

pub(super) fn mirror(bench: &mut Bench) -> Result<()> {
    bench.write_file("source", DISK_MIB)?;
    let into_empty_file = |copy: &dyn Fn() -> Result<Sample>| {
        bench.run("truncate", "--size=0 destination")?;
        bench.run("truncate", "--reference=source destination")?;
        bench.run("sync", "--file-system .")?;
        copy()
    };
    let drover =
        || bench.sample("bench_vmm", &format!("migrate . 2 2 0 --disk {DISK_WRITES_PER_SECOND}"));
    let local = || {
        let began = Instant::now();
        bench.run("qemu-img", "convert -n -W -f raw -O raw -t none -T none source destination")?;
        Ok(sample([("seconds", began.elapsed().as_secs_f64())]))
    };
    let title = format!(
        "Migrate a full 4 GiB disk under {DISK_WRITES_PER_SECOND} random writes a second, against QEMU's mirror.\n\
         Both files are on one disk, with direct I/O. Leaves out encryption."
    );
    let rounds = bench.alternate_slow(
        &title,
        [
            ("Drover", &|| into_empty_file(&drover)),
            ("QEMU", &|| into_empty_file(&|| qemu::mirror(&bench.dir))),
            ("local copy", &|| into_empty_file(&local)),
        ],
    )?;
    bench.record("mirror_time_ratio", "time / QEMU's", ratios(&rounds, "seconds", [0, 1]));
    bench.record("mirror_cpu_ratio", "CPU / QEMU's", ratios(&rounds, "cpu_seconds", [0, 1]));
    bench.record("mirror_limit_ratio", "rate / the copy's", ratios(&rounds, "seconds", [2, 0]));
    Ok(())
}
