//! The few fields of a backup that schedules, retention and metrics need. They stay uncompressed,
//! so that a scan of all backups neither decompresses nor decodes a row.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use drover_proto::v1::BackupState;
use prost::Message as _;
use prost_types::Timestamp;

use super::Row;

/// A subset of `BackupRecord`'s fields.
#[derive(prost::Message)]
struct RecordFields {
    #[prost(string, tag = "2")]
    target: String,
    #[prost(message, optional, tag = "4")]
    content: Option<ContentFields>,
    #[prost(enumeration = "BackupState", tag = "5")]
    state: i32,
    #[prost(message, optional, tag = "8")]
    job: Option<()>,
    #[prost(message, optional, tag = "12")]
    verify_time: Option<Timestamp>,
    #[prost(int64, tag = "15")]
    retry_clock_ms: i64,
}

/// A subset of `BackupContent`'s fields.
#[derive(prost::Message)]
struct ContentFields {
    #[prost(string, tag = "2")]
    domain_uid: String,
    #[prost(message, optional, tag = "3")]
    time: Option<Timestamp>,
    #[prost(bool, tag = "4")]
    scheduled: bool,
    #[prost(message, optional, tag = "6")]
    spec: Option<SpecFields>,
    #[prost(message, repeated, tag = "7")]
    disks: Vec<()>,
    #[prost(bool, tag = "13")]
    by_tenant: bool,
    #[prost(int64, tag = "15")]
    transfer_clock_ms: i64,
}

/// A subset of `DomainSpec`'s fields.
#[derive(prost::Message)]
struct SpecFields {
    #[prost(btree_map = "string, string", tag = "8")]
    labels: BTreeMap<String, String>,
}

/// The fields that are the same in most backups of a domain, which therefore share them.
#[derive(Debug, PartialEq)]
pub(crate) struct BackupOrigin {
    pub target: String,
    pub domain_uid: String,
    /// The domain's label `tenant`.
    pub tenant: String,
    pub transfer_clock_ms: i64,
}

/// The uncompressed fields of a backup. Times are in Unix milliseconds.
#[derive(Debug)]
pub(crate) struct BackupHead {
    pub id: String,
    pub origin: Arc<BackupOrigin>,
    pub state: BackupState,
    pub time_ms: i64,
    pub verify_ms: Option<i64>,
    pub retry_clock_ms: i64,
    pub scheduled: bool,
    pub by_tenant: bool,
    /// It is being created, or has a job.
    pub is_active: bool,
    /// It only records why a scheduled backup could not begin.
    pub is_refused: bool,
    pub create_revision: u64,
    pub(super) mod_revision: u64,
    /// The position of the encoded record in its block.
    pub(super) bytes: Range<u32>,
}

impl BackupHead {
    /// The head of the row that follows `earlier` in a block.
    pub(super) fn new(id: String, row: &Row, earlier: &[Self]) -> Self {
        // A damaged row is reported by the check of the content hash, which comes later.
        let record = RecordFields::decode(&*row.value).unwrap_or_default();
        let (state, content) = (record.state(), record.content.unwrap_or_default());
        let origin = BackupOrigin {
            target: record.target,
            domain_uid: content.domain_uid,
            tenant: content.spec.and_then(|mut it| it.labels.remove("tenant")).unwrap_or_default(),
            transfer_clock_ms: content.transfer_clock_ms,
        };
        let same = earlier.iter().rfind(|head| *head.origin == origin);
        let start = earlier.last().map_or(0, |head| head.bytes.end);
        Self {
            id,
            origin: same.map_or_else(|| Arc::new(origin), |head| head.origin.clone()),
            state,
            time_ms: unix_ms(content.time.unwrap_or_default()),
            verify_ms: record.verify_time.map(unix_ms),
            retry_clock_ms: record.retry_clock_ms,
            scheduled: content.scheduled,
            by_tenant: content.by_tenant,
            is_active: record.job.is_some() || state == BackupState::Creating,
            is_refused: state == BackupState::Failed && content.disks.is_empty(),
            create_revision: row.create_revision,
            mod_revision: row.mod_revision,
            bytes: start..start + row.value.len() as u32,
        }
    }
}

pub(crate) fn unix_ms(time: Timestamp) -> i64 {
    time.seconds.saturating_mul(1000).saturating_add(i64::from(time.nanos / 1_000_000))
}
