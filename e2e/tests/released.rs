//! Records the data of a cluster that a release has run, and opens it with this source.
//!
//! `e2e/released/VERSION.tar.xz` has three controllers' stores, the CA, a node's state directory, its
//! pool with a saved guest, a backup target, and what `vpsctl` listed then. Unit tests read parts of it.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use drover_e2e::cluster::{CONTROLLERS, list};
use drover_e2e::lab::LabOptions;
use drover_e2e::process::{run, wait_for};
use drover_e2e::{Cluster, Error, Lab, Result, paths, pools};
use serde_json::{Map, Value};

const TIMEOUT: Duration = Duration::from_secs(240);
/// An emulated host cannot scale its TSC, so a saved guest resumes only at the frequency of its recording.
const TSC_KHZ: u32 = 1_996_000;
const HOST: &str = "host1";
/// The stores name these paths. The target has the same one on the host and beside the controllers.
const POOL: &str = "/srv/pool";
const TARGET: &str = "/srv/drover-released-target";
const KERNEL: &str = "/srv/guest";

/// The commands that fill the cluster, each with the minor version that has introduced it. `$DIR` has
/// the files.
const COMMANDS: &[(u8, &str)] = &[
    (1, "network create lan --subnet 10.78.0.0/24 --gateway 10.78.0.1 --first 10.78.0.100"),
    (1, "image import halts --file $DIR/image --pool files"),
    (1, "volume create data --size 4MiB --node host1 --pool files"),
    (
        1,
        "domain create saved --memory 64MiB --kernel /srv/guest --network lan --disk image=halts,pool=files",
    ),
    (1, "snapshot create saved first"),
    (2, "tenant create acme --quota domains=5"),
    (2, "token create shop --role billing"),
    (2, "token create customer --role tenant --tenant acme"),
    (2, "plan create small --memory 64MiB --disk 8MiB --pool files --network lan --traffic 1GiB"),
    (3, "network create acme--back --mode private --subnet 10.5.0.0/24 --tenant acme"),
    (3, "backup key create $DIR/target.key"),
    (
        3,
        "backup target create files --key-file $DIR/target.key --directory /srv/drover-released-target",
    ),
    (4, "price set --currency EUR --volume monthly=0.05"),
    (4, "plan set small --orderable true --price hourly=0.5,monthly=100"),
    (4, "tenant set acme --ordering true"),
    (4, "vps order deleted --tenant acme --plan small --image halts"),
    (4, "domain delete deleted --force"),
    (2, "vps order web --tenant acme --plan small --image halts"),
    (3, "backup create web --target files"),
    (2, "vps suspend web --reason unpaid"),
    (1, "domain save saved"),
];

/// The lists that must stay the same, and the fields that do so wherever an entry has them.
const LISTS: &[(u8, &str)] = &[
    (1, "domain"),
    (1, "volume"),
    (1, "snapshot"),
    (1, "image"),
    (1, "network"),
    (2, "tenant"),
    (2, "plan"),
    (2, "token"),
    (3, "backup"),
];
const FIELDS: [&str; 8] =
    ["name", "uid", "state", "size_bytes", "digest", "addresses", "subnet", "create_time"];

/// `DROVER_RELEASE=0.5.0 DROVER_RELEASED=$(scripts/released COMMIT) cargo test --test released -- --ignored record`
#[test]
#[ignore = "writes the data of a release into e2e/released; needs its programs, and root"]
fn record_the_data_of_a_release() {
    let programs = std::env::var_os("DROVER_RELEASED").expect("names the programs' folder");
    in_lab(|lab, release| record(lab, release, Path::new(&programs)));
}

#[test]
#[ignore = "needs root: scripts/test-long upgrade::data"]
fn the_data_of_a_release_opens_whole() {
    in_lab(open);
}

struct Release {
    minor: u8,
    archive: PathBuf,
    /// The archive's content. The lab keeps the controllers' data and the CA here.
    dir: PathBuf,
}

fn in_lab(test: impl FnOnce(&Lab, &Release) -> Result<()>) {
    let version = std::env::var("DROVER_RELEASE").expect("names the version, such as 0.5.0");
    let name = std::env::var("DROVER_LAB").unwrap_or_else(|_| "released".to_owned());
    let options = LabOptions { name, hosts: 1, tsc_khz: Some(TSC_KHZ), ..LabOptions::default() };
    let lab = Lab::up(&options, |line| println!("  {line}")).expect("a lab");
    let release = Release {
        minor: version.split('.').nth(1).and_then(|text| text.parse().ok()).expect("a version"),
        archive: paths::source_dir()
            .expect("the source")
            .join(format!("e2e/released/{version}.tar.xz")),
        dir: paths::disk_dir(lab.name()),
    };
    let result = test(&lab, &release);
    if result.is_err() {
        let folder = paths::cache_dir().join("logs/released");
        println!("logs: {:?} in {}", lab.save_logs(&folder), folder.display());
    }
    lab.down().expect("the lab ends");
    run(Command::new("rm").args(["-rf", TARGET])).expect("the target is removed");
    if let Err(error) = result {
        panic!("{error}");
    }
}

impl Release {
    fn sh(&self, script: &str) -> Result<String> {
        run(Command::new("sh").args(["-ec", script]).current_dir(&self.dir))
    }

    /// Copies a directory of this machine's over the host's root.
    fn push(&self, lab: &Lab, from: &str, content: &str) -> Result<()> {
        self.sh(&format!("tar --sparse -cf host.tar -C {from} {content}"))?;
        let host = lab.ssh(HOST)?;
        host.push(&self.dir.join("host.tar"), "/var/tmp/host.tar")?;
        host.run("tar -xf /var/tmp/host.tar -C / --no-overwrite-dir --warning=no-timestamp")
            .map(drop)
    }

    fn lists(&self, cluster: &Cluster) -> Result<Value> {
        let mut all = Map::new();
        for (_, kind) in LISTS.iter().filter(|(since, _)| *since <= self.minor) {
            let entries = cluster.vpsctl().json(&[kind, "list"])?;
            let stable = |entry: &Value| {
                let fields = FIELDS.iter().filter_map(|key| Some((*key, entry.get(key)?.clone())));
                Value::from_iter(fields)
            };
            all.insert((*kind).to_owned(), list(&entries).map(stable).collect());
        }
        Ok(all.into())
    }
}

fn record(lab: &Lab, release: &Release, programs: &Path) -> Result<()> {
    let mut cluster = Cluster::start_released(lab, programs, release.minor == 1)?;
    let (vpsctl, host) = (cluster.vpsctl(), lab.ssh(HOST)?);
    let source = release.archive.with_file_name("guest.s");
    // The image's boot sector halts. It has no block of zeros, which 0.2.0 could not receive.
    release.sh(&format!(
        "mkdir -p host{POOL} {TARGET}; as --64 -o guest.o '{}'
         ld --omagic --no-warn-rwx-segments -Ttext=0x100000 -o host{KERNEL} guest.o
         printf '\\364\\353\\375' >image; truncate -s 510 image; printf '\\125\\252' >>image
         yes | head -c $((1048576 - 512)) >>image",
        source.display()
    ))?;
    release.push(lab, "host", "srv")?;
    pools::add(&cluster, "files", &format!("dir:{POOL}"))?;
    for (_, command) in COMMANDS.iter().filter(|(since, _)| *since <= release.minor) {
        if command.starts_with("backup create") {
            // Only the host reads and writes backups.
            release.push(lab, "/", &TARGET[1..])?;
        } else if command.starts_with("domain save") {
            wait_for_console(&cluster, "B..")?;
        }
        println!("{command}");
        vpsctl.run_line(&command.replace("$DIR", &release.dir.to_string_lossy()))?;
    }
    wait_for("the suspension", TIMEOUT, || {
        let domains = cluster.domains()?;
        Ok(domains
            .iter()
            .all(|it| matches!(it.state.as_deref(), Some("stopped" | "saved")))
            .then_some(()))
    })?;
    let (file, lists) = (release.dir.join("lists.json"), release.lists(&cluster)?);
    fs::write(&file, format!("{lists:#}\n")).map_err(Error::io("cannot write", &file))?;

    host.run("systemctl stop drover-agent")?;
    CONTROLLERS.into_iter().try_for_each(|id| cluster.kill_controller(id))?;
    // The lab's kernel and the disk's reserve are not the release's data.
    let pack = "tar --sparse --exclude=boot --exclude=reserve -C / -cz var/lib/drover srv";
    let (file, packed) = (release.dir.join("host.tar"), host.run_with_input(pack, &[])?);
    fs::write(&file, packed.stdout).map_err(Error::io("cannot write", &file))?;
    let archive = release.archive.display();
    release.sh(&format!(
        "tar -xzf host.tar -C host --warning=no-timestamp
         tar --sparse --exclude='LOG*' -cJf '{archive}' controller? secrets host lists.json \
           $(ls target.key 2>/dev/null)"
    ))?;
    Ok(())
}

fn open(lab: &Lab, release: &Release) -> Result<()> {
    release.sh(&format!(
        "tar -xf '{}'; rm -rf {TARGET}
         [ ! -d host{TARGET} ] || cp -a host{TARGET} {TARGET}",
        release.archive.display()
    ))?;
    release.push(lab, "host", "var/lib/drover srv")?;
    let cluster = Cluster::start_on_data(lab, release.minor == 1)?;
    pools::add(&cluster, "files", &format!("dir:{POOL}"))?;
    let vpsctl = cluster.vpsctl();
    let file = release.dir.join("lists.json");
    let recorded = fs::read(&file).map_err(Error::io("cannot read", &file))?;
    let recorded: Value =
        serde_json::from_slice(&recorded).map_err(|e| Error::other(e.to_string()))?;
    let mut lists = Value::Null;
    wait_for("the recorded lists", TIMEOUT, || {
        lists = release.lists(&cluster)?;
        Ok((lists == recorded).then_some(()))
    })
    .map_err(|error| Error::other(format!("{error}: {lists:#}")))?;

    // The saved state has the console's history. From 0.3.0, the agent has a copy.
    let before = release.sh(&format!(r"grep -rahoE 'B\.{{3,}}' host{POOL}"))?;
    if release.minor >= 3 {
        wait_for_console(&cluster, before.trim_end())?;
    }
    vpsctl.run_line("domain start saved")?;
    // A boot would begin a new history, which is shorter for many seconds.
    if !wait_for_console(&cluster, "B..")?.starts_with(before.trim_end()) {
        return Err(Error::other("the saved guest has booted instead of resuming"));
    }
    wait_for_console(&cluster, &format!("{}..", before.trim_end()))?;
    vpsctl.run_line("domain stop saved --force")?;
    vpsctl.run_line("snapshot restore first --yes")?;
    vpsctl.run_line("domain start saved")?;
    if wait_for_console(&cluster, "B..")?.starts_with(before.trim_end()) {
        return Err(Error::other("the console does not distinguish a boot from a resume"));
    }
    if release.minor >= 2 {
        if vpsctl.call(&["domain", "start", "web"])?.code == 0 {
            return Err(Error::other("the suspension has ended"));
        }
        vpsctl.run_line("vps unsuspend web")?;
        wait_for("the start of web", TIMEOUT, || {
            Ok((vpsctl.json(&["domain", "show", "web"])?["state"] == "running").then_some(()))
        })?;
        // Its guest would ignore the restore's request to shut down.
        vpsctl.run_line("domain stop web --force")?;
    }
    for backup in list(&recorded["backup"]).filter_map(|backup| backup["name"].as_str()) {
        vpsctl.run(&["backup", "restore", backup, "--allow-restart", "--yes"])?;
    }
    Ok(())
}

fn wait_for_console(cluster: &Cluster, text: &str) -> Result<String> {
    wait_for(&format!("{text} on the console"), TIMEOUT, || {
        let history = cluster.vpsctl().run_line("domain console saved --history-only")?;
        Ok(history.contains(text).then_some(history))
    })
}
