//! Reports tests that cannot run on this machine.
//!
//! A test that needs root, a tool or a kernel feature is marked `#[ignore = "needs …"]`, and
//! `make test-ci` runs it. It cannot install a kernel feature, and Rust's test harness counts an
//! early return as a pass. Such a test therefore records its skip in the file `$DROVER_SKIP_LOG`.
//! `scripts/test` counts it as skipped, and fails for a skip that it does not expect.

pub mod damage;
pub mod released;

use std::fs::File;
use std::io::Write;

/// A property of the machine that some tests need. `scripts/test` knows these names.
#[derive(Clone, Copy, Debug)]
pub enum Requirement {
    /// The kernel has loop devices.
    LoopDevices,
    /// The kernel allows io_uring.
    IoUring,
    /// The kernel has Landlock.
    Landlock,
    /// The module `br_netfilter` is loaded.
    BridgeNetfilter,
    /// The temporary directory cannot clone files.
    NoReflinks,
    /// This Debian release has the package `packer`.
    Packer,
}

/// Reports that the current test, or a part of it, does not run.
///
/// # Panics
/// There is no log to report it in.
pub fn skip(missing: Requirement) {
    let Some(log) = std::env::var_os("DROVER_SKIP_LOG") else {
        panic!("this test needs {missing:?}: to skip it, set DROVER_SKIP_LOG=FILE");
    };
    // cargo-nextest runs each test in a process, and `cargo test` in a thread with the test's name.
    let test = std::env::var("NEXTEST_TEST_NAME")
        .unwrap_or_else(|_| std::thread::current().name().unwrap_or("unnamed").to_owned());
    let line = format!("{missing:?} {test}\n");
    let file = File::options().append(true).create(true).open(log);
    file.and_then(|mut file| file.write_all(line.as_bytes())).expect("a writable DROVER_SKIP_LOG");
}
