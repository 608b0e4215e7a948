//! Runs a host in Bochs 3.0, and follows its serial console.
//!
//! The host boots from a CD, and has the lab's root disk. `e2e/image/bochs` holds its init.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use super::{create_dir, ensure, write};
use crate::child::ChildProcess;
use crate::image::{RootImage, copy};
use crate::process::{run, wait_for};
use crate::{Error, Result};

/// The time for a boot with all its jobs.
const TIMEOUT: Duration = Duration::from_mins(10);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Bochs runs with the libraries of its own Debian release, whichever this machine has.
const LIBRARIES: &str = "bochs/usr/lib/x86_64-linux-gnu";
/// The last line of `e2e/image/bochs/run-jobs`, up to the names.
const END: &str = "end of the jobs; failed:";
const PANICS: [&str; 2] = ["---[ end Kernel panic", "PANIC: early"];

/// Kernel arguments that skip slow steps of the boot, in the host and in its guests.
pub(super) const QUICK_BOOT: &str = "cryptomgr.notests init_on_alloc=0 \
    initcall_blacklist=tracer_init_tracefs,trace_eval_init,ftrace_check_for_weak_functions";
/// Hides the features that fail in Bochs. Linux would enable only half of the AMX state, and fault
/// in XSETBV. With five-level paging, Bochs ends at a return from SMM. Its string instructions are
/// slow.
const HIDDEN_FEATURES: &str = "clearcpuid=amx_tile,aperfmperf,erms,fsrm no5lvl";

/// An emulated CPU.
#[derive(Clone, Copy)]
pub(super) struct Cpu {
    /// Bochs's name for it.
    pub(super) model: &'static str,
    /// The rate of its TSC, which counts instructions, whatever CPUID reports.
    pub(super) mhz: u32,
}

/// The files of a host. Paths in its configuration are relative to their folder.
pub(super) struct Bochs {
    dir: PathBuf,
    logs: PathBuf,
}

impl Bochs {
    /// Fills `dir`. The host gets a work disk with `files`, which outlasts its boots.
    pub(super) fn prepare(
        dir: &Path,
        emulator: &Path,
        root: &RootImage,
        files: &Path,
        logs: &Path,
    ) -> Result<Self> {
        create_dir(dir)?;
        create_dir(logs)?;
        let links =
            [("bochs", emulator.join("root")), ("root.img", root.disk()), ("logs", logs.into())];
        for (name, target) in links {
            let target = target.canonicalize().map_err(Error::io("cannot find", &target))?;
            symlink(target, dir.join(name)).map_err(Error::io("cannot create", dir.join(name)))?;
        }
        run(Command::new("cp").arg("-r").arg(emulator.join("cd")).arg(dir))?;
        copy(&root.kernel(), &dir.join("cd/vmlinuz"))?;
        // A whole number of cylinders, as Bochs derives a disk's geometry from its size.
        run(Command::new("mke2fs")
            .args(["-qq", "-t", "ext4", "-b", "4096", "-O", "^has_journal,^metadata_csum", "-d"])
            .args([files, &dir.join("work.img")])
            .arg("2016M"))?;
        Ok(Self { dir: dir.into(), logs: logs.into() })
    }

    /// Boots the host, and passes on the lines of its console until its jobs have ended.
    pub(super) fn run(&self, cpu: Cpu, jobs: &[String], print: impl Fn(&str)) -> Result<()> {
        let (model, jobs) = (cpu.model, jobs.join(","));
        print(&format!("booting {model} at {} MHz", cpu.mhz));
        self.make_cd(cpu, &jobs)?;
        write(&self.dir.join("bochsrc"), configuration(cpu))?;
        // A killed Bochs leaves its locks.
        for disk in ["root", "work"] {
            let _ = fs::remove_file(self.dir.join(format!("{disk}.img.lock")));
        }
        // Bochs ends with this thread. Its display listens on a port, so it gets no network.
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "KILL", "unshare", "--net"]).args(program("bochs-bin"));
        command.args(["-q", "-f", "bochsrc"]).current_dir(&self.dir);
        command.env("LTDL_LIBRARY_PATH", format!("{LIBRARIES}/bochs/plugins"));
        let log = |kind| self.logs.join(format!("{model}.{kind}"));
        command
            .stdout(fs::File::create(log("out")).map_err(Error::io("cannot write", log("out")))?);
        let result = follow(ChildProcess::start(command, &log("err"))?, &log("console"), print);
        let result = result.map_err(|error| Error::other(format!("{jobs} on {model}: {error}")));
        let extracted = self.extract_logs();
        result.and(extracted)
    }

    fn make_cd(&self, cpu: Cpu, jobs: &str) -> Result<()> {
        let menu = format!(
            "default host\nlabel host\nkernel vmlinuz\nappend initrd=initrd console=ttyS0,115200 \
             earlyprintk=ttyS0,115200 quiet tsc_early_khz={}000 tsc=reliable mitigations=off \
             {HIDDEN_FEATURES} {QUICK_BOOT} drover.jobs={jobs}\n",
            cpu.mhz
        );
        write(&self.dir.join("cd/isolinux.cfg"), menu)?;
        let [loader, arguments @ ..] = program("genisoimage");
        let mut command = Command::new(self.dir.join(loader));
        command.args(arguments).args(["-quiet", "-o", "host.iso", "-b", "isolinux.bin"]);
        command.args(["-no-emul-boot", "-boot-load-size", "4", "-boot-info-table", "cd"]);
        run(command.current_dir(&self.dir)).map(drop)
    }

    /// Copies the jobs' logs from the work disk.
    fn extract_logs(&self) -> Result<()> {
        // debugfs skips a folder that exists.
        let _ = fs::remove_dir_all(self.logs.join("jobs"));
        let mut command = Command::new("debugfs");
        run(command.args(["-c", "-R", "rdump /jobs logs", "work.img"]).current_dir(&self.dir))
            .map(drop)
    }
}

/// The command line of a program that came with Bochs.
fn program(name: &str) -> [String; 4] {
    [
        format!("{LIBRARIES}/ld-linux-x86-64.so.2"),
        "--library-path".to_owned(),
        format!("{LIBRARIES}:{LIBRARIES}/pulseaudio"),
        format!("bochs/usr/bin/{name}"),
    ]
}

/// Debian's build has no display library that shows nothing. To see why a VM entry fails, change
/// the action for errors to `report`.
fn configuration(Cpu { model, mhz }: Cpu) -> String {
    format!(
        r#"cpu: model={model}, count=1, ips={mhz}000000, quantum=16, reset_on_triple_fault=0, ignore_bad_msrs=1
cpu: exclude_features="cet"
memory: guest=2048, host=2048
clock: sync=none, time0=utc
romimage: file=bochs/usr/share/bochs/BIOS-bochs-latest, options=fastboot
vgaromimage: file=bochs/usr/share/vgabios/vgabios.bin
config_interface: textconfig
display_library: rfb, options="timeout=0"
vga: update_freq=1
sound: driver=dummy
speaker: enabled=0
pci: enabled=1, chipset=i440fx
ata0-master: type=disk, path=root.img, mode=volatile
ata1-master: type=cdrom, path=host.iso, status=inserted
ata1-slave: type=disk, path=work.img, mode=flat
boot: cdrom
com1: enabled=1, mode=file, dev=logs/{model}.console
log: logs/{model}.log
panic: action=fatal
info: action=ignore
error: action=ignore
"#
    )
}

/// Waits for the end of the jobs, and then kills Bochs.
fn follow(mut bochs: ChildProcess, console: &Path, print: impl Fn(&str)) -> Result<()> {
    let mut printed = 0;
    wait_for("the end of the jobs", TIMEOUT, || {
        std::thread::sleep(POLL_INTERVAL);
        let runs = bochs.still_runs();
        let bytes = fs::read(console).unwrap_or_default();
        let text = String::from_utf8_lossy(&bytes);
        for line in text.split_inclusive('\n').skip(printed).filter(|line| line.ends_with('\n')) {
            printed += 1;
            print(line.trim_end());
            if let Some(result) = outcome(line) {
                return result.map(Some);
            }
        }
        runs.map(|()| None)
    })
}

/// The result of a boot, if this line of the console ends it.
fn outcome(line: &str) -> Option<Result<()>> {
    if PANICS.iter().any(|text| line.contains(text)) {
        return Some(Err(Error::other(format!("the host's kernel has panicked: {}", line.trim()))));
    }
    let (failed, _) = line.split_once(END)?.1.split_once('.')?;
    Some(ensure(failed.is_empty(), format!("failed:{failed}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_boot_passes_only_if_no_job_has_failed() {
        assert!(include_str!("../../image/bochs/run-jobs").contains(&format!("{END}$failed.")));
        let passed = |line: &str| outcome(line).map(|result| result.is_ok());
        assert_eq!(passed("job save has passed\r\n"), None);
        assert_eq!(passed(&format!("{END}.\r\n")), Some(true));
        assert_eq!(passed(&format!("{END} resume pae.\r\n")), Some(false));
        assert_eq!(passed("[ 1.5] ---[ end Kernel panic - not syncing\r\n"), Some(false));
    }
}
