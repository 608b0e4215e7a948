//! The guest's HTTP server: `/` (counters), `/check`, `/poweroff`, `/reboot`, `/panic`, and
//! `/fio?--name=a&--rw=read…`, which runs fio with these arguments and returns its output.
//! `/sh?SCRIPT` does the same for a shell script in which each space is written as `%20`.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use crate::load::{Fill, Shared};
use crate::sys::{self, End};

/// The number of worker threads. Each serves one connection at a time.
const WORKERS: usize = 4;
const REQUEST_BYTES_MAX: usize = 2048;
/// Present only if the initramfs includes fio.
const FIO: &str = "/usr/bin/fio";
/// From the same archive as fio.
const BUSYBOX: &str = "/usr/bin/busybox";
const TIMEOUT: Duration = Duration::from_secs(10);

/// Serves on port 80. Threads are spawned up front, because a new thread would fault on each stack
/// page while dirty logging is active.
pub(crate) fn serve(shared: &Arc<Shared>, fill: &Arc<Fill>) -> Result<(), String> {
    let listener =
        TcpListener::bind(("0.0.0.0", 80)).map_err(|e| format!("cannot listen on port 80: {e}"))?;
    let listener = Arc::new(listener);
    for _ in 0..WORKERS {
        let (listener, shared, fill) =
            (Arc::clone(&listener), Arc::clone(shared), Arc::clone(fill));
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                // Ignore client disconnects.
                let _ = answer(stream, &shared, &fill);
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
    let word = path.trim_start_matches('/');
    let output = match word.split_once('?') {
        Some(("fio", arguments)) => Some(sys::run_program(FIO, arguments.split('&'))),
        Some(("sh", script)) => {
            Some(sys::run_program(BUSYBOX, ["sh", "-c", &script.replace("%20", " ")].into_iter()))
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
        _ => respond(
            &mut stream,
            "404 Not Found",
            "there are /, /check, /fio, /sh, /poweroff, /reboot and /panic\n",
        ),
    }
}

fn page(shared: &Shared) -> String {
    let memory = format!(
        "counter {}\nuptime {}\nboot_id {}\ndirty_passes {}\ncorrupt {}\nclock_back {}\nrealtime_ns {}\n",
        shared.count(1),
        sys::uptime_seconds(),
        sys::boot_id(),
        shared.passes().load(Relaxed),
        shared.corrupt().load(Relaxed),
        shared.clock_back().load(Relaxed),
        sys::clock_ns(libc::CLOCK_REALTIME),
    );
    let (writes, wrong) = (shared.disk_writes().load(Relaxed), shared.disk_wrong().load(Relaxed));
    format!(
        "{memory}disk_writes {writes}\ndisk_wrong {wrong}\ndisk_failed {}\ndisk_flushed {}\n\
         disk_kept {}\n",
        shared.disk_failed().load(Relaxed),
        shared.disk_flushed().load(Relaxed),
        shared.disk_kept().load(Relaxed),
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
