//! The output that a stopped domain's VMM has left: its serial log and its last screen.
//!
//! The VMM's [files](drover_vmm_api::last_run) are untrusted. They are deleted at the domain's next
//! start, and with the domain. A stopped domain can be reinstalled and given to another tenant, so
//! the agent records the tenant of each run, in a file that the VMM cannot reach (I8).

use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::time::Duration;

use drover_vmm_api::last_run::{LOG_BYTES, LOG_FILE, SCREEN_FILE};

use super::last_screen::LastScreen;
use crate::domain::open_untrusted;
use crate::error::Error;
use crate::state::records::DomainFiles;

const TENANT_FILE: &str = "run-tenant";
/// The interval at which a viewer's connection checks whether the output has been deleted.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Records the tenant of the run that begins. The previous run's output must be deleted first.
pub(crate) fn record_tenant(files: &DomainFiles, tenant: &str) -> Result<(), Error> {
    let path = files.dir.join(TENANT_FILE);
    // Removing the file ends the connections that show the previous run.
    match fs::remove_file(&path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => drover_atomic_file::private::create(&path)
            .and_then(|mut file| io::Write::write_all(&mut file, &tenant_line(tenant.as_bytes()))),
    }
    .map_err(|error| Error::io("write", &path, error))
}

/// The file is not flushed. With the newline, what a crash leaves of it matches no other tenant.
fn tenant_line(tenant: &[u8]) -> Vec<u8> {
    [tenant, b"\n"].concat()
}

/// A run that has ended. All methods but [`deleted`](Self::deleted) block.
#[derive(Debug)]
pub(super) struct LastRun {
    tenant_file: File,
    directory: PathBuf,
}

impl LastRun {
    /// Opens the domain's last run on this node, if it began under this tenant.
    pub(super) fn open(files: &DomainFiles, tenant: &[u8]) -> Option<Self> {
        let mut tenant_file = File::open(files.dir.join(TENANT_FILE)).ok()?;
        let mut line = Vec::new();
        tenant_file.read_to_end(&mut line).ok()?;
        (line == tenant_line(tenant)).then(|| Self { tenant_file, directory: files.out.clone() })
    }

    /// The end of the serial log, unless it is empty.
    pub(super) fn log(&self) -> Option<Vec<u8>> {
        let read = |mut file: File| {
            let bytes_max = LOG_BYTES as u64;
            file.seek(SeekFrom::Start(file.metadata()?.len().saturating_sub(bytes_max)))?;
            let mut log = Vec::new();
            file.take(bytes_max).read_to_end(&mut log).map(|_| log)
        };
        self.read(LOG_FILE, read).filter(|log| !log.is_empty())
    }

    /// The last screen or, if there is none, a terminal with the serial log.
    pub(super) fn screen(&self) -> Option<LastScreen> {
        let image = self.read(SCREEN_FILE, LastScreen::of_image);
        image.or_else(|| self.log().map(|log| LastScreen::of_log(&log)))
    }

    fn read<T>(&self, name: &str, read: impl FnOnce(File) -> io::Result<T>) -> Option<T> {
        let path = self.directory.join(name);
        match open_untrusted(&path).and_then(read) {
            Ok(content) => Some(content),
            Err(error) => {
                // Not a warning, because tenants can repeat the request.
                tracing::debug!(path = %path.display(), %error, "cannot read the last run's output");
                None
            }
        }
    }

    /// Completes when the domain starts again or leaves the node.
    pub(super) async fn deleted(&self) {
        while self.tenant_file.metadata().is_ok_and(|file| file.nlink() > 0) {
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }
}
