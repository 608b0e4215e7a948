//! Collects a daemon's recent log, settings and hardware description for `vpsctl support-bundle`.

use std::collections::{BTreeMap, VecDeque};
use std::fs;
use std::io::{self, Write};
use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard, PoisonError};

use tracing::Level;
use tracing_subscriber::{Layer, filter::Targets, registry::LookupSpan};

/// Several thousand lines.
const LOG_BYTES_MAX: usize = 512 << 10;
const HARDWARE_FILES: [&str; 7] = [
    "/proc/version",
    "/proc/meminfo",
    "/etc/os-release",
    "/sys/class/dmi/id/sys_vendor",
    "/sys/class/dmi/id/product_name",
    "/sys/class/dmi/id/bios_version",
    "/sys/devices/system/clocksource/clocksource0/current_clocksource",
];
/// Parts of the names of kernel parameters that affect guests. Others can hold credentials, as
/// `netroot` and `systemd.set_credential` do.
const KERNEL_PARAMETERS: [&str; 12] = [
    "kvm",
    "huge",
    "iommu",
    "tsc",
    "clock",
    "cpu",
    "nohz",
    "numa",
    "idle",
    "mitigations",
    "spec",
    "split_lock",
];

static RECENT_LOG: Mutex<VecDeque<u8>> = Mutex::new(VecDeque::new());

fn recent_log() -> MutexGuard<'static, VecDeque<u8>> {
    RECENT_LOG.lock().unwrap_or_else(PoisonError::into_inner)
}

struct RecentLog;

impl Write for RecentLog {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut log = recent_log();
        log.extend(line);
        let excess = log.len().saturating_sub(LOG_BYTES_MAX);
        log.drain(..excess);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Keeps Drover's own lines whatever `DROVER_LOG` says. Debug output can have requests and tokens.
pub(crate) fn layer<S: tracing::Subscriber + for<'a> LookupSpan<'a>>() -> impl Layer<S> {
    let lines = tracing_subscriber::fmt::layer().with_writer(|| RecentLog).with_ansi(false);
    // Another formatter than the terminal's, with which it would share spans' coloured fields.
    let lines = lines.fmt_fields(tracing_subscriber::fmt::format::PrettyFields::new());
    lines.with_filter(Targets::new().with_target("drover", Level::INFO))
}

/// The contents of the files, by name. Blocks briefly.
#[must_use]
pub fn files() -> BTreeMap<String, String> {
    let log = String::from_utf8_lossy(recent_log().make_contiguous()).into_owned();
    let variables = std::env::vars_os()
        .map(|(name, value)| (name.to_string_lossy().into(), value.to_string_lossy().into()));
    let files = [
        ("version.txt", format!("{}\n", crate::VERSION)),
        ("log.txt", log),
        ("settings.txt", settings(variables)),
        ("hardware.txt", hardware()),
    ];
    files.into_iter().map(|(name, text)| (name.to_owned(), text)).collect()
}

fn settings(variables: impl Iterator<Item = (String, String)>) -> String {
    let own: BTreeMap<_, _> = variables.filter(|(name, _)| name.starts_with("DROVER_")).collect();
    let line = |(name, value): (String, String)| {
        let is_secret =
            ["TOKEN", "SECRET", "PASSWORD", "KEY"].iter().any(|word| name.contains(word));
        // A URL may have a password.
        let is_hidden = is_secret && !name.ends_with("_FILE") || value.contains('@');
        format!("{name}={}\n", if is_hidden { "(hidden)" } else { &value })
    };
    own.into_iter().map(line).collect()
}

/// Leaves out serial numbers.
fn hardware() -> String {
    let cpus = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let first = cpus.split("\n\n").next().unwrap_or_default();
    let count = cpus.lines().filter(|line| line.starts_with("processor")).count();
    let mut text = format!("== the first of {count} CPUs\n{first}\n");
    let command_line = fs::read_to_string("/proc/cmdline").unwrap_or_default();
    text += &format!("== /proc/cmdline\n{}\n", kernel_parameters(&command_line));
    let kvm = ["kvm", "kvm_intel", "kvm_amd"].map(|name| format!("/sys/module/{name}/parameters"));
    let kvm = kvm.iter().flat_map(fs::read_dir).flatten().flatten().map(|file| file.path());
    let disks = device_files("/sys/block", &["device/model", "size", "queue/logical_block_size"]);
    let cards = device_files("/sys/class/net", &["device/vendor", "device/device", "speed", "mtu"]);
    for path in HARDWARE_FILES.iter().map(Into::into).chain(kvm).chain(disks).chain(cards) {
        if let Ok(content) = fs::read_to_string(&path) {
            text += &format!("== {}\n{}\n", path.display(), content.trim_end());
        }
    }
    text
}

/// These files of each physical device in a class. Taps and volumes have no `device`.
fn device_files(class: &str, names: &[&str]) -> Vec<PathBuf> {
    let devices = fs::read_dir(class).into_iter().flatten().flatten().map(|entry| entry.path());
    let physical = devices.filter(|path| path.join("device").exists());
    physical.flat_map(|path| names.iter().map(move |name| path.join(name))).collect()
}

fn kernel_parameters(command_line: &str) -> String {
    // A quoted value may contain spaces.
    let mut is_quoted = false;
    let words = command_line.trim().split(|character| {
        is_quoted ^= character == '"';
        character == ' ' && !is_quoted
    });
    let words = words.map(|word| match word.split_once('=') {
        Some((name, _)) if !KERNEL_PARAMETERS.iter().any(|part| name.contains(part)) => {
            format!("{name}=(hidden)")
        }
        _ => word.to_owned(),
    });
    words.collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use tracing_subscriber::layer::SubscriberExt;

    use super::*;

    #[test]
    fn settings_hide_secrets_and_omit_foreign_variables() {
        let variables = [
            ("DROVER_JOIN_TOKEN", "s3cret"),
            ("DROVER_JOIN_TOKEN_FILE", "/etc/token"),
            ("DROVER_OTLP_ENDPOINT", "https://user:s3cret@example.com"),
            ("AWS_REGION", "here"),
        ];
        assert_eq!(
            settings(variables.into_iter().map(|(name, value)| (name.into(), value.into()))),
            "DROVER_JOIN_TOKEN=(hidden)\nDROVER_JOIN_TOKEN_FILE=/etc/token\nDROVER_OTLP_ENDPOINT=(hidden)\n"
        );
    }

    #[test]
    fn only_known_kernel_parameters_keep_their_values() {
        assert_eq!(
            kernel_parameters("ro netroot=iscsi:me:s3cret@disk pass=\"a s3cret\" kvm_amd.avic=1\n"),
            "ro netroot=(hidden) pass=(hidden) kvm_amd.avic=1"
        );
    }

    #[test]
    fn the_log_is_bounded_and_has_no_debug_or_foreign_lines() {
        tracing::subscriber::with_default(tracing_subscriber::registry().with(layer()), || {
            tracing::info!("oldest {}", "x".repeat(LOG_BYTES_MAX));
            tracing::info!("newest");
            tracing::debug!("s3cret");
            tracing::error!(target: "h2", "s3cret");
        });
        let log = &files()["log.txt"];
        assert_eq!(log.len(), LOG_BYTES_MAX);
        assert_eq!(
            ["oldest", "newest", "s3cret"].map(|word| log.contains(word)),
            [false, true, false]
        );
    }
}
