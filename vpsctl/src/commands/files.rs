//! Reads local files that become part of a request: SSH keys, user data and images.
//!
//! Each file is validated before anything is sent, so an unusable file is a usage error without
//! side effects. Errors never quote a file's content, which may be secret.
//!
//! [`SshKey::read_file`] and [`UserData::read`] accept the encodings that common editors produce.
//! [`cloud_init`] reads both, and prints the warnings that the controller records as events.

use std::{
    fs::File,
    io::{self, BufRead, IsTerminal, Read, Seek, Write},
    os::unix::fs::{FileExt, FileTypeExt},
    path::{Path, PathBuf},
};

use drover_proto::v1::CloudInit;
use drover_types::{SSH_KEYS_MAX, SshKey, UserData, UserDataFormat};

use crate::error::Error;

/// A key is a few hundred bytes, so a larger file cannot be a key file.
const KEYS_BYTES_MAX: usize = 256 << 10;
/// Keeps each message well below the API's 1 MiB limit.
pub(super) const CHUNK_BYTES: usize = 512 << 10;

/// An error that names the flag and the path.
pub(super) fn refused(flag: &str, path: &Path, why: &str) -> Error {
    Error::Usage(format!("{flag}: \"{}\" {why}", path.display()))
}

fn unreadable(flag: &str, path: &Path, error: &io::Error) -> Error {
    match error.kind() {
        io::ErrorKind::NotFound => refused(flag, path, "does not exist"),
        _ => refused(flag, path, &format!("cannot be read: {error}")),
    }
}

/// Builds the cloud-init settings from `--ssh-key`, `--user-data` and `--host-name`.
///
/// Warns of anything that cloud-init would ignore. May prompt: see [`user_data`].
pub(super) fn cloud_init(
    ssh_key: &[PathBuf],
    user_data: Option<&Path>,
    host_name: Option<String>,
) -> Result<CloudInit, Error> {
    let keys = public_keys(ssh_key)?;
    let text = user_data.map(self::user_data).transpose()?.unwrap_or_default();
    if let Ok(data) = UserData::read(text.as_bytes()) {
        for (_, warning) in data.parts().warnings(!keys.is_empty()) {
            eprintln!("warning: --user-data: {warning}");
        }
    }
    Ok(CloudInit {
        host_name: host_name.unwrap_or_default(),
        ssh_authorized_keys: keys,
        user_data: text,
    })
}

/// The public keys in one file.
pub(super) fn keys_in(flag: &str, path: &Path) -> Result<Vec<SshKey>, Error> {
    SshKey::read_file(&read(flag, path, KEYS_BYTES_MAX)?).map_err(|rejection| {
        let why = format!("contains {}; expected {}", rejection.value, rejection.accepted);
        refused(flag, path, &why)
    })
}

/// The public keys of these files, each one line as in authorized_keys.
pub(super) fn public_keys(paths: &[PathBuf]) -> Result<Vec<String>, Error> {
    const FLAG: &str = "--ssh-key";
    let mut keys = Vec::new();
    for path in paths {
        for (index, key) in keys_in(FLAG, path)?.into_iter().enumerate() {
            if let Some(flaw) = key.flaw() {
                let (path, number) = (path.display(), index + 1);
                eprintln!(
                    "warning: {FLAG}: \"{path}\": key {number} {flaw}: it cannot be used to \
                     log in"
                );
            }
            keys.push(key.as_str().to_owned());
        }
    }
    if keys.len() > SSH_KEYS_MAX {
        return Err(Error::Usage(format!(
            "--ssh-key: too many keys ({}): at most {SSH_KEYS_MAX} are accepted",
            keys.len()
        )));
    }
    Ok(keys)
}

/// Reads `--user-data` and normalizes it for cloud-init.
///
/// cloud-init ignores cloud-config without the `#cloud-config` line. On a terminal, the user is
/// asked whether to add it; otherwise the file is rejected.
pub(super) fn user_data(path: &Path) -> Result<String, Error> {
    user_data_with(path, confirm_first_line)
}

/// `confirm` prompts the user, and returns `None` if there is no terminal.
fn user_data_with(
    path: &Path,
    confirm: impl FnOnce(&str) -> io::Result<Option<bool>>,
) -> Result<String, Error> {
    const FLAG: &str = "--user-data";
    const LINE: &str = UserData::CLOUD_CONFIG_LINE;
    let refuse = |rejection: drover_types::Rejection| {
        let why = format!("is {}; accepted: {}", rejection.value, rejection.accepted);
        refused(FLAG, path, &why)
    };
    let bytes = read(FLAG, path, UserData::FILE_BYTES_MAX)?;
    let mut data = UserData::read(&bytes).map_err(refuse)?;
    if data.format() == UserDataFormat::CloudConfigWithoutFirstLine {
        let lacks = format!("does not start with {LINE}, so cloud-init would ignore it");
        let question =
            format!("\"{}\" {lacks}. Add this line to the request? [y/N] ", path.display());
        let answer = confirm(&question)
            .map_err(|error| Error::Local(format!("cannot read the terminal: {error}")))?;
        if answer != Some(true) {
            return Err(refused(FLAG, path, &format!("{lacks}: add {LINE} as the first line")));
        }
        data = data.with_first_line().map_err(refuse)?;
    }
    Ok(data.as_str().to_owned())
}

fn confirm_first_line(question: &str) -> io::Result<Option<bool>> {
    if !io::stdin().is_terminal() || !io::stderr().is_terminal() {
        return Ok(None);
    }
    eprint!("{question}");
    io::stderr().flush()?;
    let mut answer = String::new();
    io::stdin().lock().read_line(&mut answer)?;
    Ok(Some(["y", "yes"].contains(&answer.trim().to_ascii_lowercase().as_str())))
}

/// Reads a small file or pipe to EOF.
pub(super) fn read(flag: &str, path: &Path, bytes_max: usize) -> Result<Vec<u8>, Error> {
    let mut bytes = Vec::new();
    File::open(path)
        .and_then(|file| file.take(bytes_max as u64 + 1).read_to_end(&mut bytes))
        .map_err(|e| unreadable(flag, path, &e))?;
    if bytes.is_empty() {
        return Err(refused(flag, path, "is empty"));
    }
    if bytes.len() > bytes_max {
        let why = format!("is too large: at most {} KiB are accepted", bytes_max >> 10);
        return Err(refused(flag, path, &why));
    }
    Ok(bytes)
}

/// An open, non-empty image file.
pub(super) struct ImageFile {
    pub(super) file: File,
    path: PathBuf,
    /// The size when it was opened. Data appended later is not read.
    pub(super) bytes: u64,
}

impl ImageFile {
    /// Opens a regular file that is not empty.
    pub(super) fn open(path: &Path) -> Result<Self, Error> {
        Self::open_for("--file", path)
    }

    /// Like `open`, but errors name the given flag.
    pub(super) fn open_for(flag: &str, path: &Path) -> Result<Self, Error> {
        // Check the type first, because opening a pipe blocks until it has a writer.
        let metadata = std::fs::metadata(path).map_err(|e| unreadable(flag, path, &e))?;
        if metadata.is_dir() {
            return Err(refused(flag, path, "is a directory: a file is expected"));
        }
        if !metadata.is_file() && !metadata.file_type().is_block_device() {
            let why = "is not a regular file or block device";
            return Err(refused(flag, path, why));
        }
        let open = || {
            let mut file = File::open(path)?;
            // A block device's metadata has no length, so seek to its end.
            let bytes = file.seek(io::SeekFrom::End(0))?;
            Ok(Self { file, path: path.to_owned(), bytes })
        };
        let it: Self = open().map_err(|e| unreadable(flag, path, &e))?;
        if it.bytes == 0 {
            return Err(refused(flag, path, "is empty: an image is expected"));
        }
        Ok(it)
    }

    /// Reads one chunk at `offset`, which must be within the file. The last chunk may be shorter.
    pub(super) fn chunk(&self, offset: u64) -> Result<Vec<u8>, Error> {
        let left = usize::try_from(self.bytes - offset).unwrap_or(CHUNK_BYTES);
        let mut data = vec![0; left.min(CHUNK_BYTES)];
        self.file.read_exact_at(&mut data, offset).map_err(|e| {
            let why = match e.kind() {
                io::ErrorKind::UnexpectedEof => "became shorter while it was read".to_owned(),
                _ => format!("cannot be read at byte {offset}: {e}"),
            };
            Error::Local(format!("--file: \"{}\" {why}", self.path.display()))
        })?;
        Ok(data)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: &str = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIKZP user@host";

    fn written(content: &[u8]) -> (tempfile::TempDir, PathBuf) {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("file");
        std::fs::write(&path, content).unwrap();
        (folder, path)
    }

    #[test]
    fn keys_are_lines_as_in_authorized_keys() {
        let with_options = format!("command=\"ls -l\",no-pty {KEY}");
        let text = format!("# mine\n\n{KEY}\r\n{with_options}\necdsa-sha2-nistp256 AAAAE2Vj x\n");
        let (_folder, path) = written(text.as_bytes());
        let expected = [KEY, &with_options, "ecdsa-sha2-nistp256 AAAAE2Vj x"];
        assert_eq!(public_keys(std::slice::from_ref(&path)).unwrap(), expected);
        let error = public_keys(&vec![path; 11]).unwrap_err().to_string();
        assert_eq!(error, "--ssh-key: too many keys (33): at most 32 are accepted");
    }

    /// A private key must not leak, either in a request or in the error.
    #[test]
    fn a_private_key_is_refused_and_not_repeated() {
        let kinds = ["OPENSSH PRIVATE KEY", "RSA PRIVATE KEY", "ENCRYPTED PRIVATE KEY"];
        let armoured = kinds.map(|kind| format!("-----BEGIN {kind}-----\nc2VjcmV0\n"));
        let putty = "PuTTY-User-Key-File-3: ssh-ed25519\nc2VjcmV0\n".to_owned();
        let beside = format!("{KEY}\n{}", armoured[0]);
        for text in armoured.iter().chain([&putty, &beside]) {
            let (_folder, path) = written(text.as_bytes());
            let error = public_keys(&[path]).unwrap_err().to_string();
            assert!(error.contains("contains a private key; expected the public key"), "{error}");
            assert!(!error.contains("c2VjcmV0"), "{error}");
        }
    }

    #[test]
    fn files_that_are_refused_say_why() {
        for (content, expected) in [
            (&b""[..], "is empty"),
            (b"# none\n", "contains no public key; expected one key per line"),
            (b"\nssh-ed25519\n", "contains a line without a public key (line 2)"),
            (b"hello AAAA\n", "contains a line without a public key (line 1)"),
            (&[b'#'; KEYS_BYTES_MAX + 1], "is too large: at most 256 KiB"),
        ] {
            let (_folder, path) = written(content);
            let error = public_keys(&[path]).unwrap_err().to_string();
            assert!(error.contains(expected), "{expected}: {error}");
        }
        for (content, expected) in [
            (&b"caf\xe9"[..], "is binary data; accepted: "),
            (&[b'#'; UserData::BYTES_MAX + 1], "is too large; accepted: at most 64 KiB"),
            (&[0; UserData::FILE_BYTES_MAX + 1], "is too large: at most 256 KiB are accepted"),
        ] {
            let (_folder, path) = written(content);
            let error = user_data(&path).unwrap_err().to_string();
            assert!(error.contains(expected), "{expected}: {error}");
        }
        let (folder, path) = written(&[b'a'; UserData::BYTES_MAX]);
        assert_eq!(user_data(&path).unwrap().len(), UserData::BYTES_MAX);
        let of_folder = user_data(folder.path()).unwrap_err().to_string();
        assert!(of_folder.contains("cannot be read: Is a directory"), "{of_folder}");
        let error = user_data(Path::new("/none/here")).unwrap_err().to_string();
        assert_eq!(error, "--user-data: \"/none/here\" does not exist");
    }

    /// Without confirmation, the error names the missing line.
    #[test]
    fn the_header_is_added_on_confirmation() {
        let (_folder, path) = written(b"packages: [nginx]\n");
        let text = user_data_with(&path, |question| {
            assert!(question.contains("does not start with #cloud-config"), "{question}");
            Ok(Some(true))
        });
        assert_eq!(text.unwrap(), "#cloud-config\npackages: [nginx]\n");
        for answer in [None, Some(false)] {
            let error = user_data_with(&path, |_| Ok(answer)).unwrap_err().to_string();
            assert!(error.ends_with("add #cloud-config as the first line"), "{error}");
        }
        let (_folder, path) = written(b"#!/bin/sh\r\ntrue\r\n");
        let text = user_data_with(&path, |_| panic!("there is nothing to ask"));
        assert_eq!(text.unwrap(), "#!/bin/sh\ntrue\n");
    }

    /// Data appended after opening is not read.
    #[test]
    fn an_image_is_read_in_chunks() {
        let content: Vec<u8> = (0..CHUNK_BYTES as u32 * 2 + 7).map(|n| (n % 251) as u8).collect();
        let (_folder, path) = written(&content);
        let image = ImageFile::open(&path).unwrap();
        std::fs::OpenOptions::new().append(true).open(&path).unwrap().set_len(1 << 22).unwrap();
        let mut read = Vec::new();
        while (read.len() as u64) < image.bytes {
            let chunk = image.chunk(read.len() as u64).unwrap();
            assert!((1..=CHUNK_BYTES).contains(&chunk.len()));
            read.extend(chunk);
        }
        assert!(read == content);
        std::fs::OpenOptions::new().write(true).open(&path).unwrap().set_len(10).unwrap();
        let error = image.chunk(0).unwrap_err().to_string();
        assert!(error.contains("became shorter while it was read"), "{error}");
    }
}
