//! Compares the import of a `.qcow2.xz` with `xz -d` followed by `qemu-img convert`.
//!
//! Both sides read the same local file, and end with durable data in one directory pool. Drover's
//! side is the code that an agent runs, including the image's digest, without the upload.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Instant;

use drover_storage::image::{ImportOptions, import};
use drover_storage::{Pool, PoolError};
use serde_json::{Map, Value, json};

use super::rounds;
use super::stats::{Spread, heading, rounded, row};
use crate::process::run;
use crate::{Error, Result, paths};

/// The disk is an ext4 filesystem with the first of this machine's programs and libraries, which
/// compress like a cloud image.
const MAKE_DISK: &str = r#"
    mkdir root
    tar -cf - -C /usr bin lib 2>/dev/null | head -c "$1M" | tar -xf - -C root 2>/dev/null || true
    mke2fs -q -t ext4 -d root disk.raw "$(($1 * 4))M"
    rm -r root
    qemu-img convert -f raw -O qcow2 disk.raw disk.qcow2
    xz -1 -T1 disk.qcow2
"#;
/// `-t writeback` makes `qemu-img` flush its output, as Drover does. The file has a single xz
/// block, so neither side can decompress it in parallel.
const BY_HAND: &str = "
    xz -dc disk.qcow2.xz >spool/disk.qcow2
    qemu-img convert -f qcow2 -O raw -t writeback spool/disk.qcow2 pool/by-hand.raw
    rm spool/disk.qcow2
";

/// A directory with the disk and a pool; removed when dropped.
struct Stage(PathBuf);

impl Drop for Stage {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

/// Measures a disk with about `data_mib` of files, and returns the figures.
pub(super) fn measure(data_mib: u32, [warm_up, runs]: [u32; 2]) -> Result<Map<String, Value>> {
    let stage = Stage(paths::disk_dir(&format!("import-{}", std::process::id())));
    for dir in ["pool", "spool"].map(|name| stage.0.join(name)) {
        fs::create_dir_all(&dir).map_err(Error::io("cannot create", &dir))?;
    }
    println!("making a .qcow2.xz with {data_mib} MiB of files");
    run(stage.shell(MAKE_DISK).arg(data_mib.to_string()))?;
    let spec = format!("dir:{}/pool", stage.0.display()).parse().map_err(failed)?;
    let pool = drover_storage::pool::open(&spec, "bench").map_err(failed)?;

    let mut is_drover_first = false;
    let measured = rounds::measure(runs, warm_up, |label| {
        is_drover_first = !is_drover_first;
        let first = is_drover_first.then(|| stage.drover(&pool)).transpose()?;
        let by_hand = stage.by_hand()?;
        let drover = first.map_or_else(|| stage.drover(&pool), Ok)?;
        println!("{label:>7} drover {drover:.2} s, xz and qemu-img {by_hand:.2} s");
        Ok([[drover], [by_hand]])
    })?;
    let spread = |of: fn(f64, f64) -> f64| {
        Spread::of(measured.iter().map(|[[drover], [by_hand]]| of(*drover, *by_hand)))
    };
    let (drover, by_hand, ratio) = (spread(|a, _| a), spread(|_, b| b), spread(|a, b| a / b));
    println!("\n{}", heading());
    println!("{}", row("drover, s", &drover));
    println!("{}", row("xz and qemu-img, s", &by_hand));
    println!("{}", row("ratio (target: 1.0)", &ratio));
    let figures = [
        ("bench", json!("import")),
        ("runs", json!(runs)),
        ("data_mib", json!(data_mib)),
        ("xz", json!(run(Command::new("xz").arg("--version"))?.lines().next())),
        ("drover_s", drover.json()),
        ("by_hand_s", by_hand.json()),
        ("time_ratio", ratio.json()),
        ("time_ratio_p50", json!(rounded(ratio.p50))),
    ];
    let figures = figures.into_iter().map(|(key, value)| (key.to_owned(), value));
    Ok(figures.chain(final_pass(&stage.0, data_mib)?).collect())
}

/// The traffic in both directions of a domain import's final pass, as a fraction of the disk.
fn final_pass(dir: &Path, disk_mib: u32) -> Result<Map<String, Value>> {
    println!("\nimporting two domains of {disk_mib} MiB, and again after 1 % has changed");
    let work = dir.join("final-pass");
    fs::create_dir(&work).map_err(Error::io("cannot create", &work))?;
    let mut command = Command::new("unshare");
    command.args(["--net", "--mount-proc", "--pid", "--kill-child", "python3"]);
    command.arg(paths::source_dir()?.join("e2e/src/bench/final_pass.py"));
    command.arg(paths::program("")).arg(work).arg(disk_mib.to_string());
    let figures: Map<String, Value> = serde_json::from_str(&run(&mut command)?)
        .map_err(|error| Error::other(format!("final_pass.py: {error}")))?;
    for kind in ["contiguous", "scattered"] {
        let fraction = &figures[&format!("final_pass_{kind}_fraction")];
        println!("{kind} changes: the final pass transfers {fraction} of the disk (target: 0.03)");
    }
    Ok(figures)
}

impl Stage {
    /// Imports the file, and returns the seconds that it took.
    fn drover(&self, pool: &Arc<dyn Pool>) -> Result<f64> {
        let path = self.0.join("disk.qcow2.xz");
        let options = ImportOptions { spool: self.0.join("spool"), ..ImportOptions::default() };
        let began = self.settle()?;
        let mut file = File::open(&path).map_err(Error::io("cannot read", &path))?;
        let image = import(pool, &mut file, &options, &AtomicBool::new(false)).map_err(failed)?;
        let seconds = began.elapsed().as_secs_f64();
        let same = self.compare(pool.open_image(image.info.id).map_err(failed)?.path());
        pool.delete_image(image.info.id).map_err(failed)?;
        same.map(|()| seconds)
    }

    fn by_hand(&self) -> Result<f64> {
        let began = self.settle()?;
        run(&mut self.shell(BY_HAND))?;
        let seconds = began.elapsed().as_secs_f64();
        let path = self.0.join("pool/by-hand.raw");
        self.compare(&path)?;
        fs::remove_file(&path).map_err(Error::io("cannot remove", &path))?;
        Ok(seconds)
    }

    /// Waits until earlier writes are on the disk, and starts the clock.
    fn settle(&self) -> Result<Instant> {
        run(Command::new("sync").arg("--file-system").arg(&self.0)).map(|_| Instant::now())
    }

    fn compare(&self, result: &Path) -> Result<()> {
        run(Command::new("cmp").arg(self.0.join("disk.raw")).arg(result)).map(drop)
    }

    fn shell(&self, script: &str) -> Command {
        let mut command = Command::new("sh");
        command.args(["-ec", script, "sh"]).current_dir(&self.0);
        command
    }
}

fn failed(error: PoolError) -> Error {
    Error::other(error.to_string())
}
