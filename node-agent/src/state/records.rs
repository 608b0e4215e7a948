//! The layout of a domain's files, and the record that survives agent restarts and reboots.
//!
//! ```text
//! STATE/domains/<uid>/record         DomainRecord, replaced atomically
//!                    /config.json    the VMM's configuration
//!                    /out/           the only directory in which the VMM can write:
//!                         exit.json      the exit reason, written last
//!                         handover.json  written before the guest is handed over
//!                         console.log    the end of the serial console's output
//!                         screen.png     the screen when the VMM exited
//!                    /run-tenant     the tenant that may read these two
//!                    /vmm.lock       locked for as long as the VMM's process exists
//!                    /vmm.log        the VMM's output (rotated to vmm.log.1)
//!                    /seed.img       the disk that cloud-init in the guest reads
//!                    /held           quiesce steps that may need undoing
//!                    /host-shutdown  the guest is being stopped by a node shutdown
//! RUN/domains/<uid>/vmm.sock         the VMM's API
//!                  /vmm.sockets      passes migration sockets to the VMM
//!                  /lease            the time until which the guest may run
//! ```
//!
//! The record is written *before* anything is started or resumed under a new epoch. After a crash
//! in between, it may be too restrictive, but never too permissive.

use std::fs;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::error::Error;
use crate::state::state_entry::StateEntry;

/// Version of [`DomainRecord`]'s JSON.
const RECORD_VERSION: u32 = 1;

/// The files of one domain.
#[derive(Debug, Clone)]
pub struct DomainFiles {
    /// `STATE/domains/<uid>`.
    pub dir: PathBuf,
    /// The [`DomainRecord`].
    pub record: PathBuf,
    /// The VMM's configuration.
    pub config: PathBuf,
    /// The VMM's writable directory. Its content is untrusted.
    pub out: PathBuf,
    /// Locked by the VMM's process for as long as it exists.
    pub lock: PathBuf,
    /// Standard output and error of the VMM.
    pub log: PathBuf,
    /// The disk that cloud-init in the guest reads.
    pub seed: PathBuf,
    /// The quiesce steps that may need undoing.
    pub held: PathBuf,
    /// Exists while the guest is being stopped by a host shutdown.
    pub host_shutdown: PathBuf,
    /// `RUN/domains/<uid>`.
    pub run_dir: PathBuf,
    /// The VMM's API.
    pub socket: PathBuf,
    /// The socket on which the VMM receives migration sockets. Unjailed VMMs have none.
    pub socket_receiver: PathBuf,
    /// The VMM's lease file.
    pub lease: PathBuf,
}

impl DomainFiles {
    /// The paths of `exit.json`, which holds the VMM's exit reason. Older, unjailed VMMs wrote it
    /// next to the record.
    pub fn exits(&self) -> [PathBuf; 2] {
        self.vmm_output_paths("exit.json")
    }

    /// `handover.json`: the VMM's promise not to run the guest again.
    pub fn handovers(&self) -> [PathBuf; 2] {
        self.vmm_output_paths("handover.json")
    }

    fn vmm_output_paths(&self, name: &str) -> [PathBuf; 2] {
        [self.out.join(name), self.dir.join(name)]
    }
}

/// The two directories that hold all files of the agent.
#[derive(Debug, Clone)]
pub struct AgentDirs {
    /// Persistent state (`--state-dir`).
    pub state: PathBuf,
    /// Runtime files (`--run-dir`).
    pub run: PathBuf,
}

impl AgentDirs {
    /// The files of the domain `uid`, which must be a UUID (see [`crate::desired::is_uid`]).
    pub fn domain(&self, uid: &str) -> DomainFiles {
        let dir = StateEntry::Domains.path(&self.state).join(uid);
        let run_dir = self.run.join("domains").join(uid);
        DomainFiles {
            record: dir.join("record"),
            config: dir.join("config.json"),
            out: dir.join("out"),
            lock: dir.join("vmm.lock"),
            log: dir.join("vmm.log"),
            seed: dir.join("seed.img"),
            held: dir.join("held"),
            host_shutdown: dir.join("host-shutdown"),
            socket: run_dir.join("vmm.sock"),
            socket_receiver: run_dir.join("vmm.sockets"),
            lease: run_dir.join("lease"),
            dir,
            run_dir,
        }
    }

    /// The uids of all domains that have a directory here.
    pub fn domains(&self) -> Result<Vec<String>, Error> {
        let dir = StateEntry::Domains.path(&self.state);
        let entries = match fs::read_dir(&dir) {
            Ok(entries) => entries,
            Err(err) if err.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
            Err(err) => return Err(Error::io("read directory", &dir, err)),
        };
        let mut uids = Vec::new();
        for entry in entries {
            let entry = entry.map_err(|err| Error::io("read directory", &dir, err))?;
            let name = entry.file_name().to_string_lossy().into_owned();
            if crate::desired::is_uid(&name) {
                uids.push(name);
            }
        }
        Ok(uids)
    }
}

/// The persistent state of a domain.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct DomainRecord {
    /// The domain's UUID.
    pub uid: String,
    /// `domains/{id}`.
    pub name: String,
    /// The highest epoch that the agent has accepted. Lower ones are always rejected.
    pub epoch: u64,
    /// A started VMM whose exit has not been recorded yet.
    pub run: Option<Run>,
    /// The exit of the last VMM; kept until another starts.
    pub end: Option<End>,
    /// The last `start_generation` that was carried out; `None` before the first assignment as
    /// owner.
    pub start_generation: Option<u64>,
    /// The number of consecutive restarts after crashes.
    pub crash_restarts: u32,
    /// The last migration to another node that was begun, or that the VMM refused.
    pub outgoing: Option<OutgoingRecord>,
    /// The last failed save request.
    pub save: Option<SaveRecord>,
    /// The volume that the guest was restored from last: the saved state in it is consumed.
    pub restored: Option<String>,
    /// The last start generation whose single boot from CD has been used.
    pub cd_generation: Option<u64>,
}

/// A VMM that was started.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Run {
    /// The epoch that the VMM runs the guest under, or will when it is handed over.
    pub epoch: u64,
    /// The migration that it was started to receive.
    pub incoming: Option<String>,
    /// The host's boot id when the VMM was started.
    pub boot_id: String,
    /// Known once the VMM has answered; without it, the process may never have started.
    pub pid: Option<u32>,
    /// The guest has been seen running in it.
    pub ran: bool,
    /// The volume of the saved state that it was started with.
    pub restore: Option<String>,
}

/// The exit of a VMM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct End {
    /// The epoch of its [`Run`].
    pub epoch: u64,
    /// The migration that it was started to receive.
    pub incoming: Option<String>,
    /// The guest had been seen running in it.
    pub ran: bool,
    /// The exit reason.
    pub reason: EndReason,
    /// A human-readable description.
    pub detail: String,
    /// Whether the exit was requested by the assignment.
    pub ordered: bool,
    /// The handover that it recorded before exiting.
    pub handover: Option<Handover>,
    /// The last known offset of the guest's hardware clock.
    pub clock_offset_seconds: Option<i64>,
}

/// Why a VMM ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum EndReason {
    /// The guest powered itself off.
    Shutdown,
    /// The guest rebooted, and the VMM was configured to exit on reboot.
    Reboot,
    /// Panic or triple fault.
    Crash,
    /// The process was terminated externally.
    Killed,
    /// The VMM failed to start or hit a fatal error.
    Error,
    /// The host shut down or rebooted while the VMM was running.
    HostRebooted,
    /// The agent died while it was starting the VMM, which never ran.
    Interrupted,
    /// The guest is saved on its memory volume.
    Saved,
}

/// `handover.json`, which a source's VMM writes before it sends COMMIT: it will not run the guest
/// again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Handover {
    /// The migration, an operation's UUID.
    pub migration_id: String,
    /// The epoch that the destination runs under.
    pub to_epoch: u64,
}

/// A migration to another node. Each is begun once.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutgoingRecord {
    /// The migration, an operation's UUID.
    pub migration_id: String,
    /// Why the VMM refused to begin.
    pub error: Option<String>,
    /// The VMM that received the request.
    pub pid: Option<u32>,
}

/// A failed save request. Each request is attempted once.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SaveRecord {
    /// The target memory volume, which is unique to the request.
    pub memory: String,
    /// The assignment's epoch.
    pub epoch: u64,
    /// The assignment's start generation.
    pub start_generation: u64,
    /// The error message.
    pub error: String,
}

impl DomainRecord {
    /// Reads a domain's record; `None` when it has none.
    pub fn load(files: &DomainFiles) -> Result<Option<Self>, Error> {
        load_json(&files.record, RECORD_VERSION)
    }

    /// Writes the record durably, creating the domain's directory if needed.
    pub fn save(&self, files: &DomainFiles) -> Result<(), Error> {
        drover_storage::create_dir(&files.dir)?;
        save_json(&files.record, RECORD_VERSION, self)
    }
}

/// Reads a JSON record of exactly `version`.
pub(crate) fn load_json<T: serde::de::DeserializeOwned>(
    path: &Path,
    version: u32,
) -> Result<Option<T>, Error> {
    let Some(record) = drover_storage::read(path)? else { return Ok(None) };
    let unreadable = |reason: String| Error::Record { path: path.to_owned(), reason };
    if record.version != version {
        return Err(unreadable(format!(
            "unsupported record version {}; this agent reads version {version}",
            record.version
        )));
    }
    serde_json::from_slice(&record.payload).map(Some).map_err(|err| unreadable(err.to_string()))
}

/// Writes a JSON record.
pub(crate) fn save_json<T: Serialize>(path: &Path, version: u32, value: &T) -> Result<(), Error> {
    let json = serde_json::to_vec_pretty(value)
        .map_err(|err| Error::Record { path: path.to_owned(), reason: err.to_string() })?;
    Ok(drover_storage::write(path, version, &json)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    const UID: &str = "4d8e0f0e-6c6f-4d3b-8f1e-0c6f7a9b2d11";

    fn dirs() -> (tempfile::TempDir, AgentDirs) {
        let dir = tempfile::tempdir().unwrap();
        let dirs = AgentDirs { state: dir.path().join("state"), run: dir.path().join("run") };
        (dir, dirs)
    }

    #[test]
    fn records_round_trip() {
        let (_dir, dirs) = dirs();
        let files = dirs.domain(UID);
        assert_eq!(DomainRecord::load(&files).unwrap(), None);
        let record = DomainRecord {
            uid: UID.into(),
            name: "domains/web".into(),
            epoch: 7,
            run: Some(Run { epoch: 7, incoming: Some("m".into()), ..Run::default() }),
            end: Some(End {
                epoch: 6,
                incoming: None,
                ran: true,
                reason: EndReason::HostRebooted,
                detail: "d".into(),
                ordered: false,
                handover: Some(Handover { migration_id: "m0".into(), to_epoch: 7 }),
                clock_offset_seconds: Some(-3600),
            }),
            start_generation: Some(3),
            crash_restarts: 1,
            outgoing: Some(OutgoingRecord { migration_id: "m0".into(), error: None, pid: Some(7) }),
            save: Some(SaveRecord {
                memory: "v".into(),
                epoch: 6,
                start_generation: 3,
                error: "e".into(),
            }),
            restored: Some("v".into()),
            cd_generation: Some(3),
        };
        record.save(&files).unwrap();
        assert_eq!(DomainRecord::load(&files).unwrap(), Some(record));
        assert_eq!(dirs.domains().unwrap(), [UID]);
    }

    /// Records from agents that predate saving lack the related fields.
    #[test]
    fn an_earlier_agents_record_is_read() {
        let (_dir, dirs) = dirs();
        let files = dirs.domain(UID);
        let json = r#"{"uid":"u","name":"domains/web","epoch":7,"run":{"epoch":7,"incoming":null,
            "boot_id":"b","pid":9,"ran":true},"end":null,"start_generation":3,
            "crash_restarts":0,"outgoing":null}"#;
        drover_storage::create_dir(&files.dir).unwrap();
        drover_storage::write(&files.record, RECORD_VERSION, json.as_bytes()).unwrap();
        let record = DomainRecord::load(&files).unwrap().unwrap();
        assert_eq!((record.epoch, record.save, record.restored), (7, None, None));
        assert_eq!(record.run.unwrap().restore, None);
    }

    /// A damaged record is an error that names the file, and never "no record": the epoch in it
    /// is what keeps an old owner from running the domain.
    #[test]
    fn a_damaged_record_is_an_error() {
        let (_dir, dirs) = dirs();
        let files = dirs.domain(UID);
        DomainRecord { uid: UID.into(), epoch: 9, ..DomainRecord::default() }.save(&files).unwrap();
        let whole = fs::read(&files.record).unwrap();
        for bytes in [&whole[..0], &whole[..10], &whole[..whole.len() - 1]] {
            fs::write(&files.record, bytes).unwrap();
            let err = DomainRecord::load(&files).unwrap_err().to_string();
            assert!(err.contains(UID) && err.contains("damaged"), "{err}");
        }
        drover_storage::write(&files.record, RECORD_VERSION, b"[]").unwrap();
        assert!(DomainRecord::load(&files).is_err());
        drover_storage::write(&files.record, 99, b"{}").unwrap();
        let err = DomainRecord::load(&files).unwrap_err().to_string();
        assert!(err.contains("record version 99"), "{err}");
    }
}
