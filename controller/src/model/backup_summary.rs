//! The few fields of a backup that schedules and retention need. Scans of all backups read these,
//! because decoding the domain's specification in each row would take most of their time.

use drover_proto::v1::BackupState;
use prost::Message as _;
use prost_types::Timestamp;

use super::BackupRecord;
use super::backups::unix_ms;
use crate::store::{KeyedRow, Row, Versioned};

/// A subset of [`BackupRecord`]'s fields.
#[derive(prost::Message)]
struct Head {
    #[prost(string, tag = "2")]
    target: String,
    #[prost(message, optional, tag = "4")]
    content: Option<ContentHead>,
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
struct ContentHead {
    #[prost(string, tag = "2")]
    domain_uid: String,
    #[prost(message, optional, tag = "3")]
    time: Option<Timestamp>,
    #[prost(bool, tag = "4")]
    scheduled: bool,
    #[prost(bool, tag = "13")]
    by_tenant: bool,
}

/// A backup that is only partly decoded. Times are in Unix milliseconds.
pub(crate) struct BackupSummary {
    pub id: String,
    pub target: String,
    pub domain_uid: String,
    pub state: BackupState,
    pub time_ms: i64,
    pub verify_ms: Option<i64>,
    pub retry_clock_ms: i64,
    pub scheduled: bool,
    pub by_tenant: bool,
    /// It is being created, or has a job.
    pub is_active: bool,
    row: Row,
}

impl BackupSummary {
    pub(super) fn new((id, row): KeyedRow) -> Self {
        let head = Head::decode(&*row.value).expect("the table holds backup records");
        let (state, content) = (head.state(), head.content.unwrap_or_default());
        Self {
            id,
            target: head.target,
            domain_uid: content.domain_uid,
            state,
            time_ms: unix_ms(content.time.unwrap_or_default()),
            verify_ms: head.verify_time.map(unix_ms),
            retry_clock_ms: head.retry_clock_ms,
            scheduled: content.scheduled,
            by_tenant: content.by_tenant,
            is_active: head.job.is_some() || state == BackupState::Creating,
            row,
        }
    }

    pub(crate) fn create_revision(&self) -> u64 {
        self.row.create_revision
    }

    /// Decodes the whole row.
    pub(crate) fn read(&self) -> Versioned<BackupRecord> {
        self.row.read()
    }
}

#[cfg(test)]
mod tests {
    use super::super::{BackupContent, BackupJob};
    use super::*;

    #[test]
    fn a_summary_has_the_fields_of_its_record() {
        for flag in [false, true] {
            let time = |seconds| Some(Timestamp { seconds, nanos: 5_000_000 });
            let backup = BackupRecord {
                target: "s3".into(),
                content: Some(BackupContent {
                    domain_uid: "uid".into(),
                    time: time(1),
                    scheduled: flag,
                    by_tenant: !flag,
                    ..Default::default()
                }),
                state: BackupState::Damaged.into(),
                job: flag.then(|| BackupJob { node: "host1".into(), ..Default::default() }),
                verify_time: time(2),
                retry_clock_ms: 3,
                ..Default::default()
            };
            let value = backup.encode_to_vec().into();
            let row = Row { create_revision: 1, mod_revision: 1, value };
            let it = BackupSummary::new((String::new(), row));
            assert_eq!((&*it.target, &*it.domain_uid, it.state), ("s3", "uid", backup.state()));
            assert_eq!((it.time_ms, it.verify_ms, it.retry_clock_ms), (1005, Some(2005), 3));
            assert_eq!((it.scheduled, it.by_tenant, it.is_active), (flag, !flag, flag));
            assert_eq!(it.read().value, backup);
        }
    }
}
