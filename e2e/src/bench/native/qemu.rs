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
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use drover_vmm_api::sockets::connections;
use serde_json::{Value, json};

use super::migration::{DISK_MIB, DISK_WRITES_PER_SECOND, MEMORY_MIB, MEMORY_WRITES_PER_SECOND};
use super::{Sample, random_bytes, sample};
use crate::bench::child::ChildProcess;
use crate::bench::migration::DOWNTIME;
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
        fs::write(dir.join("bios"), vec![HLT; 64 << 10])
            .map_err(Error::io("cannot write in", dir))?;
        let options = format!(
            "-machine pc -accel tcg -bios bios -nodefaults -display none -qmp unix:{name}.qmp,server=on,wait=off {options}"
        );
        let mut command = Command::new("qemu-system-x86_64");
        command.args(options.split_whitespace()).current_dir(dir).stdout(Stdio::null());
        let mut process = ChildProcess::start(command, &dir.join(format!("{name}.log")))?;
        let qmp = Qmp::connect(&dir.join(format!("{name}.qmp")), || process.still_runs())?;
        Ok(Self { process, qmp })
    }

    fn cpu_seconds(&self) -> Result<f64> {
        let stat = procfs::process::Process::new(self.process.pid().cast_signed())
            .and_then(|it| it.stat());
        let stat = stat.map_err(|error| Error::other(error.to_string()))?;
        Ok((stat.utime + stat.stime) as f64 / procfs::ticks_per_second() as f64)
    }

    fn fill_memory(&mut self) -> Result<()> {
        let answer = monitor(&mut self.qmp, "gpa2hva 0")?;
        let start =
            answer.trim().rsplit_once("0x").and_then(|it| u64::from_str_radix(it.1, 16).ok());
        let start = start.ok_or_else(|| Error::other(format!("gpa2hva: {answer}")))?;
        let path = format!("/proc/{}/mem", self.process.pid());
        let fill = || {
            let (memory, block) =
                (OpenOptions::new().write(true).open(&path)?, random_bytes(1 << 20)?);
            (0..MEMORY_MIB).try_for_each(|mib| memory.write_all_at(&block, start + (mib << 20)))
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

/// Runs `work` while another thread calls `write` with pseudo-random numbers at a steady rate.
fn under_writes(
    per_second: u32,
    mut write: impl FnMut(u64) -> Result<()> + Send,
    work: impl FnOnce() -> Result<Value>,
) -> Result<Value> {
    let (is_done, began) = (AtomicBool::new(false), Instant::now());
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            (0..).take_while(|_| !is_done.load(Relaxed)).try_for_each(|count| {
                std::thread::sleep(
                    (Duration::from_secs(count) / per_second).saturating_sub(began.elapsed()),
                );
                write(BuildHasherDefault::<DefaultHasher>::default().hash_one(count))
            })
        });
        let result = work();
        is_done.store(true, Relaxed);
        writer.join().map_err(|_| Error::other("the writer has panicked"))?.and(result)
    })
}

/// `prepare` runs just before the measurement.
pub(super) fn migrate(dir: &Path, prepare: impl Fn() -> Result<Sample>) -> Result<Sample> {
    let options = format!("-m {MEMORY_MIB} -qtest unix:qtest,server=on,wait=off -qtest-log none");
    let mut from = Qemu::start(dir, "from", &options)?;
    let mut to = Qemu::start(dir, "to", &format!("-m {MEMORY_MIB} -incoming defer"))?;
    from.fill_memory()?;
    prepare()?;
    for side in [&mut from, &mut to] {
        let capabilities =
            ["events", "multifd"].map(|name| json!({ "capability": name, "state": true }));
        side.qmp.execute("migrate-set-capabilities", json!({ "capabilities": capabilities }))?;
        let parameters = json!({
            "multifd-channels": connections(), "max-bandwidth": 1_u64 << 40,
            "downtime-limit": DOWNTIME.as_millis() as u64,
        });
        side.qmp.execute("migrate-set-parameters", parameters)?;
    }
    let uri = json!({ "uri": format!("tcp:127.0.0.1:{}", free_port()?) });
    to.qmp.execute("migrate-incoming", uri.clone())?;
    let path = dir.join("qtest");
    let mut qtest = UnixStream::connect(&path).map_err(Error::io("cannot connect to", &path))?;
    qtest.set_read_timeout(Some(TIMEOUT)).map_err(Error::io("cannot use", &path))?;
    let write = |random: u64| {
        let at = random % (3 << 30) / CHUNK_BYTES * CHUNK_BYTES;
        let sent = qtest.write_all(format!("memset {at} {CHUNK_BYTES} 1\n").as_bytes());
        sent.and_then(|()| qtest.read_exact(&mut [0; b"OK\n".len()]))
            .map_err(Error::io("cannot use", &path))
    };
    let (used, began) = (from.cpu_seconds()? + to.cpu_seconds()?, Instant::now());
    from.qmp.execute("migrate", uri)?;
    under_writes(MEMORY_WRITES_PER_SECOND, write, || from.wait_for("STOP"))?;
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
    let drive = |file| {
        format!(
            "-drive if=none,id=disk,node-name=node,format=raw,cache=none,aio=io_uring,discard=unmap,file={file}"
        )
    };
    let mut from =
        Qemu::start(dir, "from", &(drive("source") + " -qmp unix:writer,server=on,wait=off"))?;
    let mut to = Qemu::start(dir, "to", &drive("destination"))?;
    let (host, port) = ("127.0.0.1", free_port()?.to_string());
    to.qmp.execute(
        "nbd-server-start",
        json!({ "addr": { "type": "inet", "data": { "host": host, "port": port } } }),
    )?;
    to.qmp.execute(
        "block-export-add",
        json!({ "type": "nbd", "id": "export", "node-name": "node", "writable": true }),
    )?;
    let target = json!({
        "driver": "nbd", "node-name": "target", "export": "node", "discard": "unmap",
        "server": { "type": "inet", "host": host, "port": port },
    });
    from.qmp.execute("blockdev-add", target)?;
    let mut writer = Qmp::connect(&dir.join("writer"), || from.process.still_runs())?;
    let write = |random: u64| {
        let at = random % (DISK_MIB << 20) / 4096 * 4096;
        monitor(&mut writer, &format!("qemu-io disk \"write -q {at} 4k\"")).map(drop)
    };
    let (used, began) = (from.cpu_seconds()? + to.cpu_seconds()?, Instant::now());
    from.qmp.execute(
        "blockdev-mirror",
        json!({ "device": "disk", "target": "target", "sync": "full" }),
    )?;
    under_writes(DISK_WRITES_PER_SECOND, write, || from.wait_for("BLOCK_JOB_READY"))?;
    // Cancelling a mirror that is ready completes the copy.
    from.qmp.execute("block-job-cancel", json!({ "device": "disk" }))?;
    let job = from.wait_for("BLOCK_JOB_COMPLETED")?;
    let (seconds, cpu) =
        (began.elapsed().as_secs_f64(), from.cpu_seconds()? + to.cpu_seconds()? - used);
    Ok(sample([("seconds", seconds), ("cpu_seconds", cpu), sent(&job["offset"])]))
}

fn sent(bytes: &Value) -> (&'static str, f64) {
    ("sent_mib", bytes.as_f64().unwrap_or(f64::NAN) / f64::from(1 << 20))
}
