//! The guest's HTTP server: `/` (counters), `/check`, `/poweroff`, `/reboot`, `/panic`, and
//! `/fio?--name=a&--rw=read…`, which runs fio with these arguments and returns its output.
//! `/sh?SCRIPT` does the same for a shell script in which each space is written as `%20`.
//! `/probe?ADDRESS` starts a [`Probe`] of another guest, and `/probe` ends it and returns its report.
//! `/udp?FROM&TO:PORT&HEX&COUNT` sends a datagram from one of the guest's addresses, ten times a second.
//! `/busy?PERCENT` adds that much CPU load for good.
//! `/check-disk` verifies all blocks that the disk workload has written.
//! `/clock-updates` counts KVM's updates of kvmclock during 100 VM exits.
//! Two paths break the guest, to test the tests: `/stall?SECONDS` stops this server for that long,
//! and `/corrupt` flips a bit of the memory that `/check` verifies.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use drover_guest::probe::Probe;
use rustix::time::ClockId;

use crate::load::{Fill, Shared};
use crate::sys::{self, End};
use crate::{BUSYBOX, kvmclock};

/// The number of worker threads. Each serves one connection at a time.
const WORKERS: usize = 4;
const REQUEST_BYTES_MAX: usize = 2048;
/// Present only if the initramfs includes fio.
const FIO: &str = "/usr/bin/fio";
const TIMEOUT: Duration = Duration::from_secs(10);
const DISK_CHECK_TIMEOUT: Duration = Duration::from_secs(300);

/// Held while the server is stopped.
static STALL: Mutex<()> = Mutex::new(());

/// Serves on port 80. Threads are spawned up front, because a new thread would fault on each stack
/// page while dirty logging is active.
pub(crate) fn serve(shared: &'static Shared, fill: &Arc<Fill>) -> Result<(), String> {
    let listener =
        TcpListener::bind(("0.0.0.0", 80)).map_err(|e| format!("cannot listen on port 80: {e}"))?;
    let listener = Arc::new(listener);
    for _ in 0..WORKERS {
        let (listener, fill) = (Arc::clone(&listener), Arc::clone(fill));
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                // Ignore client disconnects.
                let _ = answer(stream, shared, &fill);
            }
        });
    }
    Ok(())
}

fn answer(mut stream: TcpStream, shared: &Shared, fill: &Fill) -> std::io::Result<()> {
    // A response always fits in the socket buffer, so only reads need a timeout.
    stream.set_read_timeout(Some(TIMEOUT))?;
    let Some(path) = read_path(&mut stream)? else {
        return respond(&mut stream, "400 Bad Request", "expected GET /path\n");
    };
    drop(STALL.lock());
    let word = path.trim_start_matches('/');
    let output = match word.split_once('?') {
        Some(("fio", arguments)) => Some(sys::run_program(FIO, arguments.split('&'))),
        Some(("sh", script)) => {
            Some(sys::run_program(BUSYBOX, ["sh", "-c", &script.replace("%20", " ")].into_iter()))
        }
        Some(("probe", address)) => Some(probe(Some(address))),
        Some(("udp", arguments)) => Some(send_udp(arguments).map_err(|e| format!("{word}: {e}"))),
        Some(("stall", seconds)) => Some(stall(seconds)),
        Some(("busy", percent)) => Some(keep_busy(percent)),
        None if word == "probe" => Some(probe(None)),
        None if word == "check-disk" => Some(check_disk(shared)),
        None if word == "clock-updates" => Some(kvmclock::count_updates()),
        None if word == "corrupt" => {
            fill.corrupt();
            Some(Ok(String::new()))
        }
        _ => None,
    };
    if let Some(output) = output {
        return match output {
            Ok(output) => respond(&mut stream, "200 OK", &output),
            Err(error) => respond(&mut stream, "500 Internal Server Error", &error),
        };
    }
    match (word, End::from_word(word)) {
        ("", _) => respond(&mut stream, "200 OK", &page(shared)),
        ("check", _) => {
            let body = format!("filled_mib {}\nwrong_words {}\n", fill.mib(), fill.wrong_words());
            respond(&mut stream, "200 OK", &body)
        }
        (_, Some(end)) => {
            respond(&mut stream, "202 Accepted", &format!("{word}\n"))?;
            // Wait until the client closes the connection or the read times out, then shut down.
            let _ = stream.shutdown(Shutdown::Write);
            while stream.read(&mut [0; 64]).is_ok_and(|length| length > 0) {}
            end.run();
            Ok(())
        }
        _ => respond(&mut stream, "404 Not Found", "e2e/guest/src/http.rs lists the paths\n"),
    }
}

/// Starts a thread that computes for this share of every tenth of a second.
fn keep_busy(percent: &str) -> Result<String, String> {
    let share = percent.parse::<u64>().ok().filter(|share| *share <= 100);
    let share = share.ok_or_else(|| format!("{percent}: expected a percentage"))?;
    std::thread::spawn(move || {
        loop {
            let began = Instant::now();
            while began.elapsed() < Duration::from_millis(share) {
                (0..10_000).for_each(|n| _ = std::hint::black_box(n));
            }
            std::thread::sleep(Duration::from_millis(100 - share));
        }
    });
    Ok(String::new())
}

/// Returns when the server continues.
fn stall(seconds: &str) -> Result<String, String> {
    let seconds = seconds.parse().map_err(|_| format!("{seconds}: expected whole seconds"))?;
    let _stopped = STALL.lock();
    std::thread::sleep(Duration::from_secs(seconds));
    Ok(String::new())
}

/// The workload's own process verifies the blocks, so an answer also shows that it still runs.
fn check_disk(shared: &Shared) -> Result<String, String> {
    let deadline = Instant::now() + DISK_CHECK_TIMEOUT;
    shared.is_disk_check_due.store(true, Release);
    while shared.is_disk_check_due.load(Acquire) {
        if Instant::now() > deadline {
            return Err("the disk workload does not run".into());
        }
        std::thread::sleep(Duration::from_millis(200));
    }
    let (checked, wrong) = (shared.disk_checked.load(Relaxed), shared.disk_wrong.load(Relaxed));
    Ok(format!("checked_blocks {checked}\nwrong_blocks {wrong}\n"))
}

/// Starts probing an address. Without one, ends the probe and returns its report.
fn probe(address: Option<&str>) -> Result<String, String> {
    static RUNNING: Mutex<Option<Probe>> = Mutex::new(None);
    let mut running = RUNNING.lock().unwrap_or_else(PoisonError::into_inner);
    let Some(address) = address else {
        let report = running.take().ok_or("no probe is running")?.finish();
        return report.map(|report| report.encode()).map_err(|e| e.to_string());
    };
    let parsed = address.parse().map_err(|_| format!("{address}: expected an IPv4 address"))?;
    *running = Some(Probe::start(parsed).map_err(|e| format!("cannot probe {address}: {e}"))?);
    Ok(String::new())
}

/// Returns when the first datagram has been sent.
fn send_udp(arguments: &str) -> Result<String, Box<dyn std::error::Error>> {
    let [from, to, hex, count] = arguments.split('&').collect::<Vec<_>>()[..] else {
        return Err("expected FROM&TO:PORT&HEX&COUNT".into());
    };
    let byte = |at| u8::from_str_radix(hex.get(at..at + 2).unwrap_or_default(), 16);
    let payload = (0..hex.len()).step_by(2).map(byte).collect::<Result<Vec<_>, _>>()?;
    let (to, count): (SocketAddr, u32) = (to.parse()?, count.parse()?);
    let socket = UdpSocket::bind((from, 0))?;
    socket.send_to(&payload, to)?;
    std::thread::spawn(move || {
        for _ in 1..count {
            std::thread::sleep(Duration::from_millis(100));
            let _ = socket.send_to(&payload, to);
        }
    });
    Ok(String::new())
}

fn page(shared: &Shared) -> String {
    let memory = format!(
        "counter {}\nuptime {}\nboot_id {}\ndirty_passes {}\ncorrupt {}\nclock_back {}\nrealtime_ns {}\n",
        shared.count(1),
        sys::uptime_seconds(),
        sys::boot_id(),
        shared.passes.load(Relaxed),
        shared.corrupt.load(Relaxed),
        shared.clock_back.load(Relaxed),
        sys::clock_ns(ClockId::Realtime),
    );
    let (writes, wrong) = (shared.disk_writes.load(Relaxed), shared.disk_wrong.load(Relaxed));
    format!(
        "{memory}disk_writes {writes}\ndisk_wrong {wrong}\ndisk_failed {}\ndisk_flushed {}\n\
         disk_kept {}\n",
        shared.disk_failed.load(Relaxed),
        shared.disk_flushed.load(Relaxed),
        shared.disk_kept.load(Relaxed),
    )
}

fn read_path(stream: &mut TcpStream) -> std::io::Result<Option<String>> {
    let mut request = Vec::new();
    let mut chunk = [0; 512];
    while !request.windows(4).any(|w| w == b"\r\n\r\n") && request.len() < REQUEST_BYTES_MAX {
        match stream.read(&mut chunk)? {
            0 => break,
            n => request.extend_from_slice(&chunk[..n]),
        }
    }
    let text = String::from_utf8_lossy(&request);
    Ok(text.strip_prefix("GET ").and_then(|rest| rest.split_whitespace().next()).map(str::to_owned))
}

fn respond(stream: &mut TcpStream, status: &str, body: &str) -> std::io::Result<()> {
    let head = format!(
        "HTTP/1.1 {status}\r\nContent-Type: text/plain\r\nContent-Length: {}\r\nConnection: close\r\n\r\n",
        body.len()
    );
    stream.write_all(format!("{head}{body}").as_bytes())
}
