//! A virtio disk without io_uring against the same disk with it.

use super::disk::WORKLOADS;
use super::{Bench, alternate, ratios};
use crate::Result;

pub(super) fn throughput(bench: &mut Bench) -> Result<()> {
    bench.write_file("disk", 1024)?;
    println!(
        "\nA virtio disk with one queue and direct I/O: the pool of threads against io_uring."
    );
    for (name, options) in WORKLOADS {
        let options = format!("--filename=disk --runtime=1 --numjobs=1 {options}");
        // Otherwise the first flush would pay for the writes of earlier workloads.
        bench.run("sync", "disk")?;
        let rounds = alternate(
            name,
            [0, bench.runs],
            [
                ("threads", &|| bench.sample("bench_vmm", &format!("threads {options}"))),
                ("io_uring", &|| bench.sample("bench_vmm", &format!("disk {options}"))),
            ],
        )?;
        for (figure, label) in [("iops", "rate / io_uring's"), ("cpu_us", "CPU time / io_uring's")]
        {
            let key = format!("threads_{name}_{figure}_ratio");
            bench.record(&key, label, ratios(&rounds, figure, [0, 1]));
        }
    }
    Ok(())
}
