//! Images that are imported again after their deletion, their copies, and the rows of the catalogue.

use drover_proto::agent::v1::{ObservedImage, ObservedPool};
use drover_proto::v1::{CatalogSource, Image, ImageKind, OperationState, PoolState};
use drover_types::{CatalogEntryId, ImageId, NodeId};

use super::disks::{self, garbage};
use super::harness::{MIB, SimCluster, hello, limits, split};
use super::shared_pools;
use super::version_gates::assert_gate;
use crate::model::ImageRecord;
use crate::version::ClusterVersion;
use crate::workflows::Refusal;
use crate::workflows::node::{drain::begin_drain, registry};
use crate::workflows::storage::image::{self, ImageAccess, NewImage};
use crate::workflows::storage::{catalog, image_copies, image_versions};

const DIGEST: &str = "d2";

fn register(sim: &mut SimCluster, new: &NewImage, node: &str) -> Result<(), Refusal> {
    let kind = ImageKind::Disk.into();
    let imported = Image { digest: DIGEST.into(), size_bytes: MIB, kind, ..Image::default() };
    sim.with(|cx| Ok((image::register(cx, new, &NodeId::trusted(node), &imported)?, ())))
}

/// `a` and `b` share a pool. Each would delete the new image while it has the old order.
#[test]
fn an_image_returns_only_after_every_node_of_its_pool_has_dropped_the_removal() {
    let mut sim = shared_pools::running();
    let report = |sim: &mut SimCluster, node| {
        sim.report(node, vec![]);
        sim.settle();
    };
    let new = NewImage::new(ImageId::trusted("os"));
    register(&mut sim, &new, "a").unwrap();
    for node in ["a", "b"] {
        let copy = ObservedImage {
            digest: DIGEST.into(),
            pool: "ssd".into(),
            size_bytes: MIB,
            damaged: false,
        };
        sim.images.insert(node.into(), vec![copy]);
        report(&mut sim, node);
    }
    sim.with(|cx| Ok((image::delete(cx, &new.id, "")?, ()))).unwrap();
    sim.images.clear();
    report(&mut sim, "a");
    assert!(sim.level("a").garbage.is_empty());
    let blocker = |sim: &mut SimCluster| register(sim, &new, "a").unwrap_err().to_string();
    assert!(blocker(&mut sim).contains("nodes/a is still removing"));
    report(&mut sim, "a");
    assert!(blocker(&mut sim).contains("nodes/b is still removing"));
    report(&mut sim, "b");
    assert!(blocker(&mut sim).contains("nodes/b is still removing"));
    report(&mut sim, "b");
    register(&mut sim, &new, "a").unwrap();
    assert!(garbage(&sim).is_empty());
}

#[test]
fn a_refused_import_is_removed_unless_an_image_has_its_content() {
    let mut sim = disks::sim();
    for digest in ["d1", DIGEST] {
        sim.with(|cx| Ok((image::discard(cx, &NodeId::trusted("b"), digest), ()))).unwrap();
    }
    assert_eq!(garbage(&sim), [format!("b/{DIGEST}")]);
}

#[test]
fn only_the_new_features_raise_the_cluster_version() {
    let mut sim = disks::sim();
    register(&mut sim, &NewImage::new(ImageId::trusted("os")), "a").unwrap();
    assert_eq!(sim.view().get::<ImageRecord>("os").unwrap().value.kind(), ImageKind::Disk);
    assert_eq!(sim.world().version(), ClusterVersion::Recovery, "it is stored as private");
    assert_gate(sim, ClusterVersion::Imports, |cx, _| {
        let access = ImageAccess::default();
        image::update(cx, &ImageId::trusted("os"), &access, "", |image| image.retired = true)
    });
    assert_gate(disks::sim(), ClusterVersion::Imports, |cx, view| {
        Ok(catalog::update_settings(cx, view, |settings| settings.keep_versions = Some(1)))
    });
}

#[test]
fn a_restored_cluster_keeps_its_catalogue() {
    let mut sim = disks::sim();
    let (id, view) = (CatalogEntryId::trusted("shop"), sim.view());
    let source = CatalogSource { url: "http://images.invalid/a".into(), ..Default::default() };
    sim.with(|cx| Ok((catalog::set_entry(cx, &view, &id, &source)?, ()))).unwrap();
    sim.with(|cx| Ok((catalog::update_settings(cx, &view, |all| all.keep_versions = Some(7)), ())))
        .unwrap();
    let new = catalog::next_version(&sim.context(&sim.world()), &id, &source, "ab");
    register(&mut sim, &new, "a").unwrap();

    sim.load(crate::restore::prepare(sim.state.clone()));
    let (world, view) = (sim.world(), sim.view());
    assert_eq!(catalog::entry(&world, &view, &id).unwrap().source, Some(source));
    assert_eq!(catalog::settings(&view).keep_versions, Some(7));
    assert_eq!(image_versions::resolve(&world, "shop").unwrap().id, new.id.as_str());
}

#[test]
fn retired_versions_are_pruned_separately() {
    let mut sim = disks::sim();
    let (id, source) = (CatalogEntryId::trusted("shop"), CatalogSource::default());
    for number in 1..=7 {
        let new = catalog::next_version(&sim.context(&sim.world()), &id, &source, "ab");
        register(&mut sim, &new, "a").unwrap();
        if number > 4 {
            sim.with(|cx| {
                let access = ImageAccess::default();
                Ok((image::update(cx, &new.id, &access, "", |image| image.retired = true)?, ()))
            })
            .unwrap();
        }
    }
    for (keep, expected) in [(2, vec![2, 3, 4, 6, 7]), (0, vec![4, 7])] {
        let view = sim.view();
        sim.with(|cx| {
            Ok((catalog::update_settings(cx, &view, |all| all.keep_versions = Some(keep)), ()))
        })
        .unwrap();
        let view = sim.view();
        while !catalog::prune_one(&sim.context(&sim.world()), &view, &id).unwrap().is_empty() {
            sim.with(|cx| Ok((catalog::prune_one(cx, &view, &id)?, ()))).unwrap();
        }
        let world = sim.world();
        let left: Vec<u64> =
            image_versions::of(&world, "shop").map(image_versions::number).collect();
        assert_eq!(left, expected);
    }
}

#[test]
fn an_image_keeps_two_copies_and_its_last_one_holds_its_node() {
    let mut sim = SimCluster::new();
    for node in ["a", "b", "c"] {
        let state = PoolState::Ready.into();
        let (size_bytes, overcommit) = (100 * MIB, 1.0);
        let pool =
            ObservedPool { id: "ssd".into(), state, size_bytes, overcommit, ..<_>::default() };
        sim.pools.insert(node.into(), vec![pool]);
        let (id, mut hello) = (NodeId::trusted(node), hello(node, "boot-1"));
        hello.features.push("image-copies".into());
        sim.hello(node, "boot-1");
        sim.with(|cx| Ok((registry::register(cx, &id, &hello)?.unwrap_or_default(), ()))).unwrap();
    }
    let report = |sim: &mut SimCluster, node: &str, damaged| {
        let copy =
            ObservedImage { digest: DIGEST.into(), pool: "ssd".into(), size_bytes: MIB, damaged };
        sim.images.insert(node.into(), vec![copy]);
        sim.report(node, vec![]);
        sim.pass_time(1000);
        sim.settle();
    };
    let copiers = |sim: &SimCluster| {
        let copies =
            |node: &&str| !image_copies::wanted(&sim.world(), &NodeId::trusted(node)).is_empty();
        Vec::from_iter(["a", "b", "c"].into_iter().filter(copies))
    };
    register(&mut sim, &NewImage::new(ImageId::trusted("os")), "a").unwrap();
    let a = NodeId::trusted("a");
    let drain = sim.with(|cx| begin_drain(cx, &a, &limits(), None, false).map(split)).unwrap();
    sim.report("a", vec![]);
    sim.settle();
    report(&mut sim, "a", false);
    assert_eq!(copiers(&sim), ["c"]);
    assert!(sim.operation(&drain.id).status_message.contains("images to be copied"));
    report(&mut sim, "c", false);
    assert_eq!(sim.operation(&drain.id).state(), OperationState::Succeeded);
    assert_eq!(copiers(&sim), ["b"], "a drained node's copy does not count");

    report(&mut sim, "c", true);
    sim.observe("a", |seen| seen.connected = false);
    sim.pass_time(60_000);
    sim.settle();
    let refusal = sim.with(|cx| Ok((registry::delete_node(cx, &a, "")?, ()))).unwrap_err();
    assert!(refusal.to_string().contains("only copy of images/os"), "{refusal}");
}
