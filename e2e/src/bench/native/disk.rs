//! A virtio disk against fio on the same file, and virtio-scsi against virtio-blk.

use serde_json::Value;

use super::{Bench, Sample, alternate, ratios, sample};
use crate::{Error, Result};

/// Names, and options that fio and `bench_vmm disk` have in common.
pub(super) const WORKLOADS: [(&str, &str); 7] = [
    ("read_depth1", "--rw=randread --bs=4096 --iodepth=1"),
    ("write_depth1", "--rw=randwrite --bs=4096 --iodepth=1"),
    ("read_depth32", "--rw=randread --bs=4096 --iodepth=32"),
    ("write_depth32", "--rw=randwrite --bs=4096 --iodepth=32"),
    ("read_large", "--rw=randread --bs=1048576 --iodepth=4"),
    ("write_large", "--rw=randwrite --bs=1048576 --iodepth=4"),
    ("fsync", "--rw=randwrite --bs=4096 --iodepth=1 --fdatasync=1"),
];

pub(super) fn throughput(bench: &mut Bench) -> Result<()> {
    bench.write_file("disk", 1024)?;
    println!(
        "\nA virtio disk against {}, both with io_uring and direct I/O. Leaves out VM exits and the\n\
         guest's kernel. CPU time and signals (notifications and interrupts) are per request.",
        bench.run("fio", "--version")?.trim()
    );
    let (mut deep, mut large, mut scsi) = (Vec::new(), Vec::new(), Vec::new());
    for ((name, options), queues) in WORKLOADS.into_iter().flat_map(|it| [(it, 1), (it, 2)]) {
        let options = format!("--filename=disk --runtime=1 --numjobs={queues} {options}");
        // Otherwise the first flush would pay for the writes of earlier workloads.
        bench.run("sync", "disk")?;
        let rounds = alternate(
            &format!("{name}, queues: {queues}"),
            [0, bench.runs],
            [
                ("Drover", &|| bench.sample("bench_vmm", &format!("disk {options}"))),
                ("fio", &|| fio(bench, &options)),
                ("virtio-scsi", &|| bench.sample("bench_vmm", &format!("disk --scsi {options}"))),
            ],
        )?;
        let by_scsi = ratios(&rounds, "iops", [2, 0]);
        let (key, ratios) =
            (format!("disk_{name}_queues{queues}"), ratios(&rounds, "iops", [0, 1]));
        bench.record(&format!("{key}_ratio"), "rate / fio's", ratios.clone());
        bench.record(&format!("{key}_scsi_ratio"), "virtio-scsi / virtio-blk", by_scsi.clone());
        scsi.extend(by_scsi);
        if name.ends_with("depth32") {
            deep.extend(ratios);
        } else if name.ends_with("large") {
            large.extend(ratios);
        } else {
            let latency_us = |of: &Sample| 1e6 * f64::from(queues) / of["iops"];
            let added = rounds.iter().map(|[ours, fio, _]| latency_us(ours) - latency_us(fio));
            bench.record(&format!("{key}_added_us"), "added latency (µs)", added);
        }
    }
    println!();
    bench.record("disk_depth32_ratio", "all at depth 32 / fio", deep);
    bench.record("disk_large_ratio", "all of 1 MiB / fio", large);
    bench.record("disk_scsi_ratio", "all of virtio-scsi / virtio-blk", scsi);
    Ok(())
}

fn fio(bench: &Bench, options: &str) -> Result<Sample> {
    let fixed = "--name=bench --ioengine=io_uring --direct=1 --time_based --thread --norandommap \
                 --randrepeat=0 --gtod_reduce=1 --group_reporting --output-format=json";
    // Its buffers are in huge pages, like a guest's.
    let fio = "GLIBC_TUNABLES=glibc.malloc.hugetlb=1 fio";
    let output = bench.run("env", &format!("{fio} {fixed} --iomem_align=2m {options}"))?;
    let parse = || {
        let all: Value = serde_json::from_str(&output).ok()?;
        let number = |path: &str| all["jobs"][0].pointer(path)?.as_f64();
        let cpu_us = (number("/usr_cpu")? + number("/sys_cpu")?) * 10.0 * number("/job_runtime")?;
        let count = number("/read/total_ios")? + number("/write/total_ios")?;
        Some(sample([
            ("iops", number("/read/iops")? + number("/write/iops")?),
            ("cpu_us", cpu_us / count),
        ]))
    };
    parse().ok_or_else(|| Error::other(format!("unexpected output of fio: {output}")))
}

pub(super) fn flushes(bench: &mut Bench) -> Result<()> {
    bench.write_file("cached", 64)?;
    let title = "Reads beside four slow flushes in their queue. The reads hit the page cache, which\n\
                 leaves out any delay by the disk itself.";
    let rounds =
        bench.alternate(title, [("Drover", &|| bench.sample("bench_vmm", "flushes cached"))])?;
    let ratios = rounds.iter().map(|[it]| it["beside_p99_us"] / it["alone_p99_us"]);
    bench.record("flush_read_p99_ratio", "p99, beside / alone", ratios);
    Ok(())
}
