//! Reads the content of a disk through `qemu-nbd`.

use std::io::{self, ErrorKind};
use std::os::fd::OwnedFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::process::{Command, Stdio};

use drover_types::FileFormat;
use serde_json::Value;

use crate::disk_file::has_backing_file;
use crate::nbd::{Client, Extent};
use crate::process::{Process, find};
use crate::sandbox::Sandbox;
use crate::{DiskFile, Error, inspect};

/// Passes standard input as the listening socket. Socket activation needs the id of the process,
/// which only the process itself knows.
const ACTIVATE: &str = r#"LISTEN_PID=$$ LISTEN_FDS=1 exec "$0" "$@" 3<&0"#;

/// The content of a disk as its guest sees it. Dropping it ends `qemu-nbd`.
///
/// No locks are taken, so a guest may be running. QEMU caches the file's metadata: open the disk
/// again to see the guest's later writes.
#[derive(Debug)]
pub struct QemuDisk {
    /// Declared first, so that it is killed before it could complain about the closed socket.
    server: Process,
    client: Client,
    /// The format of the top file; `None` for a URL.
    format: Option<FileFormat>,
}

impl QemuDisk {
    /// Opens a disk file, followed by its backing files in order.
    ///
    /// # Errors
    /// As [`inspect`]; also if the last file needs a backing file.
    pub fn open(chain: &[DiskFile]) -> Result<Self, Error> {
        let mut sandbox = Sandbox::default();
        let mut options = Value::Null;
        for disk in chain.iter().rev() {
            if let Some(name) = inspect(disk)?.backing_file.filter(|_| options.is_null()) {
                return Err(has_backing_file(disk.format, &name));
            }
            options = disk.options(&mut sandbox, Some(options))?;
        }
        let (shell, program) = (find("sh")?, find("qemu-nbd")?);
        let (mut command, socket) = server(&shell, &program)?;
        command.arg(format!("json:{options}"));
        let server = sandbox.start(command, &[&shell, &program])?;
        Self::connect(server, socket, chain.first().map(|disk| disk.format))
    }

    /// Opens a raw disk at a URL that QEMU supports, such as `rbd:pool/image`. There is no sandbox,
    /// because QEMU needs the network and parses no file. The URL must be trusted.
    ///
    /// # Errors
    /// The disk cannot be opened.
    pub fn open_url(url: &str) -> Result<Self, Error> {
        let (mut command, socket) = server(&find("sh")?, &find("qemu-nbd")?)?;
        command.args(["--format=raw", "--", url]);
        Self::connect(Process::start(command)?, socket, None)
    }

    fn connect(
        mut server: Process,
        socket: UnixStream,
        format: Option<FileFormat>,
    ) -> Result<Self, Error> {
        match Client::connect(socket) {
            Ok(client) => Ok(Self { server, client, format }),
            Err(error) => Err(explain(&mut server, format, &error)),
        }
    }

    /// The disk's size.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.client.bytes
    }

    /// The extent that begins at `offset`, which must be within the disk.
    ///
    /// # Errors
    /// The file is damaged, or `qemu-nbd` has failed.
    pub fn extent(&mut self, offset: u64) -> Result<Extent, Error> {
        self.client.extent(offset).map_err(|error| explain(&mut self.server, self.format, &error))
    }

    /// Fills `buffer` from `offset`, at any alignment. Other parts of a damaged disk remain readable
    /// after an error.
    ///
    /// # Errors
    /// As [`extent`](Self::extent).
    pub fn read_at(&mut self, buffer: &mut [u8], offset: u64) -> Result<(), Error> {
        let result = self.client.read_at(buffer, offset);
        result.map_err(|error| explain(&mut self.server, self.format, &error))
    }
}

/// Checks that QEMU's tools are installed and work in the sandbox, by reading a small disk.
///
/// # Errors
/// They do not.
pub fn probe() -> Result<(), Error> {
    let file = tempfile::tempfile()?;
    file.set_len(512)?;
    let chain = [DiskFile { file, format: FileFormat::Raw, window: None }];
    match QemuDisk::open(&chain).and_then(|mut disk| disk.read_at(&mut [0; 512], 0)) {
        Err(Error::Invalid(found)) => {
            Err(Error::Unavailable(format!("qemu-img fails in the sandbox: {}", found.value)))
        }
        other => other,
    }
}

/// The command of a read-only server, and the only connection to it. No other process can connect,
/// because the socket's private directory is removed at once.
fn server(shell: &Path, program: &Path) -> io::Result<(Command, UnixStream)> {
    let private = std::os::unix::fs::PermissionsExt::from_mode(0o700);
    let dir = tempfile::Builder::new().permissions(private).tempdir()?;
    let path = dir.path().join("nbd");
    let listener = UnixListener::bind(&path)?;
    let socket = UnixStream::connect(&path)?;
    let mut command = Command::new(shell);
    command.args(["-c", ACTIVATE]).arg(program).arg("--read-only");
    command.stdin(OwnedFd::from(listener)).stdout(Stdio::null());
    Ok((command, socket))
}

/// Ends the server unless the connection is still usable, and finds the cause of an error.
fn explain(server: &mut Process, format: Option<FileFormat>, error: &io::Error) -> Error {
    let cause = match error.kind() {
        ErrorKind::InvalidData => error.to_string(),
        ErrorKind::WouldBlock => {
            server.stop();
            return io::Error::new(ErrorKind::TimedOut, "qemu-nbd is not responding").into();
        }
        _ => server.stop().unwrap_or_else(|| format!("qemu-nbd failed: {error}")),
    };
    match format {
        Some(FileFormat::Raw | FileFormat::Iso) | None => io::Error::other(cause).into(),
        Some(format) => Error::damaged(format, cause),
    }
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File};

    use super::*;

    fn shell(dir: &Path, script: &str) {
        let output = Command::new("sh").args(["-ec", script]).current_dir(dir).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }

    #[test]
    fn a_backing_file_is_read_only_if_the_caller_opens_it() {
        let dir = tempfile::tempdir().unwrap();
        shell(
            dir.path(),
            "printf base > base; truncate -s 1M base; qemu-img create -f qcow2 -b base -F raw top 2M
             qemu-io -c 'write -P 7 512k 64k' top; tar cf archive base top",
        );
        let file = |name: &str| File::open(dir.path().join(name)).unwrap();
        let window = crate::archive::list(&file("archive")).unwrap().remove(1).window;
        let chain = [
            DiskFile { file: file("archive"), format: FileFormat::Qcow2, window },
            DiskFile { file: file("base"), format: FileFormat::Raw, window: None },
        ];
        assert_eq!(inspect(&chain[0]).unwrap().backing_format.as_deref(), Some("raw"));
        let error = QemuDisk::open(&chain[..1]).unwrap_err().to_string();
        assert!(error.contains("backing file \"base\""), "{error}");

        let mut disk = QemuDisk::open(&chain).unwrap();
        let mut bytes = [0; 3];
        assert!(disk.read_at(&mut bytes, disk.bytes()).is_err());
        disk.read_at(&mut bytes, 1).unwrap();
        assert_eq!(&bytes, b"ase");
        disk.read_at(&mut bytes, (512 << 10) - 1).unwrap();
        assert_eq!(bytes, [0, 7, 7]);
        assert_eq!(disk.extent(512 << 10).unwrap(), Extent { bytes: 64 << 10, is_zero: false });
        assert_eq!(disk.extent(1 << 20).unwrap(), Extent { bytes: 1 << 20, is_zero: true });
    }

    #[test]
    fn a_url_is_opened_or_fails_with_the_cause() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("disk");
        let url = format!("file:{}", path.display());
        let error = QemuDisk::open_url(&url).unwrap_err().to_string();
        assert!(error.contains("No such file"), "{error}");
        fs::write(path, [1; 1024]).unwrap();
        assert_eq!(QemuDisk::open_url(&url).unwrap().bytes(), 1024);
    }
}
