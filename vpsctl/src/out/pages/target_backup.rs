//! Text output for the backups that the cluster makes, and for the rebuild of a node from them.

use std::time::SystemTime;

use drover_proto::v1::{Backup, BackupState, RebuiltDomain};
use drover_types::format_size;

use super::{Page, cluster::seconds_only, with_reason};
use crate::out::{
    human::{age, enum_name, short, short_or_dash},
    table::Table,
};

/// The backups, as the controller orders them.
pub(crate) fn target_backups(backups: &[Backup], now: SystemTime) -> String {
    let header = ["ID", "DOMAIN", "STATE", "AGE", "KIND", "SIZE", "TARGET", "VERIFIED", "REASON"];
    let mut table = Table::new(&header);
    for backup in backups {
        table.row(vec![
            short(&backup.name).to_owned(),
            short_or_dash(&backup.domain),
            state(backup),
            age(backup.create_time.as_ref(), now),
            kind(backup).to_owned(),
            format_size(backup.disks.iter().map(|disk| disk.size_bytes).sum()),
            short_or_dash(&backup.target),
            age(backup.verify_time.as_ref(), now),
            remarks(backup),
        ]);
    }
    table.render()
}

/// The state's reason, and what will become of the backup.
fn remarks(backup: &Backup) -> String {
    let expiry = expiry(backup).map(|time| format!("expires {time}"));
    let fate = domain_fate(backup).map(|fate| format!("domain {fate}"));
    let reason = Some(backup.state_reason.clone()).filter(|reason| !reason.is_empty());
    [reason, fate, expiry].into_iter().flatten().collect::<Vec<_>>().join("; ")
}

fn domain_fate(backup: &Backup) -> Option<&'static str> {
    let unknown = backup.domain_unknown.then_some("not in this cluster");
    backup.domain_deleted.then_some("deleted").or(unknown)
}

fn expiry(backup: &Backup) -> Option<String> {
    backup.expire_time.map(|time| seconds_only(&time.to_string()))
}

/// The consequence of a change of policy that no longer keeps `count` backups.
pub(crate) fn expiring_backups(count: u32) -> Option<String> {
    (count > 0).then(|| {
        format!(
            "the new policy no longer keeps {count} of the backups: they are deleted after 7 days, \
             unless the policy is changed back"
        )
    })
}

fn state(backup: &Backup) -> String {
    enum_name(backup.state().as_str_name(), "BACKUP_STATE_")
}

fn kind(backup: &Backup) -> &'static str {
    if backup.scheduled { "scheduled" } else { "manual" }
}

/// One backup.
pub(crate) fn target_backup(backup: &Backup, now: SystemTime) -> String {
    let when = |time: Option<prost_types::Timestamp>| {
        time.map(|time| {
            format!("{}, {} ago", seconds_only(&time.to_string()), age(Some(&time), now))
        })
    };
    let mut page = Page::default();
    page.line("backup", short(&backup.name));
    page.line("state", &with_reason(&state(backup), &backup.state_reason));
    let fate = domain_fate(backup).map(|fate| format!(" ({fate})")).unwrap_or_default();
    page.line("domain", &format!("{}{fate}", short(&backup.domain)));
    page.line("domain uid", &backup.domain_uid);
    page.line("tenant", short(&backup.tenant));
    page.line("target", short(&backup.target));
    page.line("kind", kind(backup));
    page.line("taken", &when(backup.create_time).unwrap_or_default());
    page.line("expires", &expiry(backup).unwrap_or_default());
    for (index, disk) in backup.disks.iter().enumerate() {
        let text = format!("{}: {}", short(&disk.volume), format_size(disk.size_bytes));
        page.line(&format!("disk {index}"), &text);
    }
    if matches!(backup.state(), BackupState::Ready | BackupState::Damaged) {
        let filesystems = match backup.quiesced {
            true => "consistent: frozen by the guest agent, or the domain was stopped",
            false => "not frozen (crash-consistent)",
        };
        page.line("filesystems", filesystems);
        page.line("verified", &when(backup.verify_time).unwrap_or_else(|| "not yet".to_owned()));
    }
    // An imported backup has no figures.
    if backup.read_bytes > 0 || backup.uploaded_bytes > 0 {
        let (read, uploaded) = (format_size(backup.read_bytes), format_size(backup.uploaded_bytes));
        page.line("transferred", &format!("{read} read, {uploaded} uploaded"));
    }
    page.text
}

/// The domains of a dead node, each with the backup that it returns from.
pub(crate) fn rebuilt(node: &str, domains: &[RebuiltDomain], now: SystemTime) -> String {
    if domains.is_empty() {
        return format!("Nothing to rebuild: no domain has disks on {}.\n", short(node));
    }
    let mut table = Table::new(&["DOMAIN", "BACKUP", "AGE"]);
    for domain in domains {
        table.row(vec![
            short(&domain.domain).to_owned(),
            match (short(&domain.backup), short(&domain.replica_node)) {
                ("", "") => "none usable".to_owned(),
                ("", node) => format!("replica on {node}"),
                (backup, _) => backup.to_owned(),
            },
            age(domain.backup_time.as_ref(), now),
        ]);
    }
    table.render()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_deleted_domain_and_the_expiry_are_marked() {
        let backup = Backup {
            domain: "domains/web".to_owned(),
            domain_deleted: true,
            expire_time: Some(prost_types::Timestamp { seconds: 86_400, nanos: 0 }),
            ..Backup::default()
        };
        let page = target_backup(&backup, SystemTime::UNIX_EPOCH);
        assert!(page.contains("web (deleted)") && page.contains("1970-01-02"), "{page}");
        let list = target_backups(&[backup], SystemTime::UNIX_EPOCH);
        assert!(list.contains("domain deleted; expires 1970-01-02"), "{list}");
    }
}
