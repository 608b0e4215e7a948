//! Recognises a failed boot by the end of the serial log.
//!
//! The guest controls the text, so only the kind of problem leaves the node. The log continues across
//! reboots, and therefore the last line that indicates either a problem or progress decides.

use drover_proto::agent::v1::BootProblem;

use super::last_run::LastRun;
use crate::state::records::DomainFiles;

/// Enough for a kernel's stack trace and register dump after a panic.
const TAIL_BYTES: usize = 16 << 10;

/// The messages and prompts of Linux, SeaBIOS, OVMF, systemd, initramfs-tools, dracut and GRUB.
const PROBLEMS: &[(&str, BootProblem)] = &[
    ("Kernel panic - not syncing", BootProblem::KernelPanic),
    ("No bootable device", BootProblem::NoBootableDevice),
    ("No bootable option or device was found", BootProblem::NoBootableDevice),
    ("UEFI Interactive Shell", BootProblem::NoBootableDevice),
    ("You are in emergency mode", BootProblem::EmergencyMode),
    ("(initramfs)", BootProblem::InitramfsPrompt),
    ("Entering emergency mode. Exit the shell", BootProblem::InitramfsPrompt),
    ("dracut:/#", BootProblem::InitramfsPrompt),
    ("grub rescue>", BootProblem::GrubPrompt),
    ("grub>", BootProblem::GrubPrompt),
];
/// Texts that show that a boot has begun or has succeeded.
const PROGRESS: &[&str] = &[
    "SeaBIOS (version",
    "BdsDxe: starting",
    "Booting ",
    "Loading Linux",
    "Linux version ",
    "Welcome to ",
    "login:",
];

/// The problem of the domain's current or last run, if that began under this tenant. Blocks.
pub(crate) fn find(files: &DomainFiles, tenant: &str) -> BootProblem {
    let log = LastRun::open(files, tenant.as_bytes()).and_then(|run| run.log());
    classify(&log.unwrap_or_default())
}

fn classify(log: &[u8]) -> BootProblem {
    let tail = String::from_utf8_lossy(&log[log.len().saturating_sub(TAIL_BYTES)..]);
    let verdict = |line: &str| {
        // SeaBIOS inserts cursor movements on timer ticks, even inside words.
        let line = anstream::adapter::strip_str(line).to_string();
        let problem = PROBLEMS.iter().find(|(text, _)| line.contains(text));
        // A user at a shell prompt may have displayed an old log.
        let is_user = line.contains('@') && (line.ends_with("# ") || line.ends_with("$ "));
        let is_fine = is_user || PROGRESS.iter().any(|text| line.contains(text));
        problem.map(|(_, problem)| *problem).or_else(|| is_fine.then_some(BootProblem::Unspecified))
    };
    tail.rsplit(['\r', '\n']).find_map(verdict).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use BootProblem::*;

    use super::*;

    #[test]
    fn the_last_sign_of_a_problem_or_of_progress_decides() {
        let panic = "[ 1.2] Kernel panic - not syncing: VFS: Unable to mount root fs\r\n\
                     [ 1.2] Call Trace:\r\n[ 1.2]  dump_stack_lvl+0x44/0x5c\r\n";
        let emergency = "You are in emergency mode. After logging in, type \"journalctl -xb\"\r\n\
                         Give root password for maintenance\r\n(or press Control-D to continue): ";
        for (log, expected) in [
            (String::new(), Unspecified),
            ("Debian GNU/Linux 13 web ttyS0\r\n\r\nweb login: ".into(), Unspecified),
            (panic.into(), KernelPanic),
            (format!("web login: {panic}"), KernelPanic),
            (format!("{panic}[ 0.0] Linux version 6.12.0\r\n"), Unspecified),
            (format!("root@web:~# journalctl -b -1\r\n{panic}root@web:~# "), Unspecified),
            (format!("{panic}{}", "x\n".repeat(TAIL_BYTES)), Unspecified),
            ("Booting from Hard Disk...\r\nNo bootable device.\r\n".into(), NoBootableDevice),
            ("BdsDxe: No bootable option or device was found.\r\n".into(), NoBootableDevice),
            (format!("Welcome to Debian!\r\n{emergency}"), EmergencyMode),
            (format!("{emergency}\r\nweb login: "), Unspecified),
            ("(initramfs) \x1b[6n[ 9.1] random: crng init done\r\n".into(), InitramfsPrompt),
            ("dracut:/# ".into(), InitramfsPrompt),
            ("error: unknown filesystem.\n\rgrub rescue> ".into(), GrubPrompt),
            ("grub res\x1b[06;08H\x1b[06;09Hcue> ".into(), GrubPrompt),
            (format!("\x1b]0;an unfinished title\r\n{panic}"), KernelPanic),
        ] {
            assert_eq!(classify(log.as_bytes()), expected, "{log:.200?}");
        }
        assert_eq!(classify(b"\xff\xfe(initramfs) \xc3"), InitramfsPrompt);
    }
}
