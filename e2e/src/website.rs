//! The demo's workload: a website with a counter in memory and a journal on disk.

use std::fs;
use std::net::Ipv4Addr;
use std::path::PathBuf;

use crate::client::fetch_slow;
use crate::{Error, Result, paths};

const PROGRAM: &str = include_str!("website.py");
/// Timeout for a check, which reads the whole journal from disk.
const CHECK_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(30);

/// Writes the user data that installs the website, and returns its path.
pub fn user_data(lab: &str) -> Result<PathBuf> {
    let path = paths::run_dir(lab).join("website.sh");
    let program = "/usr/local/lib/website.py";
    let script = format!(
        "#!/bin/sh\nset -e\ncat > {program} <<'END'\n{PROGRAM}END\n\
         setsid --fork python3 {program} </dev/null >/var/log/website.log 2>&1\n"
    );
    fs::write(&path, script).map_err(Error::io("cannot write", &path))?;
    Ok(path)
}

/// Makes the website verify its memory and journal. The calling thread must be in the lab's
/// namespace.
pub fn check(name: &str, address: Ipv4Addr) -> Result<()> {
    let body = fetch_slow(address, "/check", crate::speed::scaled(CHECK_TIMEOUT))?;
    if body.ends_with("\nwrong_words 0\n") {
        return Ok(());
    }
    Err(Error::other(format!("{name}: memory or disk are not as they were written: {body:?}")))
}
