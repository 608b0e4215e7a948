//! The scenario on `kvm_intel`. QEMU emulates only AMD-V, so its host runs in Bochs.
//!
//! The host has no network to the outside. It gets Drover's programs on a *work disk*, and runs
//! this program for each [`Job`]. The work disk also carries the logs out, and a saved guest from
//! one CPU model to the next.

mod bochs;
mod guests;
mod node;

use std::fs;
use std::path::Path;
use std::process::Command;

use clap::ValueEnum;

use self::bochs::{Bochs, Cpu};
use crate::image::{self, RootImage, copy};
use crate::process;
use crate::progress::Progress;
use crate::{Error, Result, initramfs, paths};

/// The work disk's mount point in the host. Its folder `jobs` is for logs.
const WORK: &str = "/mnt";
const PROGRAMS: [&str; 6] = [
    "drover-agent",
    "drover-controller",
    "drover-lab",
    "drover-test-guest",
    "drover-vmm",
    "vpsctl",
];

const SAPPHIRE_RAPIDS: Cpu = Cpu { model: "sapphire_rapids", mhz: 1000 };
/// It cannot scale its TSC. The scheduler accepts this rate for the guests of the other CPU, but
/// KVM does not treat the two as equal.
const HASWELL: Cpu = Cpu { model: "corei7_haswell_4770", mhz: 995 };

/// One boot of a host, and its jobs.
type Boot = (Cpu, &'static [Job]);
/// The hosts, which run at the same time.
const HOSTS: [(&str, &[Boot]); 2] = [
    ("node", &[(SAPPHIRE_RAPIDS, &[Job::Verify])]),
    ("guests", &[(SAPPHIRE_RAPIDS, &[Job::Save]), (HASWELL, &[Job::Resume, Job::Pae])]),
];

/// A test that runs inside the host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Job {
    /// Run `vpsctl node verify`.
    Verify,
    /// Boot, migrate and save a guest.
    Save,
    /// Resume that guest on another CPU model, and migrate it.
    Resume,
    /// Migrate a guest that uses 32-bit PAE paging.
    Pae,
}

impl Job {
    /// Runs the job. This machine must be the host in Bochs.
    pub fn run(self) -> Result<()> {
        match self {
            Self::Verify => node::verify(),
            Self::Save => guests::save(),
            Self::Resume => guests::resume(),
            Self::Pae => guests::pae(),
        }
    }

    fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }
}

/// Runs these jobs, or all if there are none. A failure does not keep the others from running.
pub fn run(lab: &str, jobs: &[Job]) -> Result<()> {
    let jobs = if jobs.is_empty() { Job::value_variants() } else { jobs };
    if jobs.contains(&Job::Resume) && !jobs.contains(&Job::Save) {
        return Err(Error::other("the job resume needs the job save in the same run"));
    }
    let progress = Progress::start("preparing Bochs and the work disks");
    let (root, emulator) = (RootImage::ensure()?, image::ensure_bochs()?);
    let dir = paths::disk_dir(lab).join("intel");
    let logs = std::path::absolute(paths::cache_dir().join("logs/scenarios/hosts-intel"));
    let logs = logs.map_err(Error::io("cannot find", "the logs' folder"))?;
    for folder in [&dir, &logs] {
        let _ = fs::remove_dir_all(folder);
    }
    let files = dir.join("files");
    collect_files(&files, &root, &emulator)?;

    progress.begin("running the Intel hosts");
    let run_host = |name: &str, boots: &[Boot]| -> Result<Vec<Error>> {
        let bochs = Bochs::prepare(&dir.join(name), &emulator, &root, &files, &logs.join(name))?;
        let failures = boots.iter().filter_map(|(cpu, own)| {
            let own = own.iter().filter(|job| jobs.contains(job)).map(|job| job.name());
            let own = Some(own.collect::<Vec<_>>()).filter(|own| !own.is_empty())?;
            bochs.run(*cpu, &own, |line| progress.say(&format!("{name}: {line}"))).err()
        });
        Ok(failures.collect())
    };
    let failures: Vec<String> = std::thread::scope(|scope| {
        let threads = HOSTS.map(|(name, boots)| scope.spawn(move || run_host(name, boots)));
        let panicked = |_| Err(Error::other("a thread panicked"));
        let results = threads.into_iter().map(|thread| thread.join().unwrap_or_else(panicked));
        let failures = results.flat_map(|result| result.unwrap_or_else(|error| vec![error]));
        failures.map(|error| error.to_string()).collect()
    });
    fs::remove_dir_all(&dir).map_err(Error::io("cannot remove", &dir))?;
    if !failures.is_empty() {
        return Err(Error::other(format!("{}\nlogs: {}", failures.join("\n"), logs.display())));
    }
    progress.say(&format!("passed; logs: {}", logs.display()));
    Ok(())
}

/// Fills a folder with the content of a work disk.
fn collect_files(files: &Path, root: &RootImage, emulator: &Path) -> Result<()> {
    for folder in ["bin", "lib", "jobs"] {
        create_dir(&files.join(folder))?;
    }
    for name in PROGRAMS {
        copy(&paths::program(name), &files.join("bin").join(name))?;
    }
    // A development build may use a RocksDB from the cache. The host has the system's libraries.
    let listed = process::run(Command::new("ldd").arg(paths::program("drover-controller")))?;
    for line in listed.lines() {
        if let [name, "=>", path, _] = line.split_whitespace().collect::<Vec<_>>()[..]
            && !["/lib/", "/usr/lib/"].iter().any(|system| path.starts_with(system))
        {
            copy(Path::new(path), &files.join("lib").join(name))?;
        }
    }
    copy(&root.kernel(), &files.join("vmlinuz"))?;
    copy(&emulator.join("pae-guest"), &files.join("pae-guest"))?;
    let busybox = image::ensure_busybox()?;
    let busybox = fs::read(&busybox).map_err(Error::io("cannot read", &busybox))?;
    write(&files.join("initramfs"), [initramfs::with_modules(&root.modules())?, busybox].concat())
}

fn create_dir(path: &Path) -> Result<()> {
    fs::create_dir_all(path).map_err(Error::io("cannot create", path))
}

fn write(path: &Path, content: impl AsRef<[u8]>) -> Result<()> {
    fs::write(path, content).map_err(Error::io("cannot write", path))
}

fn ensure(condition: bool, otherwise: impl Into<String>) -> Result<()> {
    if condition { Ok(()) } else { Err(Error::other(otherwise)) }
}
