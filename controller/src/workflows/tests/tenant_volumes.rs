//! A tenant's volume that is attached to a domain on another node.

use drover_proto::v1::{OperationState, Tenant};
use drover_types::{DomainId, NodeId, TenantId, VolumeId};

use super::harness::split;
use super::obedient::Obedient;
use crate::model::VolumeRecord;
use crate::workflows::Refusal;
use crate::workflows::account::volume;
use crate::workflows::billing::tenant;
use crate::workflows::domain::attach::{AttachOptions, attach_volume};
use crate::workflows::storage::volumes::{NewVolume, delete_volume};

/// Begins to copy `data` from node a to `vm` on node b. Returns its row before, and the operation.
fn begin_move() -> (Obedient, VolumeRecord, String) {
    let (mut cluster, acme, id) =
        (Obedient::new(&["a", "b"]), TenantId::trusted("acme"), VolumeId::trusted("data"));
    cluster.sim.raise_version();
    cluster.sim.with(|cx| tenant::create(cx, &acme, &Tenant::default())).unwrap();
    cluster
        .domain("vm", "b", "ssd", |spec| drop(spec.labels.insert("tenant".into(), "acme".into())));
    let new = NewVolume {
        id: id.clone(),
        pool: "ssd".into(),
        size_bytes: 1 << 30,
        image: String::new(),
        node: Some(NodeId::trusted("a")),
        domain: None,
    };
    let view = cluster.sim.view();
    cluster.sim.with(|cx| volume::create(cx, &view, &acme, new.clone(), "").map(split)).unwrap();
    cluster.work();
    let (before, vm) = (cluster.volume("data"), DomainId::trusted("vm"));
    cluster
        .sim
        .with(|cx| Ok((attach_volume(cx, &id, &vm, &AttachOptions::default(), "")?, ())))
        .unwrap();
    let deleted = cluster.sim.with(|cx| Ok((delete_volume(cx, &id, "")?, ())));
    assert!(matches!(deleted, Err(Refusal::Busy { .. })), "{deleted:?}");
    let operation = cluster.sim.domain("vm").operation;
    (cluster, before, operation)
}

#[test]
fn an_interrupted_move_leaves_the_volume_where_it_was() {
    for lost in [None, Some("a"), Some("b")] {
        let (mut cluster, before, operation) = begin_move();
        let sim = &mut cluster.sim;
        match lost {
            None => sim.cancel(&operation).unwrap(),
            Some(node) => {
                sim.observe(node, |seen| seen.connected = false);
                sim.pass_time(sim.settings.lease_ms + 1);
                sim.beat(if node == "a" { "b" } else { "a" });
            }
        }
        sim.settle();
        let expected = lost.map_or(OperationState::Cancelled, |_| OperationState::Failed);
        assert_eq!(sim.operation(&operation).state(), expected, "{lost:?}");
        let world = sim.world();
        assert_eq!(world.volume_copies().count(), 0);
        assert!(world.garbage.values().all(|row| row.value.volume_uid != before.uid));
        assert_eq!(cluster.volume("data"), before);
    }
}
