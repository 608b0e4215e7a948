//! Typed accessors for the ids in stored records, which protobuf can only hold as strings.

use drover_types::{
    BackupId, BackupTargetId, DomainId, FloatingAddressId, ImageId, NetworkId, NodeId, OperationId,
    SnapshotId, TokenId, VolumeId, WebhookId,
};

use crate::store::v1::{
    BackupContent, BackupJob, BackupRecord, BackupSeriesRecord, Base, ConsoleRecord, DomainRecord,
    FloatingAddressRecord, Forwarder, GarbageRecord, ImageRecord, Migration, NetworkRecord,
    NodeRecord, OperationRecord, Replica, RequestRecord, SnapshotPart, SnapshotRecord, TokenRecord,
    VolumeRecord, WebhookRecord,
};
use crate::v1::Disk;

macro_rules! own_ids {
    ($($record:ty: $id:ty,)+) => {$(
        impl $record {
            /// The record's id.
            #[must_use]
            pub fn id(&self) -> $id {
                <$id>::trusted(&self.id)
            }

            /// The record's name in the API.
            #[must_use]
            pub fn name(&self) -> String {
                <$id>::name_of(&self.id)
            }
        }
    )+};
}

own_ids! {
    BackupRecord: BackupId,
    DomainRecord: DomainId,
    FloatingAddressRecord: FloatingAddressId,
    ImageRecord: ImageId,
    NetworkRecord: NetworkId,
    NodeRecord: NodeId,
    OperationRecord: OperationId,
    SnapshotRecord: SnapshotId,
    TokenRecord: TokenId,
    VolumeRecord: VolumeId,
    WebhookRecord: WebhookId,
}

macro_rules! references {
    ($($accessor:ident = $field:ident: $id:ty, in $($record:ty),+;)+) => {$($(
        impl $record {
            #[doc = concat!("The id in `", stringify!($field), "`, which is empty if that is unset.")]
            #[must_use]
            pub fn $accessor(&self) -> $id {
                <$id>::trusted(&self.$field)
            }
        }
    )+)+};
}

references! {
    node_id = node: NodeId,
        in BackupJob, Base, DomainRecord, Forwarder, GarbageRecord, Replica, SnapshotRecord,
            VolumeRecord;
    domain_id = domain: DomainId,
        in BackupContent, BackupSeriesRecord, ConsoleRecord, SnapshotRecord, VolumeRecord;
    operation_id = operation: OperationId, in BackupRecord, DomainRecord, RequestRecord;
    volume_id = volume: VolumeId, in SnapshotPart;
    target_id = target: BackupTargetId, in BackupRecord;
    source_id = from: NodeId, in Migration;
    destination_id = to: NodeId, in Migration;
}

/// A domain's stored spec is a message of the API, and so refers to other resources by their names.
macro_rules! names {
    ($($accessor:ident = $field:ident: $id:ty, in $message:ty;)+) => {$(
        impl $message {
            #[doc = concat!("The id in the name `", stringify!($field), "`, if that is set.")]
            #[must_use]
            pub fn $accessor(&self) -> Option<$id> {
                <$id>::in_name(&self.$field).map(<$id>::trusted)
            }
        }
    )+};
}

names! {
    volume_id = volume: VolumeId, in Disk;
    image_id = image: ImageId, in Disk;
}
