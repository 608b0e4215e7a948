//! Tests with the real `swtpm`, through the registers.

use std::io::{Read, Write};
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;

use drover_tpm_state::{SLOTS, new_volume, swtpm};
use tempfile::{NamedTempFile, TempDir};

use super::*;
use crate::virtio::tests::wait_until;

const ID: Uuid = Uuid::from_u128(1);
const STARTUP: &str = "8001 00000144 0000";
const SHUTDOWN: &str = "8001 00000145 0000";
/// Defines NV index 0x01000001 with four bytes, as the owner with an empty password.
const DEFINE: &str =
    "8002 0000012a 40000001 00000009 400000090000000000 0000 000e 01000001 000b 00020002 0000 0004";
const WRITE: &str = "8002 00000137 40000001 01000001 00000009 400000090000000000 0004";
const READ: &str = "8002 0000014e 40000001 01000001 00000009 400000090000000000 0004 0000";
/// Extends and reads PCR 16, with SHA-256.
const EXTEND: &str = "8002 00000182 00000010 00000009 400000090000000000 00000001 000b";
const READ_PCR: &str = "8001 0000017e 00000001 000b 03 000001";

/// A VMM process with a TPM.
struct Host {
    tpm: Tpm,
    _files: TempDir,
}

fn volume() -> NamedTempFile {
    let file = NamedTempFile::new().unwrap();
    file.as_file().set_len(1 << 20).unwrap();
    file
}

fn open(file: &NamedTempFile) -> Arc<Volume> {
    Arc::new(Volume::open(file.path(), false).unwrap())
}

fn encode(command: &str) -> Vec<u8> {
    let bytes = hex::decode(command.replace(' ', "")).unwrap();
    [&bytes[..2], &(bytes.len() as u32 + 4).to_be_bytes(), &bytes[2..]].concat()
}

impl Host {
    fn new(id: Uuid, file: Option<&NamedTempFile>) -> Self {
        let files = tempfile::tempdir().unwrap();
        // SAFETY: the closure does nothing.
        let emulator = unsafe { Emulator::spawn(files.path(), || Ok(())) };
        let emulator = emulator.expect("scripts/setup installs swtpm");
        let tpm = Tpm::new(Arc::new(Mutex::new(emulator)), id, file.map(open)).unwrap();
        Self { tpm, _files: files }
    }

    fn booted(id: Uuid, file: Option<&NamedTempFile>) -> Self {
        let host = Self::new(id, file);
        host.tpm.power_on().unwrap();
        assert_eq!(host.run(STARTUP).0, 0);
        host
    }

    /// Sends a command, given in hexadecimal without its length. Returns the code and the rest.
    fn run(&self, command: &str) -> (u32, String) {
        self.send(&encode(command))
    }

    fn send(&self, command: &[u8]) -> (u32, String) {
        self.tpm.write(register::BUFFER, command);
        self.tpm.write(register::START, &[1, 0, 0, 0]);
        wait_until("the response", || {
            let mut busy = [0];
            self.tpm.read(register::START, &mut busy);
            busy == [0]
        });
        let mut response = [0; 256];
        self.tpm.read(register::BUFFER, &mut response);
        let number = |at: usize| u32::from_be_bytes(response[at..at + 4].try_into().unwrap());
        (number(6), hex::encode(&response[HEADER_BYTES..number(2) as usize]))
    }

    fn write(&self, secret: &str) {
        self.run(DEFINE);
        assert_eq!(self.run(&format!("{WRITE} {secret} 0000")).0, 0);
    }

    fn secret(&self) -> Option<String> {
        let (code, rest) = self.run(READ);
        (code == 0).then(|| rest[12..20].to_owned())
    }
}

#[test]
fn the_permanent_state_follows_the_volume_but_not_into_a_copy() {
    let file = volume();
    Host::booted(ID, Some(&file)).write("5ec2e701");
    assert_eq!(Host::booted(ID, Some(&file)).secret().unwrap(), "5ec2e701");

    assert_eq!(Host::booted(Uuid::from_u128(2), Some(&file)).secret(), None);
    let content = hex::encode(std::fs::read(file.path()).unwrap());
    assert!(!content.contains("5ec2e701"), "the copy keeps the original's secrets");
}

/// Writes a secret to the TPM of another platform, whose `swtpm` has these options. Returns the
/// content of its file `name`.
fn state_elsewhere(options: &str, name: &str) -> Vec<u8> {
    let files = tempfile::tempdir().unwrap();
    std::fs::write(files.path().join("key"), "ab".repeat(16)).unwrap();
    let line = format!(
        "socket --tpm2 --server type=unixio,path=DIR/socket --terminate \
         --flags not-need-init,startup-clear --tpmstate {options}"
    );
    let line = line.replace("DIR", files.path().to_str().unwrap());
    let mut command = std::process::Command::new(drover_vmm_api::host::SWTPM);
    let mut process = command.args(line.split(' ')).spawn().unwrap();
    let socket = std::cell::OnceCell::new();
    wait_until("swtpm's socket", || {
        UnixStream::connect(files.path().join("socket")).is_ok_and(|new| socket.set(new).is_ok())
    });
    let mut socket = socket.into_inner().unwrap();
    socket.set_read_timeout(Some(PAUSE_WAIT_MAX)).unwrap();
    for command in [DEFINE, &format!("{WRITE} 5ec2e703 0000"), SHUTDOWN] {
        socket.write_all(&encode(command)).unwrap();
        let mut response = [0; 64];
        assert!(socket.read(&mut response).unwrap() >= HEADER_BYTES && response[6..10] == [0; 4]);
    }
    process.kill().unwrap();
    process.wait().unwrap();
    std::fs::read(files.path().join(name)).unwrap()
}

#[test]
fn the_states_of_libvirt_and_proxmox_are_imported() {
    for (options, name) in
        [("dir=DIR", swtpm::PERMANENT_FILE), ("backend-uri=file://DIR/state", "state")]
    {
        let state = swtpm::export(&state_elsewhere(options, name)).unwrap();
        let file = volume();
        file.as_file().write_all_at(&new_volume(Vec::new(), ID, state), 0).unwrap();
        assert_eq!(Host::booted(ID, Some(&file)).secret().unwrap(), "5ec2e703", "{options}");
    }
    let encrypted = state_elsewhere("dir=DIR --key file=DIR/key", swtpm::PERMANENT_FILE);
    assert_eq!(swtpm::export(&encrypted), Err(swtpm::Error::Encrypted));
}

#[test]
fn a_torn_write_leaves_the_previous_state() {
    let file = volume();
    let volume = open(&file);
    for state in [b"first", b"older", b"newer"] {
        store::save(&volume, ID, state).unwrap();
    }
    assert_eq!(store::load(&volume, ID).unwrap().unwrap(), b"newer");
    volume.write_at(b"x", SLOTS[0] + 34).unwrap();
    assert_eq!(store::load(&volume, ID).unwrap().unwrap(), b"older");
}

#[test]
fn pcrs_survive_a_migration_and_end_with_a_reboot() {
    let (source, file) = (Host::booted(ID, None), volume());
    let blank = source.run(READ_PCR).1;
    source.write("5ec2e702");
    assert_eq!(source.run(&format!("{EXTEND} {}", "ab".repeat(32))).0, 0);
    let extended = source.run(READ_PCR);
    assert_ne!(extended.1, blank);
    source.tpm.pause().unwrap();

    let host = Host::new(ID, None);
    host.tpm.restore(&MachineState { sections: vec![source.tpm.save().unwrap()] }).unwrap();
    host.tpm.keep_in(open(&file)).unwrap();
    assert_eq!(host.run(READ_PCR), extended);
    host.tpm.power_on().unwrap();
    assert_eq!(host.run(STARTUP).0, 0);
    assert!(host.run(READ_PCR).1.ends_with(&"00".repeat(32)));
    assert_eq!(host.secret().unwrap(), "5ec2e702");
}

#[test]
fn malformed_commands_get_an_error_and_change_nothing() {
    let host = Host::booted(ID, None);
    assert_eq!(host.send(&[0, 0, 0, 8, 4, 0, 0, 0, 10, 0]).0, BAD_TAG);
    for length in [0, 9, BUFFER_BYTES as u32 + 1, u32::MAX] {
        assert_eq!(host.send(&[&[0x80, 1], &length.to_be_bytes()[..]].concat()).0, COMMAND_SIZE);
    }
    assert_ne!(host.run(&format!("8001 0000017b {}", "ff".repeat(BUFFER_BYTES - 10))).0, 0);
    host.tpm.write(0xffc, &[1; 8]);
    assert_eq!(host.run(READ_PCR).0, 0);
}
