//! QEMU's migration and mirror without a guest. Its CPU is halted, and its test interface and monitor
//! make the writes, which QEMU tracks like a device's.

use std::fs::{self, OpenOptions};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::io::{Read, Write};
use std::net::TcpListener;
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed};
use std::time::{Duration, Instant};

use drover_vmm_api::sockets::connections;
use serde_json::{Value, json};

use super::link::{DESTINATION, SOURCE};
use super::migration::{DISK_WRITES_PER_SECOND, MEMORY_MIB, MEMORY_WRITES_PER_SECOND};
use super::{Sample, random_bytes, sample};
use crate::bench::migration::DOWNTIME;
use crate::child::ChildProcess;
use crate::process::wait_for;
use crate::qmp::Qmp;
use crate::{Error, Result};

const TIMEOUT: Duration = Duration::from_secs(300);
const CHUNK_BYTES: u64 = 256 << 10;
const HLT: u8 = 0xf4;

struct Qemu {
    process: ChildProcess,
    qmp: Qmp,
}

impl Qemu {
    fn start(dir: &Path, name: &str, options: &str) -> Result<Self> {
        Self::start_in("env", dir, name, options)
    }

    /// `wrapper` is a command that executes its arguments.
    fn start_in(wrapper: &str, dir: &Path, name: &str, options: &str) -> Result<Self> {
        fs::write(dir.join("bios"), vec![HLT; 64 << 10])
            .map_err(Error::io("cannot write in", dir))?;
        let options = format!(
            "{wrapper} qemu-system-x86_64 -machine pc -accel tcg -bios bios -nodefaults -display none -qmp unix:{name}.qmp,server=on,wait=off {options}"
        );
        let mut command = Command::new("env");
        command.args(options.split_whitespace()).current_dir(dir).stdout(Stdio::null());
        let mut process = ChildProcess::start(command, &dir.join(format!("{name}.log")))?;
        let qmp = Qmp::connect(&dir.join(format!("{name}.qmp")), || process.still_runs())?;
        Ok(Self { process, qmp })
    }

    fn cpu_seconds(&self) -> Result<f64> {
        Ok(crate::bench::cpu_time(self.process.pid())?.as_secs_f64())
    }

    /// Repeats `block` over the first `mib` MiB of memory.
    fn fill_memory(&mut self, mib: u64, block: std::io::Result<Vec<u8>>) -> Result<()> {
        let answer = monitor(&mut self.qmp, "gpa2hva 0")?;
        let start =
            answer.trim().rsplit_once("0x").and_then(|it| u64::from_str_radix(it.1, 16).ok());
        let start = start.ok_or_else(|| Error::other(format!("gpa2hva: {answer}")))?;
        let path = format!("/proc/{}/mem", self.process.pid());
        let fill = || {
            let (memory, block) = (OpenOptions::new().write(true).open(&path)?, block?);
            (0..mib << 20)
                .step_by(block.len())
                .try_for_each(|at| memory.write_all_at(&block, start + at))
        };
        fill().map_err(Error::io("cannot write", &path))
    }

    fn wait_for(&mut self, name: &str) -> Result<Value> {
        self.qmp.wait_event(TIMEOUT, |event| match &event["data"] {
            data if data["status"] == "failed" || data["error"].is_string() => {
                Err(Error::other(format!("QEMU: {event}")))
            }
            data => Ok((event["event"] == name).then(|| data.clone())),
        })
    }
}

fn monitor(qmp: &mut Qmp, line: &str) -> Result<String> {
    let answer = qmp.execute("human-monitor-command", json!({ "command-line": line }))?;
    Ok(answer.as_str().unwrap_or_default().to_owned())
}

fn free_port() -> Result<u16> {
    let address = TcpListener::bind("127.0.0.1:0").and_then(|listener| listener.local_addr());
    address.map(|address| address.port()).map_err(Error::io("cannot listen on", "loopback"))
}

/// Runs `work` while another thread calls `write` with pseudo-random numbers at a steady rate, less
/// the percentage in `throttle`.
fn under_writes(
    (per_second, throttle): (u32, &AtomicU32),
    mut write: impl FnMut(u64) -> Result<()> + Send,
    work: impl FnOnce() -> Result<Value>,
) -> Result<Value> {
    let (is_done, mut due) = (AtomicBool::new(per_second == 0), Instant::now());
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            (0_u64..).take_while(|_| !is_done.load(Relaxed)).try_for_each(|count| {
                std::thread::sleep(due.saturating_duration_since(Instant::now()));
                due += Duration::from_secs(100) / per_second / (100 - throttle.load(Relaxed));
                write(BuildHasherDefault::<DefaultHasher>::default().hash_one(count))
            })
        });
        let result = work();
        is_done.store(true, Relaxed);
        writer.join().map_err(|_| Error::other("the writer has panicked"))?.and(result)
    })
}

/// Writes chunks of the first `span` bytes of the source's memory.
fn memory_writer(dir: &Path, span: u64) -> Result<impl FnMut(u64) -> Result<()> + Send + use<>> {
    let path = dir.join("qtest");
    let mut qtest = UnixStream::connect(&path).map_err(Error::io("cannot connect to", &path))?;
    qtest.set_read_timeout(Some(TIMEOUT)).map_err(Error::io("cannot use", &path))?;
    Ok(move |random: u64| {
        let at = random % span / CHUNK_BYTES * CHUNK_BYTES;
        let sent = qtest.write_all(format!("memset {at} {CHUNK_BYTES} 1\n").as_bytes());
        sent.and_then(|()| qtest.read_exact(&mut [0; b"OK\n".len()]))
            .map_err(Error::io("cannot use", &path))
    })
}

/// Writes pages of the source's disk.
fn disk_writer(
    dir: &Path,
    from: &mut Qemu,
) -> Result<impl FnMut(u64) -> Result<()> + Send + use<>> {
    let bytes = fs::metadata(dir.join("source")).map_err(Error::io("cannot read in", dir))?.len();
    let mut writer = Qmp::connect(&dir.join("writer"), || from.process.still_runs())?;
    Ok(move |random: u64| {
        let at = random % bytes / 4096 * 4096;
        monitor(&mut writer, &format!("qemu-io disk \"write -q {at} 4k\"")).map(drop)
    })
}

fn drive(file: &str) -> String {
    format!(
        "-drive if=none,id=disk,node-name=node,format=raw,cache=none,aio=io_uring,discard=unmap,file={file}"
    )
}

/// Makes the destination's disk the source's node `target`.
fn export(from: &mut Qemu, to: &mut Qemu, host: &str) -> Result<()> {
    let port = free_port()?.to_string();
    let address = json!({ "type": "inet", "data": { "host": host, "port": port } });
    to.qmp.execute("nbd-server-start", json!({ "addr": address }))?;
    to.qmp.execute(
        "block-export-add",
        json!({ "type": "nbd", "id": "export", "node-name": "node", "writable": true }),
    )?;
    let target = json!({
        "driver": "nbd", "node-name": "target", "export": "node", "discard": "unmap",
        "server": { "type": "inet", "host": host, "port": port },
    });
    from.qmp.execute("blockdev-add", target).map(drop)
}

fn configure(side: &mut Qemu, capabilities: &[&str], compression: &str) -> Result<()> {
    let all = ["events", "multifd"].iter().chain(capabilities);
    let all = Vec::from_iter(all.map(|name| json!({ "capability": name, "state": true })));
    side.qmp.execute("migrate-set-capabilities", json!({ "capabilities": all }))?;
    let parameters = json!({
        "multifd-channels": connections(), "multifd-compression": compression,
        "max-bandwidth": 1_u64 << 40, "downtime-limit": DOWNTIME.as_millis() as u64,
    });
    side.qmp.execute("migrate-set-parameters", parameters).map(drop)
}

/// `prepare` runs just before the measurement.
pub(super) fn migrate(dir: &Path, prepare: impl Fn() -> Result<Sample>) -> Result<Sample> {
    let options = format!("-m {MEMORY_MIB} -qtest unix:qtest,server=on,wait=off -qtest-log none");
    let mut from = Qemu::start(dir, "from", &options)?;
    let mut to = Qemu::start(dir, "to", &format!("-m {MEMORY_MIB} -incoming defer"))?;
    from.fill_memory(MEMORY_MIB, random_bytes(1 << 20))?;
    prepare()?;
    [&mut from, &mut to].into_iter().try_for_each(|side| configure(side, &[], "none"))?;
    let uri = json!({ "uri": format!("tcp:127.0.0.1:{}", free_port()?) });
    to.qmp.execute("migrate-incoming", uri.clone())?;
    let write = memory_writer(dir, 3 << 30)?;
    let (used, began) = (from.cpu_seconds()? + to.cpu_seconds()?, Instant::now());
    from.qmp.execute("migrate", uri)?;
    under_writes((MEMORY_WRITES_PER_SECOND, &0.into()), write, || from.wait_for("STOP"))?;
    to.wait_for("RESUME")?;
    let (seconds, cpu) =
        (began.elapsed().as_secs_f64(), from.cpu_seconds()? + to.cpu_seconds()? - used);
    from.qmp.wait_migration(TIMEOUT)?;
    let report = from.qmp.execute("query-migrate", Value::Null)?;
    let downtime = ("downtime_ms", report["downtime"].as_f64().unwrap_or(f64::NAN));
    Ok(sample([
        ("seconds", seconds),
        ("cpu_seconds", cpu),
        downtime,
        sent(&report["ram"]["transferred"]),
    ]))
}

/// Mirrors the file `source` to `destination` over NBD.
pub(super) fn mirror(dir: &Path) -> Result<Sample> {
    let mut from =
        Qemu::start(dir, "from", &(drive("source") + " -qmp unix:writer,server=on,wait=off"))?;
    let mut to = Qemu::start(dir, "to", &drive("destination"))?;
    export(&mut from, &mut to, "127.0.0.1")?;
    let write = disk_writer(dir, &mut from)?;
    let (used, began) = (from.cpu_seconds()? + to.cpu_seconds()?, Instant::now());
    from.qmp.execute(
        "blockdev-mirror",
        json!({ "device": "disk", "target": "target", "sync": "full" }),
    )?;
    under_writes((DISK_WRITES_PER_SECOND, &0.into()), write, || from.wait_for("BLOCK_JOB_READY"))?;
    // Cancelling a mirror that is ready completes the copy.
    from.qmp.execute("block-job-cancel", json!({ "device": "disk" }))?;
    let job = from.wait_for("BLOCK_JOB_COMPLETED")?;
    let (seconds, cpu) =
        (began.elapsed().as_secs_f64(), from.cpu_seconds()? + to.cpu_seconds()? - used);
    Ok(sample([("seconds", seconds), ("cpu_seconds", cpu), sent(&job["offset"])]))
}

/// A guest whose memory and disk are in the files `memory` and `source`.
#[derive(Clone, Copy)]
pub(super) struct Guest {
    pub(super) memory_mib: u64,
    /// The part of the memory that it writes.
    pub(super) written_mib: u64,
    /// Writes of 256 KiB and of 4 KiB each second.
    pub(super) memory_writes: u32,
    pub(super) disk_writes: u32,
    pub(super) is_compressed: bool,
}

/// Mirrors the disk and then migrates the memory between two namespaces, as libvirt does.
pub(super) fn migrate_with_disk(dir: &Path, guest: Guest) -> Result<Sample> {
    let memory = format!("-m {}", guest.memory_mib);
    let writers =
        "-qtest unix:qtest,server=on,wait=off -qtest-log none -qmp unix:writer,server=on,wait=off";
    let mut from = Qemu::start_in(
        &SOURCE.enter(),
        dir,
        "from",
        &format!("{memory} {} {writers}", drive("source")),
    )?;
    let options = format!("{memory} {} -incoming defer", drive("destination"));
    let mut to = Qemu::start_in(&DESTINATION.enter(), dir, "to", &options)?;
    from.fill_memory(guest.memory_mib, fs::read(dir.join("memory")))?;
    let compression = if guest.is_compressed { "zstd" } else { "none" };
    configure(&mut from, &["auto-converge", "pause-before-switchover"], compression)?;
    configure(&mut to, &[], compression)?;
    export(&mut from, &mut to, DESTINATION.address)?;
    let uri = json!({ "uri": format!("tcp:{}:7402", DESTINATION.address) });
    to.qmp.execute("migrate-incoming", uri.clone())?;
    let (write_disk, write_memory) =
        (disk_writer(dir, &mut from)?, memory_writer(dir, guest.written_mib << 20)?);
    let (used, began) = (from.cpu_seconds()? + to.cpu_seconds()?, Instant::now());
    let (sent_before, throttle, mut throttled) = (SOURCE.sent_mib()?, AtomicU32::new(0), None);
    let copy = || {
        from.qmp.execute(
            "blockdev-mirror",
            json!({ "device": "disk", "target": "target", "sync": "full" }),
        )?;
        from.wait_for("BLOCK_JOB_READY")?;
        from.qmp.execute("migrate", uri)?;
        wait_for("QEMU's switchover", TIMEOUT, || {
            let state = from.qmp.execute("query-migrate", Value::Null)?;
            if let Some(percent @ 1..) = state["cpu-throttle-percentage"].as_u64() {
                throttle.store(percent.min(99) as u32, Relaxed);
                throttled.get_or_insert_with(Instant::now);
            }
            match state["status"].as_str() {
                Some("failed") => Err(Error::other(format!("QEMU: {state}"))),
                status => Ok((status == Some("pre-switchover")).then_some(state)),
            }
        })
    };
    under_writes((guest.disk_writes, &throttle), write_disk, || {
        under_writes((guest.memory_writes, &throttle), write_memory, copy)
    })?;
    let throttled = throttled.map_or(0.0, |since| since.elapsed().as_secs_f64());
    from.qmp.execute("block-job-cancel", json!({ "device": "disk" }))?;
    from.wait_for("BLOCK_JOB_COMPLETED")?;
    from.qmp.execute("migrate-continue", json!({ "state": "pre-switchover" }))?;
    to.wait_for("RESUME")?;
    Ok(sample([
        ("seconds", began.elapsed().as_secs_f64()),
        ("cpu_seconds", from.cpu_seconds()? + to.cpu_seconds()? - used),
        ("sent_mib", SOURCE.sent_mib()? - sent_before),
        ("throttled_seconds", throttled),
    ]))
}

fn sent(bytes: &Value) -> (&'static str, f64) {
    ("sent_mib", bytes.as_f64().unwrap_or(f64::NAN) / f64::from(1 << 20))
}
