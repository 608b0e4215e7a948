//! Snapshots of a running guest in a pool without reflinks, and the mock VMM's part in them.

use std::fs::File;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixListener;
use std::path::Path;

use drover_proto::agent::v1::{ObservedSnapshot, WantedSnapshot, WantedSnapshotPart};
use drover_proto::v1::SnapshotState;
use drover_proto::vmm::v1::{DiskCopyProgress, DiskCopyStage};
use drover_test_skip::{Requirement, skip};
use drover_vmm_api::sockets;
use tokio_stream::wrappers::ReceiverStream;

use super::*;

const PART: &str = "0193f2a5-7e3c-7000-8000-00000000000b";
const COPIED_BYTES: u64 = 1234;

/// The mock VMM's disk copy. It converges when the file `converges` appears in the VMM's directory,
/// and is interrupted by the file `reboots`. All data are copied in the last round.
#[derive(Default)]
pub(super) struct Copier {
    files: parking_lot::Mutex<Vec<OwnedFd>>,
    finished: tokio::sync::Notify,
}

impl Copier {
    pub(super) fn listen(self: &Arc<Self>, path: &Path) {
        let (listener, copier) = (UnixListener::bind(path).unwrap(), Arc::clone(self));
        std::thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                *copier.files.lock() = loop {
                    match sockets::read(stream.as_fd()) {
                        Ok((_, files)) => break files,
                        Err(_) => std::thread::sleep(Duration::from_millis(1)),
                    }
                };
                std::io::Write::write_all(&mut stream, &[sockets::ACK]).unwrap();
            }
        });
    }

    pub(super) fn start(
        self: &Arc<Self>,
        dir: PathBuf,
    ) -> ReceiverStream<Result<DiskCopyProgress, tonic::Status>> {
        eprintln!("CopyDisks");
        let files: [OwnedFd; 2] = std::mem::take(&mut *self.files.lock()).try_into().unwrap();
        let [mut source, mut target] = files.map(File::from);
        let (copier, (reports, stream)) = (Arc::clone(self), mpsc::channel(4));
        tokio::spawn(async move {
            let report = |stage: DiskCopyStage| {
                let (stage, reason) = (stage.into(), "the guest has rebooted".into());
                drop(reports.try_send(Ok(DiskCopyProgress {
                    stage,
                    copied_bytes: COPIED_BYTES,
                    reason,
                })));
            };
            report(DiskCopyStage::Copying);
            while !dir.join("converges").exists() {
                if reports.is_closed() {
                    return eprintln!("CopyCancelled");
                }
                if std::fs::remove_file(dir.join("reboots")).is_ok() {
                    return report(DiskCopyStage::Interrupted);
                }
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            report(DiskCopyStage::Converged);
            copier.finished.notified().await;
            std::io::copy(&mut source, &mut target).unwrap();
            eprintln!("CopyComplete");
            report(DiskCopyStage::Complete);
        });
        ReceiverStream::new(stream)
    }

    pub(super) fn finish(&self) {
        self.finished.notify_one();
    }
}

/// A running guest with one disk.
struct Guest {
    // Dropped before its host.
    agent: Agent,
    host: Host,
    behaviour: &'static str,
}

impl Guest {
    /// Returns `None` if the temporary directory has reflinks, so that nothing would be copied.
    fn start(behaviour: &'static str) -> Option<Self> {
        let host = Host::new();
        let pool = drover_storage::pool::open(&host.pools()[0].spec, "host1").unwrap();
        if pool.has_live_snapshots() {
            skip(Requirement::NoReflinks);
            return None;
        }
        let guest = Self { agent: host.agent(), host, behaviour };
        guest.want_snapshot(false);
        guest.agent.until_state(ObservedState::Running);
        guest.write(1);
        Some(guest)
    }

    fn want_snapshot(&self, is_wanted: bool) {
        let part = WantedSnapshotPart {
            uid: PART.into(),
            volume_uid: VOLUME.into(),
            pool: "main".into(),
            copy_from: None,
        };
        let snapshot = WantedSnapshot { domain_uid: UID.into(), parts: vec![part], create: true };
        let desired = Desired {
            term: self.agent.term,
            sequence: self.host.next(),
            domains: vec![with_disk(&self.host, self.behaviour, self.host.run(1))],
            volumes: vec![volume(true)],
            snapshots: is_wanted.then_some(snapshot).into_iter().collect(),
            ..Desired::default()
        };
        self.agent.block_on(self.agent.node.desire(desired)).unwrap();
    }

    fn pool(&self, path: &str) -> PathBuf {
        self.host.dir.path().join("pool").join(path)
    }

    fn write(&self, byte: u8) {
        std::fs::write(self.pool("volumes").join(VOLUME), vec![byte; 4 << 20]).unwrap();
    }

    fn signal(&self, file: &str) {
        std::fs::write(self.host.files().out.join(file), "").unwrap();
    }

    fn until_part(&self, fits: impl Fn(&ObservedSnapshot) -> bool) -> ObservedSnapshot {
        let part = || {
            self.agent
                .block_on(self.agent.node.report(false))
                .unwrap()
                .storage
                .snapshots
                .clone()
                .pop()
        };
        until(|| part().filter(&fits))
    }

    /// Waits until the snapshot is ready, and asserts its content.
    fn assert_snapshot(&self, byte: u8) -> ObservedSnapshot {
        let part = self.until_part(|part| part.state() != SnapshotState::Creating);
        assert_eq!(part.state(), SnapshotState::Ready, "{part:?}");
        let content = std::fs::read(self.pool(&format!("snapshots/{VOLUME}@{PART}"))).unwrap();
        assert!(content == vec![byte; 4 << 20]);
        part
    }

    fn until_no_drafts(&self) {
        until(|| self.pool("new").read_dir().unwrap().next().is_none().then_some(()));
    }

    /// Waits until the VMM has logged this many steps, and returns them.
    fn steps(&self, count: usize) -> Vec<&'static str> {
        let words =
            ["CopyDisks", "CopyCancelled", "CopyComplete", "Pause", "Resume", "-freeze", "-thaw"];
        let lines = self.host.until_told(|lines| lines.len() >= count, &words);
        lines.iter().filter_map(|line| words.into_iter().find(|word| line.contains(word))).collect()
    }
}

fn until<T>(find: impl Fn() -> Option<T>) -> T {
    let deadline = std::time::Instant::now() + LONG;
    loop {
        if let Some(found) = find() {
            return found;
        }
        assert!(std::time::Instant::now() < deadline, "timed out");
        std::thread::sleep(Duration::from_millis(5));
    }
}

#[test]
#[ignore = "needs a temporary directory without reflinks"]
fn a_guest_is_frozen_and_paused_only_for_the_last_round() {
    let Some(guest) = Guest::start("agent-copies") else { return };
    guest.want_snapshot(true);
    let copying = guest.until_part(|part| part.copied_bytes == COPIED_BYTES);
    assert_eq!(copying.state_reason, "copying the disks, 0 %");
    assert_eq!(guest.steps(1), ["CopyDisks"]);
    guest.write(2);
    guest.signal("converges");
    assert!(guest.assert_snapshot(2).quiesced);
    assert_eq!(guest.steps(6)[1..], ["-freeze", "Pause", "CopyComplete", "Resume", "-thaw"]);
    guest.until_no_drafts();
}

#[test]
#[ignore = "needs a temporary directory without reflinks"]
fn a_copy_starts_again_after_a_reboot_and_an_agent_restart() {
    let Some(guest) = Guest::start("agent-copies") else { return };
    guest.want_snapshot(true);
    guest.steps(1);
    guest.signal("reboots");
    assert_eq!(guest.steps(2), ["CopyDisks"; 2]);
    let Guest { agent, host, behaviour } = guest;
    drop(agent);
    let guest = Guest { agent: host.agent(), host, behaviour };
    assert_eq!(guest.steps(3)[2], "CopyCancelled");
    guest.signal("converges");
    guest.want_snapshot(true);
    guest.assert_snapshot(1);
    guest.until_no_drafts();
}

#[test]
#[ignore = "needs a temporary directory without reflinks"]
fn a_copy_continues_without_its_crashed_vmm() {
    let Some(guest) = Guest::start("agent-copies") else { return };
    guest.want_snapshot(true);
    guest.steps(1);
    guest.agent.block_on(async {
        let process = crate::host::process::Process::find(&guest.host.files().lock);
        process.unwrap().unwrap().kill().unwrap();
    });
    guest.assert_snapshot(1);
}

#[test]
#[ignore = "needs a temporary directory without reflinks"]
fn a_withdrawn_snapshot_cancels_its_copy_without_a_pause() {
    let Some(guest) = Guest::start("agent-copies") else { return };
    guest.want_snapshot(true);
    guest.steps(1);
    guest.want_snapshot(false);
    guest.until_no_drafts();
    assert_eq!(guest.steps(2), ["CopyDisks", "CopyCancelled"]);
}

#[test]
#[ignore = "needs a temporary directory without reflinks"]
fn an_old_vmm_is_paused_once_for_a_small_disk() {
    let Some(guest) = Guest::start("no agent") else { return };
    guest.want_snapshot(true);
    assert!(!guest.assert_snapshot(1).quiesced);
    assert_eq!(guest.steps(2), ["Pause", "Resume"]);
}
