//! Finds messages in the guest kernel's log that indicate faulty virtual hardware.

use std::fs::File;
use std::io::{ErrorKind, Read as _};
use std::os::unix::fs::OpenOptionsExt as _;

use crate::{Result, context};

const SYMPTOMS: [&str; 7] = [
    "WARNING: CPU",
    "BUG:",
    "unchecked MSR",
    "detected stall",
    "I/O error",
    "skew is too large",
    "ACPI Error",
];
/// The kernel's limit for one record of `/dev/kmsg`.
const RECORD_BYTES_MAX: usize = 8192;

/// A position in the log.
pub(crate) struct KernelLog(File);

impl KernelLog {
    pub(crate) fn open() -> Result<Self> {
        let file = File::options().read(true).custom_flags(libc::O_NONBLOCK).open("/dev/kmsg");
        file.map(Self).map_err(context("/dev/kmsg"))
    }

    /// Reads the messages since the last check.
    pub(crate) fn check(&mut self) -> Result<String> {
        let (mut record, mut found) = ([0; RECORD_BYTES_MAX], Vec::new());
        loop {
            let length = match self.0.read(&mut record) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                read => read.map_err(context("/dev/kmsg"))?,
            };
            let text = String::from_utf8_lossy(&record[..length]);
            let message = text.lines().next().and_then(|line| Some(line.split_once(';')?.1));
            let is_symptom = |message: &&str| SYMPTOMS.iter().any(|text| message.contains(text));
            found.extend(message.filter(is_symptom).map(str::to_owned));
        }
        match found.first() {
            None => Ok("no hardware faults in the guest's log".into()),
            Some(first) => Err(format!("{first} (message 1 of {})", found.len())),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::OwnedFd;
    use std::os::unix::net::UnixDatagram;

    use super::*;

    #[test]
    fn a_symptom_is_reported_once() {
        let (kernel, reader) = UnixDatagram::pair().unwrap();
        reader.set_nonblocking(true).unwrap();
        let mut log = KernelLog(OwnedFd::from(reader).into());
        kernel.send(b"6,1,0,-;virtio_blk virtio1: [vda] 32768 blocks\n").unwrap();
        kernel.send(b"3,2,0,-;I/O error, dev vda, sector 8\n SUBSYSTEM=block\n").unwrap();
        assert_eq!(log.check().unwrap_err(), "I/O error, dev vda, sector 8 (message 1 of 1)");
        log.check().unwrap();
    }
}
