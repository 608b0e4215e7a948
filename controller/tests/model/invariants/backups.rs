//! Every protected domain has a good backup in time, or a reported reason, and no backup leaves the
//! target early.

use drover_proto::Method;
use serde_json::{Value, json};

use super::Invariant::Backups;
use super::{Listing, ensure, listing};
use crate::billing::{items, text};
use crate::model::cluster::Cluster;
use crate::model::expected::{Backup, Model, POLICY_GRACE, Vps};
use crate::model::sim::Target;
use crate::model::{DAY, HOUR, Milestone, Milestones};

/// The target's `keepDeleted`.
pub(in crate::model) const KEEP_DELETED: u64 = 2 * DAY;

/// The model learns of the new backups in the target, which have what their domains have now.
pub(in crate::model) async fn check(
    cluster: &Cluster,
    model: &mut Model,
    target: &Target,
    reached: &mut Milestones,
) {
    let (listed, stored) = (listing(cluster, Method::ListBackups).await, target.manifests());
    let mut new: Vec<_> = stored.keys().filter(|name| !model.backups.contains_key(*name)).collect();
    new.sort_by_key(|name| {
        listed.get(*name).map(|row| (text(&row["domain"]), row["scheduled"] == true))
    });
    for name in new {
        ensure!(Backups, listed.contains_key(name), "{name} is in the target, but not listed");
        ensure!(Backups, !model.awaits_takeover, "{name} was made before the takeover");
        add(model, name, &listed[name]);
    }
    for (name, backup) in model.backups.clone() {
        let is_stored = stored.contains_key(&name);
        if !is_stored && !backup.is_gone {
            ensure!(Backups, may_go(model, &backup), "{name} has left the target: {backup:?}");
            ensure!(Backups, !model.awaits_takeover, "{name} was deleted before the takeover");
            reached.extend((!backup.is_deleted).then_some(Milestone::Pruning));
            model.backups.get_mut(&name).unwrap().is_gone = true;
        }
        let is_ready = listed.get(&name).is_some_and(|row| row["state"] == "BACKUP_STATE_READY");
        let is_blamed = listed.values().any(|row| {
            row["state"] == "BACKUP_STATE_DELETING"
                && text(&row["stateReason"]).contains(&name["backups/".len()..])
        });
        ensure!(Backups, !(is_ready && is_blamed), "{name} blocks a deletion, but is READY");
        ensure!(Backups, is_stored || !is_ready || model.was_restored, "{name} is READY, but gone");
    }
    check_reports(cluster, model, &listed, reached).await;
}

fn add(model: &mut Model, name: &str, row: &Value) {
    let domain = text(&row["domain"]);
    let backup = Backup {
        serial: model.next_serial(),
        vps: model.vpses[&domain].clone(),
        domain,
        time: model.now,
        is_scheduled: row["scheduled"] == true,
        is_misdated: model.is_clock_wrong,
        is_damaged: false,
        kept_until: 0,
        is_deleted: false,
        is_gone: false,
    };
    model.backups.insert(name.into(), backup);
}

/// The number of scheduled backups that the domain has had after this one.
fn successors(model: &Model, backup: &Backup) -> u64 {
    let later = model.backups.values().filter(|other| other.serial > backup.serial);
    later.filter(|other| other.vps.uid == backup.vps.uid && other.is_scheduled).count() as u64
}

fn may_go(model: &Model, backup: &Backup) -> bool {
    let has_passed = |time: u64| time <= model.now + HOUR;
    let vps = model.vpses.values().find(|vps| vps.uid == backup.vps.uid);
    let kept = match vps {
        _ if backup.is_damaged || backup.is_misdated => 1,
        Some(vps) => vps.keep_last.unwrap_or(u64::MAX),
        None => u64::MAX,
    };
    backup.is_deleted
        || model.deleted.get(&backup.vps.uid).is_some_and(|time| has_passed(time + KEEP_DELETED))
        || backup.is_scheduled && successors(model, backup) >= kept && has_passed(backup.kept_until)
}

/// Whether a VPS has waited too long for its next backup. One that a call has deleted was made.
fn is_late(model: &Model, vps: &Vps, listed: &Listing) -> bool {
    let Some((interval, since)) = vps.schedule else { return false };
    let is_ready = |name| listed.get(name).is_some_and(|row| row["state"] == "BACKUP_STATE_READY");
    let own = model.backups.iter().filter(|(_, backup)| backup.vps.uid == vps.uid);
    let good = own.filter(|(name, backup)| is_ready(*name) || backup.is_deleted);
    good.map(|(_, backup)| backup.time).fold(since, u64::max) + interval + HOUR < model.now
}

/// Whatever is due and has not happened is in `doctor`, and a missing backup also has an event.
async fn check_reports(
    cluster: &Cluster,
    model: &Model,
    listed: &Listing,
    reached: &mut Milestones,
) {
    let late = model.vpses.iter().filter(|(_, vps)| is_late(model, vps, listed));
    let late: Vec<_> = late.map(|(name, _)| name).collect();
    let is_stuck = |(name, row): &(&String, &Value)| {
        let backup = model.backups.get(*name).filter(|backup| !backup.is_gone);
        backup.is_some_and(|backup| {
            row["state"] == "BACKUP_STATE_DELETING" || is_overkept(model, backup)
        })
    };
    let stuck: Vec<_> = listed.iter().filter(is_stuck).map(|(name, _)| name).collect();
    if late.is_empty() && stuck.is_empty() {
        return;
    }
    let findings = cluster.list("admin", Method::ListFindings).await;
    let problems = findings.iter().filter(|finding| {
        finding["verdict"] != "VERDICT_OK"
            && ["backups", "takeover"].contains(&&*text(&finding["check"]))
    });
    let problems: String = problems.map(|finding| text(&finding["message"]) + "\n").collect();
    ensure!(Backups, !problems.is_empty(), "doctor reports neither {late:?} nor {stuck:?}");
    reached.insert(Milestone::ReportedDelay);
    for name in late.into_iter().filter(|_| !model.awaits_takeover) {
        ensure!(
            Backups,
            problems.contains(name),
            "{name} has no backup, and doctor says {problems}"
        );
        let events = cluster.ok("admin", Method::ListEvents, json!({"subject": name})).await;
        let reasons = items(&events["events"]).iter().map(|event| &event["reason"]);
        let mut outcomes = reasons.filter(|r| *r == "BACKUP_FAILED" || *r == "BACKUP_CREATED");
        let has_event = outcomes.next_back().is_some_and(|reason| reason == "BACKUP_FAILED");
        ensure!(Backups, has_event, "{name} has no backup, and no event: {events}");
    }
}

/// Whether retention should have deleted a backup. It also keeps the last verified one.
fn is_overkept(model: &Model, backup: &Backup) -> bool {
    if model.has_clock_jumped || model.was_restored {
        return false;
    }
    let is_over = |time: u64| time + HOUR < model.now;
    let Some(vps) = model.vpses.values().find(|vps| vps.uid == backup.vps.uid) else {
        return model.deleted.get(&backup.vps.uid).is_some_and(|time| is_over(time + KEEP_DELETED));
    };
    let others = model.backups.values().filter(|other| other.counts_for(vps)).skip(1).count();
    backup.counts_for(vps)
        && vps.keep_last.is_some_and(|keep_last| others as u64 > keep_last)
        && vps.retention_change.is_none_or(|time| is_over(time + POLICY_GRACE))
}

/// A backup's settings are never what prevents its restore as a new domain. This begins the restores, so
/// it is the last step of a run.
pub(in crate::model) async fn check_recreation(cluster: &Cluster) {
    for (index, (name, row)) in listing(cluster, Method::ListBackups).await.iter().enumerate() {
        let copy = json!({"name": format!("domains/recreated-{index}"), "newIdentity": true});
        let request = json!({"name": name, "newDomain": copy});
        let error = &cluster.call("admin", Method::RestoreBackup, &request).await["error"];
        let is_invalid = error["status"] == "INVALID_ARGUMENT";
        ensure!(Backups, !is_invalid, "{name} cannot be recreated: {error}\n{row}");
    }
}
