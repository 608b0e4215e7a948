//! The ends of a capture that the tests with real controllers do not reach.

use drover_proto::v1::{Image, ImageVisibility, Quota, Tenant};
use drover_types::{DomainId, ImageId, NodeId, TenantId};

use super::harness::{MIB, split};
use super::obedient::{HOUR_MS, Obedient};
use crate::model::NodeRecord;
use crate::store::Txn;
use crate::workflows::billing::tenant;
use crate::workflows::domain::snapshot::capture;
use crate::workflows::storage::image::{ImageAccess, NewImage};

/// A capture whose snapshot is ready, by a tenant with a quota of 4 MiB. Returns its operation.
fn begin() -> (Obedient, String) {
    let (mut cluster, acme) = (Obedient::new(&["a"]), TenantId::trusted("acme"));
    cluster.sim.raise_version();
    let node = NodeRecord { import_version: 1, ..cluster.sim.node("a") };
    assert!(cluster.sim.commit(&Txn::new().put(&node)));
    let quota = Some(Quota { image_bytes: Some(4 * MIB), ..Quota::default() });
    cluster
        .sim
        .with(|cx| tenant::create(cx, &acme, &Tenant { quota, ..Tenant::default() }))
        .unwrap();
    cluster.domain("vm", "a", "ssd", |_| {});
    // The pool reports no estimate.
    cluster.sim.observe("a", |seen| seen.volumes = Default::default());
    let access =
        ImageAccess { visibility: Some(ImageVisibility::Private), owner: Some(Some(acme)) };
    let new = NewImage { access, ..NewImage::new(ImageId::trusted("acme--gold")) };
    let begun =
        cluster.sim.with(|cx| capture::begin(cx, &new, &DomainId::trusted("vm")).map(split));
    let operation = begun.unwrap().id;
    cluster.work();
    assert_eq!(capture::pending(&cluster.sim.context(&cluster.sim.world())).len(), 1);
    (cluster, operation)
}

#[track_caller]
fn assert_failed(cluster: &Obedient, operation: &str, reason: &str) {
    assert_eq!(cluster.sim.operation(operation).error.unwrap().reason, reason);
    let world = cluster.sim.world();
    assert_eq!((world.images.size(), world.snapshots.size()), (0, 0));
}

#[test]
fn data_beyond_the_quota_is_removed_after_the_copy() {
    let (mut cluster, operation) = begin();
    let digest = "1".repeat(64);
    let copy = Image { digest, size_bytes: 8 * MIB, allocated_bytes: 5 * MIB, ..Image::default() };
    let node = NodeId::trusted("a");
    cluster.sim.with(|cx| Ok((capture::finish(cx, &operation, &node, &copy)?, ()))).unwrap();
    assert!(cluster.sim.world().garbage.values().any(|row| row.value.image_digest == copy.digest));
    cluster.work();
    assert_failed(&cluster, &operation, "QUOTA_EXCEEDED");
}

#[test]
fn a_capture_ends_with_its_node_or_its_deadline() {
    let (mut cluster, operation) = begin();
    cluster.lose("a");
    cluster.wait(1000);
    assert_failed(&cluster, &operation, "NODE_LOST");

    let (mut cluster, operation) = begin();
    cluster.wait(25 * HOUR_MS);
    assert_failed(&cluster, &operation, "DEADLINE_EXCEEDED");
}
