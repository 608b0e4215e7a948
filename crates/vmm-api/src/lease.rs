//! A domain's lease: the time until which its guest may run on this node (I1).
//!
//! The lease is a small file that the agent writes through a [`LeaseFile`], and that the VMM maps
//! read-only as a [`Lease`]. It holds two 64-bit words in the host's byte order:
//!
//! | word | content |
//! | --- | --- |
//! | 0 | the [`Deadline`], in nanoseconds of `CLOCK_BOOTTIME` |
//! | 1 | the lease generation that is in force. Only the agent reads it, after a restart |
//!
//! The VMM compares the deadline with the clock by itself, so the guest stops in time whatever
//! happens to the agent. `CLOCK_BOOTTIME` keeps counting while the host is suspended.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use drover_atomic_file::AtomicFile;
use rustix::mm::{MapFlags, ProtFlags, mmap, munmap};
use rustix::time::{ClockId, clock_gettime};

/// The environment variable that names the lease file. Older VMMs ignore it, whereas they reject
/// the equivalent flag, `--lease`.
pub const VARIABLE: &str = "DROVER_VMM_LEASE";
/// A VMM reads the deadline at least this often. It therefore takes up to this long to notice that
/// an unlimited lease has become limited.
pub const RECHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The interval at which the threads of a VMM check whether an expired lease has been extended.
pub const POLL_INTERVAL: Duration = Duration::from_millis(50);

const FILE_BYTES: usize = size_of::<Words>();
const DEADLINE: usize = 0;
const GENERATION: usize = 1;

type Words = [AtomicU64; 2];

/// A point in time on the host's `CLOCK_BOOTTIME`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Deadline(u64);

impl Deadline {
    /// The deadline of a guest that waits for its first lease.
    pub const PASSED: Self = Self(0);
    /// The deadline of a guest that needs no lease.
    pub const UNLIMITED: Self = Self(u64::MAX);

    /// The current time.
    pub fn now() -> Self {
        // An unusable clock reading expires every limited lease.
        Self::PASSED.after(clock_gettime(ClockId::Boottime).try_into().unwrap_or(Duration::MAX))
    }

    /// The time that is `duration` later. It is never [`Self::UNLIMITED`].
    #[must_use]
    pub fn after(self, duration: Duration) -> Self {
        let nanoseconds = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        Self(self.0.saturating_add(nanoseconds).min(u64::MAX - 1))
    }

    /// The time from `earlier` to this point; zero if that is later.
    pub fn since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }

    /// Whether the time has come.
    pub fn has_passed(self) -> bool {
        self != Self::UNLIMITED && self <= Self::now()
    }
}

/// A read-only view of a lease file. The default has no file, and is unlimited.
#[derive(Debug, Clone, Default)]
pub struct Lease(Option<Arc<Mapping>>);

impl Lease {
    /// Maps the file. It is opened read-only, so that not even a compromised VMM can change it.
    pub fn open(path: &Path) -> io::Result<Self> {
        Ok(Self(Some(Arc::new(Mapping::new(&File::open(path)?, ProtFlags::READ)?))))
    }

    /// Whether there is a file, whose deadline may change.
    pub fn has_file(&self) -> bool {
        self.0.is_some()
    }

    /// The current deadline.
    pub fn deadline(&self) -> Deadline {
        self.0.as_ref().map_or(Deadline::UNLIMITED, |file| Deadline(file.load(DEADLINE)))
    }

    /// Whether the guest must stand still.
    pub fn is_expired(&self) -> bool {
        self.deadline().has_passed()
    }
}

/// The agent's side of a lease file.
#[derive(Debug)]
pub struct LeaseFile(Mapping);

impl LeaseFile {
    /// Creates a new file. A VMM that has mapped a previous file at this path keeps that one.
    pub fn create(path: &Path, deadline: Deadline) -> io::Result<Self> {
        AtomicFile::new(path).volatile().write_with(|file| {
            file.write_all(&[deadline.0.to_ne_bytes(), [0; 8]].concat())?;
            Mapping::new(file, ProtFlags::READ | ProtFlags::WRITE).map(Self)
        })
    }

    /// Opens an existing file without changing it.
    pub fn open(path: &Path) -> io::Result<Self> {
        let file = OpenOptions::new().read(true).write(true).open(path)?;
        Mapping::new(&file, ProtFlags::READ | ProtFlags::WRITE).map(Self)
    }

    /// The current deadline.
    pub fn deadline(&self) -> Deadline {
        Deadline(self.0.load(DEADLINE))
    }

    /// Replaces the deadline atomically.
    pub fn set_deadline(&self, deadline: Deadline) {
        self.0.words()[DEADLINE].store(deadline.0, Ordering::SeqCst);
    }

    /// The lease generation that is in force; 0 for none.
    pub fn generation(&self) -> u64 {
        self.0.load(GENERATION)
    }

    /// Records the lease generation that is in force.
    pub fn set_generation(&self, generation: u64) {
        self.0.words()[GENERATION].store(generation, Ordering::SeqCst);
    }
}

/// A shared mapping of a lease file.
#[derive(Debug)]
struct Mapping(*mut Words);

// SAFETY: the mapping is valid on all threads, and is only accessed atomically.
unsafe impl Send for Mapping {}
// SAFETY: as above.
unsafe impl Sync for Mapping {}

impl Mapping {
    fn new(file: &File, access: ProtFlags) -> io::Result<Self> {
        // Accessing an empty file's mapping would raise SIGBUS.
        if file.metadata()?.len() < FILE_BYTES as u64 {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "too short for a lease file"));
        }
        let anywhere = std::ptr::null_mut();
        // SAFETY: the kernel chooses an unused address.
        let start = unsafe { mmap(anywhere, FILE_BYTES, access, MapFlags::SHARED, file, 0) }?;
        Ok(Self(start.cast()))
    }

    fn words(&self) -> &Words {
        // SAFETY: the mapping is page-aligned, large enough, and lives as long as `self`.
        unsafe { &*self.0 }
    }

    fn load(&self, word: usize) -> u64 {
        // Only relaxed loads are defined on read-only memory.
        self.words()[word].load(Ordering::Relaxed)
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: no reference into the mapping outlives `self`.
        let _ = unsafe { munmap(self.0.cast(), FILE_BYTES) };
    }
}

#[cfg(test)]
mod tests {
    use rustix::mm::{MprotectFlags, mprotect};

    use super::*;

    #[test]
    fn the_vmm_sees_each_deadline_of_its_own_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("lease");
        let file = LeaseFile::create(&path, Deadline::PASSED).unwrap();
        let lease = Lease::open(&path).unwrap();
        assert!(lease.is_expired() && !Lease::default().is_expired());
        file.set_deadline(Deadline::now().after(Duration::from_secs(3600)));
        file.set_generation(7);
        assert!(!lease.is_expired());

        drop(file);
        let file = LeaseFile::open(&path).unwrap();
        assert_eq!((file.deadline(), file.generation()), (lease.deadline(), 7));
        file.set_deadline(Deadline::now());
        assert!(lease.is_expired());
        LeaseFile::create(&path, Deadline::UNLIMITED).unwrap();
        assert!(lease.is_expired(), "the next VMM's lease must not release this one");
    }

    #[test]
    fn the_vmm_cannot_make_its_mapping_writable() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("lease");
        LeaseFile::create(&path, Deadline::PASSED).unwrap();
        let mapping = Lease::open(&path).unwrap().0.unwrap();
        let access = MprotectFlags::READ | MprotectFlags::WRITE;
        // SAFETY: the range is the live mapping.
        let changed = unsafe { mprotect(mapping.0.cast(), FILE_BYTES, access) };
        assert_eq!(changed, Err(rustix::io::Errno::ACCESS));
    }

    #[test]
    fn an_empty_file_is_refused_and_no_duration_is_unlimited() {
        let empty = tempfile::NamedTempFile::new().unwrap();
        assert_eq!(Lease::open(empty.path()).unwrap_err().kind(), io::ErrorKind::InvalidData);
        assert!(Deadline::now().after(Duration::MAX) < Deadline::UNLIMITED);
    }
}
