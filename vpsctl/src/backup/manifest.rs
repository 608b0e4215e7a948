//! The backup manifest: a domain's specification and the block digests of its disks.
//!
//! Manifest files are untrusted input, so every number is validated before use.

use std::{
    fs::File,
    io::{BufRead, BufReader, Read},
    path::Path,
};

use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::{BLOCK_BYTES, Digest, billing::Billing, failed, specification};
use crate::error::Error;

/// The format version. Any other version is rejected.
pub(super) const VERSION: u32 = 1;
/// At one line per block, this allows more than 16 TiB of disks.
const FILE_BYTES_MAX: u64 = 2 << 30;
const DISKS_MAX: usize = 64;
const DISK_BYTES_MAX: u64 = 64 << 40;

/// One backup.
#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct Manifest {
    pub(crate) version: u32,
    /// Must match the file name.
    pub(crate) name: String,
    /// `domains/{id}` and its uid.
    pub(crate) domain: String,
    pub(crate) domain_uid: String,
    /// RFC 3339.
    pub(crate) snapshot_time: String,
    /// Whether the guest agent froze the filesystems for the snapshot.
    pub(crate) quiesced: bool,
    /// Encoded by [`specification`]. Absent in backups from older versions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) specification: Option<serde_json::Value>,
    #[serde(default)]
    pub(crate) billing: Billing,
    pub(crate) disks: Vec<ManifestDisk>,
}

/// One disk of a backup.
#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct ManifestDisk {
    /// The source volume, `volumes/{id}`.
    pub(crate) volume: String,
    pub(crate) pool: String,
    pub(crate) size_bytes: u64,
    /// In ascending order. Blocks outside any run are zeros.
    runs: Vec<Run>,
    /// Covers the size and the runs. Absent in backups from before 0.5.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    checksum: Option<Digest>,
}

/// Consecutive non-zero blocks.
#[derive(Debug, Deserialize, Serialize)]
struct Run {
    first_block: u64,
    digests: Vec<Digest>,
}

impl Manifest {
    /// Creates a manifest without disks.
    pub(crate) fn new(
        name: String,
        domain: &drover_proto::v1::Domain,
        taken: &prost_types::Timestamp,
        quiesced: bool,
    ) -> Result<Self, Error> {
        Ok(Self {
            version: VERSION,
            name,
            domain: domain.name.clone(),
            domain_uid: domain.uid.clone(),
            snapshot_time: taken.to_string(),
            quiesced,
            specification: specification::to_json(domain)?,
            billing: Billing::of(domain),
            disks: Vec::new(),
        })
    }

    /// Sort key: snapshot time, then name.
    pub(super) fn age_key(&self) -> (String, String) {
        (self.snapshot_time.clone(), self.name.clone())
    }

    pub(super) fn read(path: &Path, name: &str) -> Result<Self, Error> {
        let wrong = |why: String| Error::Local(format!("\"{}\": {why}", path.display()));
        let file = File::open(path).map_err(|e| match e.kind() {
            std::io::ErrorKind::NotFound => Error::Missing(format!(
                "there is no backup {name}: \"{}\" does not exist",
                path.display()
            )),
            _ => failed(path, &e),
        })?;
        let mut file = BufReader::new(file.take(FILE_BYTES_MAX));
        // Some editors put a byte-order mark in front.
        if file.fill_buf().map_err(|e| failed(path, &e))?.starts_with(b"\xef\xbb\xbf") {
            file.consume(3);
        }
        let manifest: Self = serde_json::from_reader(file)
            .map_err(|e| wrong(format!("invalid backup manifest: {e}")))?;
        manifest.checked(name).map_err(wrong)
    }

    fn checked(self, name: &str) -> Result<Self, String> {
        if self.version != VERSION {
            return Err(format!(
                "version: {} is not supported (expected {VERSION}); try a newer vpsctl",
                self.version
            ));
        }
        if self.name != name {
            return Err(format!("name: {:?} does not match the file name", self.name));
        }
        if self.disks.len() > DISKS_MAX {
            return Err(format!("disks: {} exceeds the maximum of {DISKS_MAX}", self.disks.len()));
        }
        for (place, disk) in self.disks.iter().enumerate() {
            disk.check().map_err(|e| format!("disks[{place}].{e}"))?;
        }
        Ok(self)
    }

    pub(super) fn to_bytes(&self) -> Result<Vec<u8>, Error> {
        let mut bytes = serde_json::to_vec_pretty(self).map_err(|e| {
            Error::Local(format!("cannot encode the manifest of {}: {e}", self.name))
        })?;
        bytes.push(b'\n');
        Ok(bytes)
    }

    /// The total size of all disks.
    pub(crate) fn size_bytes(&self) -> u64 {
        self.disks.iter().map(|disk| disk.size_bytes).sum()
    }

    /// The number of non-zero blocks.
    pub(crate) fn block_count(&self) -> u64 {
        self.disks.iter().map(|disk| disk.digests().count() as u64).sum()
    }

    /// The JSON output. Omits the digests, and the user data, which may contain secrets.
    pub(crate) fn view(&self) -> serde_json::Value {
        let disks: Vec<_> = self
            .disks
            .iter()
            .map(|disk| {
                serde_json::json!({
                    "volume": disk.volume,
                    "pool": disk.pool,
                    "size_bytes": disk.size_bytes,
                    "block_count": disk.digests().count(),
                })
            })
            .collect();
        let mut specification = self.specification.clone();
        if let Some(spec) = specification.as_mut().filter(|spec| spec.is_object())
            && let Some(seed) = spec["cloud_init"].as_object_mut()
        {
            seed.remove("user_data");
        }
        serde_json::json!({
            "name": self.name,
            "domain": self.domain,
            "domain_uid": self.domain_uid,
            "snapshot_time": self.snapshot_time,
            "quiesced": self.quiesced,
            "specification": specification,
            "billing": self.billing,
            "disks": disks,
        })
    }
}

impl ManifestDisk {
    /// Creates a disk from one digest per block, with `None` for zero blocks.
    pub(crate) fn new(
        volume: &str,
        pool: &str,
        size_bytes: u64,
        blocks: &[Option<Digest>],
    ) -> Self {
        let mut runs: Vec<Run> = Vec::new();
        let mut follows = false;
        for (index, digest) in blocks.iter().enumerate() {
            match (digest, runs.last_mut().filter(|_| follows)) {
                (Some(digest), Some(run)) => run.digests.push(*digest),
                (Some(digest), None) => {
                    runs.push(Run { first_block: index as u64, digests: vec![*digest] });
                }
                (None, _) => {}
            }
            follows = digest.is_some();
        }
        let checksum = Some(checksum(size_bytes, &runs));
        Self { volume: volume.to_owned(), pool: pool.to_owned(), size_bytes, runs, checksum }
    }

    fn check(&self) -> Result<(), String> {
        if self.size_bytes == 0 || self.size_bytes > DISK_BYTES_MAX {
            return Err(format!("size_bytes: {} is not in 1 to {DISK_BYTES_MAX}", self.size_bytes));
        }
        let mut next = 0;
        for run in &self.runs {
            let end = run.first_block.checked_add(run.digests.len() as u64);
            match end.filter(|end| run.first_block >= next && *end <= self.block_total()) {
                Some(end) => next = end,
                None => {
                    return Err(format!(
                        "runs: {} blocks from {} are out of order or beyond the end of the disk",
                        run.digests.len(),
                        run.first_block
                    ));
                }
            }
        }
        if self.checksum.is_some_and(|stored| stored != checksum(self.size_bytes, &self.runs)) {
            return Err(
                "checksum: the size or the list of blocks has changed since the backup".into()
            );
        }
        Ok(())
    }

    /// The number of blocks, including zero blocks.
    pub(crate) fn block_total(&self) -> u64 {
        self.size_bytes.div_ceil(BLOCK_BYTES as u64)
    }

    /// The digests of non-zero blocks in disk order, including duplicates.
    pub(crate) fn digests(&self) -> impl Iterator<Item = Digest> + '_ {
        self.runs.iter().flat_map(|run| run.digests.iter().copied())
    }

    /// One digest per block, with `None` for zero blocks.
    pub(crate) fn blocks(&self) -> Vec<Option<Digest>> {
        let mut blocks = vec![None; usize::try_from(self.block_total()).unwrap_or(0)];
        for run in &self.runs {
            let first = usize::try_from(run.first_block).unwrap_or(usize::MAX);
            for (block, digest) in blocks.iter_mut().skip(first).zip(&run.digests) {
                *block = Some(*digest);
            }
        }
        blocks
    }
}

/// Without it, a changed digit would move intact blocks to other offsets, and pass a verification.
fn checksum(size_bytes: u64, runs: &[Run]) -> Digest {
    let mut hash = Sha256::new_with_prefix(size_bytes.to_le_bytes());
    for run in runs {
        for (number, digest) in (run.first_block..).zip(&run.digests) {
            hash.update(number.to_le_bytes());
            hash.update(digest.0);
        }
    }
    Digest(hash.finalize().into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn digest(value: u8) -> Digest {
        Digest([value; 32])
    }

    /// Runs omit zero blocks and preserve each block's position.
    #[test]
    fn blocks_round_trip_through_runs() {
        let blocks = [None, Some(digest(1)), Some(digest(2)), None, None, Some(digest(1)), None];
        let disk = ManifestDisk::new("volumes/a", "ssd", 7 << 20, &blocks);
        assert_eq!(disk.runs.len(), 2);
        assert_eq!(disk.blocks(), blocks);
        assert_eq!(disk.digests().collect::<Vec<_>>(), [digest(1), digest(2), digest(1)]);
        assert_eq!(ManifestDisk::new("volumes/a", "ssd", 1, &[None]).blocks(), [None]);
    }

    /// The error for an edited or corrupt manifest names the invalid field.
    #[test]
    fn invalid_manifests_are_rejected() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("a.json");
        let manifest = Manifest {
            version: VERSION,
            name: "a".to_owned(),
            domain: "domains/web1".to_owned(),
            domain_uid: "u".to_owned(),
            snapshot_time: "2026-11-23T01:16:00Z".to_owned(),
            quiesced: true,
            specification: None,
            billing: Billing::default(),
            disks: vec![ManifestDisk::new("volumes/a", "ssd", 2 << 20, &[Some(digest(1)), None])],
        };
        let good = String::from_utf8(manifest.to_bytes().unwrap()).unwrap();
        std::fs::write(&path, &good).unwrap();
        assert_eq!(Manifest::read(&path, "a").unwrap().view(), manifest.view());
        assert_eq!(manifest.view()["disks"][0]["block_count"], 1);
        std::fs::write(&path, format!("\u{feff}{}", good.replace('\n', "\r\n"))).unwrap();
        assert_eq!(Manifest::read(&path, "a").unwrap().view(), manifest.view());
        std::fs::write(&path, good.replace("checksum", "unknown_to_older_releases")).unwrap();
        Manifest::read(&path, "a").unwrap();
        let hex = digest(1).to_string();
        for (from, to, expected) in [
            ("{", "", "invalid backup manifest"),
            ("\"version\": 1", "\"version\": 2", "version: 2 is not supported (expected 1)"),
            ("\"name\": \"a\"", "\"name\": \"b\"", "name: \"b\" does not match the file name"),
            ("2097152", "0", "disks[0].size_bytes: 0 is not in 1 to"),
            ("2097152", "18446744073709551615", "disks[0].size_bytes: "),
            ("\"first_block\": 0", "\"first_block\": 2", "disks[0].runs: 1 blocks from 2"),
            ("\"first_block\": 0", "\"first_block\": 18446744073709551615", "disks[0].runs: "),
            ("\"first_block\": 0", "\"first_block\": 1", "disks[0].checksum: "),
            ("2097152", "2097153", "disks[0].checksum: "),
            (&hex, "01", "invalid digest \"01\""),
        ] {
            std::fs::write(&path, good.replacen(from, to, 1)).unwrap();
            let error = Manifest::read(&path, "a").unwrap_err().to_string();
            assert!(error.contains(expected), "{expected}: {error}");
        }
    }

    /// A manifest that is accepted can be listed and restored.
    #[test]
    fn fuzz_local_backup_manifest() {
        use drover_proto::v1::{CloudInit, Domain, DomainSpec};
        let spec = DomainSpec { cloud_init: Some(CloudInit::default()), ..DomainSpec::default() };
        let domain = Domain { spec: Some(spec), ..Domain::default() };
        let mut manifest = Manifest::new("a".into(), &domain, &Default::default(), true).unwrap();
        manifest.disks.push(ManifestDisk::new(
            "volumes/a",
            "ssd",
            2 << 20,
            &[Some(digest(1)), None],
        ));
        let seeds = [manifest.specification.clone(), Some(serde_json::json!({}))].map(|spec| {
            manifest.specification = spec;
            serde_json::to_vec(&manifest).unwrap()
        });
        drover_fuzz::run("local_backup_manifest", seeds, |input| {
            let read = serde_json::from_slice::<Manifest>(input).ok();
            let Some(manifest) = read.and_then(|read| read.checked("a").ok()) else { return };
            manifest.view();
            manifest.specification.iter().for_each(|spec| drop(specification::from_json(spec)));
            for disk in manifest.disks.iter().filter(|disk| disk.block_total() < 1 << 16) {
                assert!(disk.blocks().into_iter().flatten().eq(disk.digests()));
            }
        });
    }
}
