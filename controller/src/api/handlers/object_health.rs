//! The findings of `vpsctl doctor` about failed or endangered domains, volumes, images and secrets.

use drover_proto::v1::{DomainState, Finding, NodeState, PoolState, SnapshotState, VolumeState};

use crate::model::{DomainRecord, ImageRecord, NodeRecord, World};
use crate::session::ClusterSnapshot;
use crate::workflows::storage::image_copies;
use crate::workflows::{Now, tokens};

/// Objects of one kind that get a finding each, for one node or the cluster.
const LISTED_MAX: usize = 20;

/// The first findings, and one that counts the rest.
fn limited(mut all: impl Iterator<Item = Finding>) -> Vec<Finding> {
    let mut first: Vec<_> = all.by_ref().take(LISTED_MAX).collect();
    let rest = all.count();
    let summary = first.last().filter(|_| rest > 0).map(|last| Finding {
        message: format!("{rest} more of this kind"),
        advice: "see the lists of vpsctl".into(),
        ..last.clone()
    });
    first.extend(summary);
    first
}

pub(super) fn cluster_findings(cluster: &ClusterSnapshot, now: Now) -> Vec<Finding> {
    let world = &cluster.world;
    let images = world.images.values().filter_map(|row| check_image(world, &row.value));
    let tokens = tokens::expiring(&cluster.view, now).into_iter().map(|token| {
        let (name, time) = (token.name(), token.expire_time.unwrap_or_default());
        Finding::new("tokens", format!("{name} is in use, and expires at {time}"))
            .warn_if(true, "give its user a new one (vpsctl token create), then revoke it")
    });
    [limited(images), limited(tokens), check_master_keys(world)].concat()
}

fn check_image(world: &World, image: &ImageRecord) -> Option<Finding> {
    let finding = |what: &str| Finding::new("images", format!("{} {what}", image.name()));
    if image.operation.is_empty() && !image_copies::is_reachable(world, image) {
        let advice = format!(
            "orders with it fail: repair its node or pool, or run vpsctl image delete {} and import it again",
            image.id
        );
        return Some(finding("has no intact copy on a reachable node").fail(&advice));
    }
    let has_other_node =
        world.nodes.values().filter(|row| row.value.state() == NodeState::Ready).nth(1);
    let is_alone = image.nodes.len() == 1 && image_copies::lacks_copies(world, image);
    (is_alone && has_other_node.is_some() && image.copy_to.is_empty()).then(|| {
        finding(&format!("is only on nodes/{}", image.nodes[0])).warn_if(
            true,
            "a second copy needs an uncordoned node with a current agent and free space",
        )
    })
}

/// The cluster's state holds every domain's key, so a replaced master key must not open it.
fn check_master_keys(world: &World) -> Vec<Finding> {
    let targets = || {
        world
            .backups
            .targets
            .values()
            .filter_map(|row| Some((&row.value.id, row.value.target.as_ref()?)))
    };
    let newest = targets()
        .max_by_key(|(_, target)| target.create_time.map(|time| (time.seconds, time.nanos)));
    let Some((new_id, newest)) = newest else { return Vec::new() };
    let older = targets().filter(|(_, target)| {
        !target.skip_cluster_state && target.master_public_key != newest.master_public_key
    });
    let finding = |(id, _)| {
        let message = format!(
            "the master key of target {id} also opens the backups in {new_id}, because {id} receives the \
             cluster's state"
        );
        let advice = format!(
            "if that key was replaced: vpsctl backup target update {id} --cluster-state off"
        );
        Finding::new("backups", message).warn_if(true, &advice)
    };
    older.map(finding).collect()
}

pub(super) fn node_findings(cluster: &ClusterSnapshot, node: &NodeRecord) -> Vec<Finding> {
    let (world, id) = (&cluster.world, node.id());
    let domains = world.owned(&id).filter_map(|row| check_domain(cluster, &row.value));
    let volumes =
        world.owned(&id).flat_map(|row| world.volumes_of(&row.value)).chain(world.left_on(&id));
    let volumes = volumes.filter(|row| row.value.state() == VolumeState::Failed).map(|row| {
        Finding::new(
            "volumes",
            format!("{} has failed: {}", row.value.name(), row.value.state_reason),
        )
        .fail("repair its pool; if the data is lost, restore a backup or reinstall the domain")
    });
    let snapshots = world
        .snapshots_on(&id)
        .filter(|row| row.value.state() == SnapshotState::Failed)
        .map(|row| {
            Finding::new(
                "snapshots",
                format!("{} has failed: {}", row.value.name(), row.value.state_reason),
            )
            .warn_if(true, "repair its pool, or delete the snapshot")
        });
    let images = cluster.observed.nodes.get(&id).into_iter().flat_map(|seen| &seen.images);
    let images = images.filter(|copy| copy.damaged).map(|copy| {
        let name =
            world.images_with(&copy.digest).next().map_or(copy.digest.as_str(), |id| id.as_str());
        Finding::new("images", format!("the copy of image {name} in pool {} is damaged", copy.pool))
            .warn_if(
                true,
                "check the pool's disks; the copy is not used, and is replaced when it is needed",
            )
    });
    let fault = (!node.fault.is_empty()).then(|| {
        Finding::new("agent", &node.fault)
            .fail("the node gets new domains again when the cause is gone")
    });
    [Vec::from_iter(fault), limited(domains), limited(volumes), limited(snapshots), limited(images)]
        .concat()
}

fn check_domain(cluster: &ClusterSnapshot, domain: &DomainRecord) -> Option<Finding> {
    let DomainRecord { id, state_reason, .. } = domain;
    let is_blocked = || {
        let reported = cluster.observed.domain(&domain.node, &domain.uid);
        reported.is_some_and(|reported| reported.is_temporary_failure)
    };
    match domain.state() {
        // A customer's guest can crash by itself, which is no fault of the cluster.
        DomainState::Failed => Some(
            Finding::new("domains", format!("domains/{id} has failed: {state_reason}"))
                .warn_if(true, &format!("remove the cause, then run vpsctl domain start {id}")),
        ),
        DomainState::Starting if is_blocked() => Some(
            Finding::new("domains", format!("domains/{id} cannot start: {state_reason}"))
                .fail("it starts by itself when the cause is gone"),
        ),
        _ => check_mitigations(&cluster.world, domain)
            .or_else(|| check_replica_encryption(cluster, domain)),
    }
}

fn check_mitigations(world: &World, domain: &DomainRecord) -> Option<Finding> {
    let (names, id) = (world.unmitigated_by(domain)?, &domain.id);
    let message =
        format!("the guest of domains/{id} does not mitigate {names}, as this node needs");
    let advice = "stop and start the domain, or migrate it to a node with another CPU";
    Some(Finding::new("mitigations", message).warn_if(true, advice))
}

/// A replica has the encryption of the dataset that receives it.
fn check_replica_encryption(cluster: &ClusterSnapshot, domain: &DomainRecord) -> Option<Finding> {
    let stored = domain.replication.as_ref()?;
    let (pool, target) = (&stored.pool, stored.target.as_ref()?.node_id());
    let encrypts = |node: &drover_types::NodeId| {
        let seen = cluster.observed.nodes.get(node)?.pools.get(pool)?;
        (seen.state() != PoolState::Failed).then_some(seen.encrypted)
    };
    (encrypts(&domain.node_id())? && !encrypts(&target)?).then(|| {
        let message =
            format!("the replica of {} on {} is not encrypted", domain.name(), target.name());
        Finding::new("replicas", message)
            .warn_if(true, &format!("use an encrypted dataset for pool {pool} there"))
    })
}
