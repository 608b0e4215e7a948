//! Chooses the replica or backup from which the local disks of a lost node's domain are rebuilt.

use drover_proto::v1::{Disk, FailoverMode};

use super::{DAY_MS, HOUR_MS, health, restore};
use crate::model::replicas::replicas_of;
use crate::model::{BackupRecord, DomainRecord, VolumeRecord, World, backup_ms};
use crate::store::Versioned;
use crate::workflows::base::context::Context;
use crate::workflows::domain::replica::{self, Round};

/// Covers one missed daily backup.
const AGE_DEFAULT_MS: i64 = 2 * DAY_MS;

/// The disks that hold user data, and are selected.
pub(crate) fn data_disks<'a>(
    world: &'a World,
    domain: &'a DomainRecord,
    is_selected: impl Fn(&VolumeRecord) -> bool,
) -> Vec<&'a VolumeRecord> {
    let has_data = |(disk, row): &(Option<&Disk>, &Versioned<VolumeRecord>)| {
        disk.is_some_and(|disk| !disk.cdrom) && !row.value.temporary
    };
    let volumes = world.disks_of(domain).filter(has_data).map(|(_, row)| &row.value);
    volumes.filter(|volume| is_selected(volume)).collect()
}

/// The data disks that the loss of the domain's node would take away; `None` if it would take no disk.
fn local_disks<'a>(world: &'a World, domain: &'a DomainRecord) -> Option<Vec<&'a VolumeRecord>> {
    let is_local = |volume: &VolumeRecord| !world.can_fence(&domain.node, &volume.pool);
    let has_any = world.disks_of(domain).any(|(_, row)| is_local(&row.value));
    has_any.then(|| data_disks(world, domain, is_local))
}

/// UEFI variables that the backup lacks are a later system's, and a restore drops them.
fn has_all(backup: &BackupRecord, domain: &DomainRecord, disks: &[&VolumeRecord]) -> bool {
    let has = |volume: &VolumeRecord| restore::disk_for(backup, volume).is_some();
    let is_variables = |volume: &VolumeRecord| {
        let mut all = domain.spec.iter().flat_map(|spec| &spec.disks);
        all.any(|disk| disk.uefi_variables && disk.volume_id() == Some(volume.id()))
    };
    disks.iter().any(|volume| has(volume))
        && disks.iter().all(|volume| has(volume) || is_variables(volume))
}

/// The newest backup that can replace these disks, or why there is none.
pub(crate) fn newest(
    cx: &Context<'_>,
    domain: &DomainRecord,
    disks: &[&VolumeRecord],
) -> Result<BackupRecord, String> {
    let why = match cx.world.backups.newest(domain, cx.now.wall_ms).map(|row| row.read().value) {
        // In a restored cluster, this may also be a later tenant than the state knows.
        Some(backup) if !cx.world.is_owners_backup(&backup, domain) => {
            "its newest backup was made for another tenant"
        }
        Some(backup) if has_all(&backup, domain, disks) => return Ok(backup),
        Some(_) => "its newest backup lacks a local disk",
        None if !cx.world.backups.ready(domain).is_empty() => "its backups are dated in the future",
        None => "it has no backup that is ready",
    };
    Err(why.to_owned())
}

/// Like [`newest`], with the age limit of automatic rebuilds.
pub(crate) fn recent(
    cx: &Context<'_>,
    domain: &DomainRecord,
    disks: &[&VolumeRecord],
) -> Result<BackupRecord, String> {
    let backup = newest(cx, domain, disks)?;
    let limit_ms = match cx.world.failover_limits().backup_age_hours {
        0 => health::age_limit_ms(cx.world, domain).unwrap_or(0).max(AGE_DEFAULT_MS),
        hours => i64::from(hours) * HOUR_MS,
    };
    match cx.now.wall_ms - backup_ms(&backup) <= limit_ms {
        true => Ok(backup),
        false => Err(format!("its newest backup is older than {} hours", limit_ms / HOUR_MS)),
    }
}

/// The replica that a rebuild would use: one that was ready, or else is newer than every backup.
/// Without a backup, a dead node's domain also gets the disks of a replica that lacks others.
pub(crate) fn replica<'a>(cx: &Context<'_>, domain: &'a DomainRecord) -> Option<Round<'a>> {
    cx.world.replica_policy(domain)?;
    let backup = || newest(cx, domain, &local_disks(cx.world, domain)?).ok();
    let Some(round) = Round::newest(cx, domain).filter(|_| replica::has_all_disks(cx, domain))
    else {
        let is_dead = domain.left_on.iter().chain([&domain.node]).any(|node| cx.is_dead(node));
        return Round::best(cx, domain).filter(|_| is_dead && backup().is_none());
    };
    let is_newer = || backup().is_none_or(|backup| backup_ms(&backup) <= round.wall_ms(cx));
    (replica::is_ready(domain) || is_newer()).then_some(round)
}

/// The only node on which the domain of a lost node can be rebuilt, because its replica is there. A
/// domain without a recent backup also waits for a replica that is unreachable.
pub(crate) fn required_node<'a>(cx: &Context<'_>, domain: &'a DomainRecord) -> Option<&'a str> {
    cx.world.replica_policy(domain)?;
    let may_report = |node: &&str| match cx.is_lost(node) {
        true => {
            cx.node(node).is_some() && !cx.is_dead(node) && backup_obstacle(cx, domain).is_some()
        }
        false => !replica::is_reporting(cx, node),
    };
    let complete = replicas_of(domain).filter(|one| one.complete && one.node != domain.node);
    let awaited = || complete.map(|one| one.node.as_str()).find(may_report);
    let earlier =
        || replica::before_transfer(cx, domain).filter(|_| backup_obstacle(cx, domain).is_some());
    replica(cx, domain).map(|round| round.node).or_else(awaited).or_else(earlier)
}

/// Why the domain's local disks could not be rebuilt automatically now.
pub(crate) fn obstacle(cx: &Context<'_>, domain: &DomainRecord) -> Option<String> {
    if replica::is_ready(domain) && replica(cx, domain).is_some() {
        return None;
    }
    let why = backup_obstacle(cx, domain)?;
    Some(match domain.replication {
        Some(_) => format!("its replica is not ready, and {why}"),
        None => why,
    })
}

fn backup_obstacle(cx: &Context<'_>, domain: &DomainRecord) -> Option<String> {
    recent(cx, domain, &local_disks(cx.world, domain)?).err()
}

/// Whether any backup of the domain's owner has the domain's local disks, if it has such disks.
fn exists(world: &World, domain: &DomainRecord) -> bool {
    let Some(disks) = local_disks(world, domain) else { return true };
    let mut backups = world.backups.ready(domain).into_iter().rev().map(|row| row.read().value);
    backups.any(|it| world.is_owners_backup(&it, domain) && has_all(&it, domain, &disks))
}

/// The value of the series' `blocks_rebuild`: a backup exists, but a rebuild would not use it.
pub(super) fn is_blocked(cx: &Context<'_>, domain: &DomainRecord) -> bool {
    cx.world.failover_policy(domain).mode() == FailoverMode::Rebuild
        && backup_obstacle(cx, domain).is_some()
        && exists(cx.world, domain)
}

/// Whether there was no [`obstacle`] at the scheduler's last scan. This depends only on rows, because
/// the passing of time queues no domain for a reconcile pass.
pub(crate) fn was_usable(world: &World, domain: &DomainRecord) -> bool {
    replica::is_ready(domain)
        || exists(world, domain)
            && world.backups.series.get(&domain.uid).is_none_or(|row| !row.value.blocks_rebuild)
}
