//! Text output for backup targets and their content.

use std::time::SystemTime;

use drover_backup::{BackupInfo, StateInfo};
use drover_proto::v1::BackupTarget;
use drover_types::format_size;

use super::{Page, cluster::seconds_only};
use crate::out::{
    human::{age, or_dash, period, short},
    table::Table,
};

/// The targets.
pub(crate) fn backup_targets(targets: &[BackupTarget], now: SystemTime) -> String {
    let header = ["NAME", "LOCATION", "VERIFY", "KEEP DELETED", "CLUSTER STATE", "ERROR"];
    let mut table = Table::new(&header);
    for target in targets {
        let is_writer = target.write_refusal.is_empty();
        let state = match &target.cluster_state_time {
            _ if target.skip_cluster_state => "off".to_owned(),
            None => "not yet".to_owned(),
            time => format!("{} ago", age(time.as_ref(), now)),
        };
        table.row(vec![
            short(&target.name).to_owned(),
            location(target),
            verify_interval(target),
            keep_deleted(target),
            state,
            if is_writer { &target.cluster_state_error } else { &target.write_refusal }.clone(),
        ]);
    }
    table.render()
}

/// One target.
pub(crate) fn backup_target(target: &BackupTarget) -> String {
    let mut page = Page::default();
    page.line("target", short(&target.name));
    page.line("location", &location(target));
    if let Some(s3) = &target.s3 {
        page.line("region", &s3.region);
        page.line("access key", &s3.access_key_id);
        page.line("node key", &s3.node_access_key_id);
    }
    page.line("public key", &target.master_public_key);
    page.line("verify every", &verify_interval(target));
    page.line("keep deleted", &keep_deleted(target));
    page.line("cluster state", if target.skip_cluster_state { "off" } else { "stored hourly" });
    page.line("read only", &target.write_refusal);
    page.text
}

fn location(target: &BackupTarget) -> String {
    let Some(s3) = &target.s3 else { return target.directory.clone() };
    let path = format!("{}/{}/{}", s3.endpoint.trim_end_matches('/'), s3.bucket, s3.prefix);
    path.trim_end_matches('/').to_owned()
}

fn verify_interval(target: &BackupTarget) -> String {
    target.verify_interval.as_ref().map_or_else(|| "60d".to_owned(), period)
}

fn keep_deleted(target: &BackupTarget) -> String {
    target.keep_deleted.as_ref().map_or_else(|| "30d".to_owned(), period)
}

/// The backups in a target, and below them the stored cluster states. Names come from the target,
/// so control characters are escaped.
pub(crate) fn target_content<'a>(
    backups: impl Iterator<Item = &'a BackupInfo>,
    states: &[StateInfo],
) -> String {
    let time = |time| seconds_only(&prost_types::Timestamp::from(time).to_string());
    let plain = |text: &str| or_dash(&text.escape_debug().to_string());
    let mut table = Table::new(&["ID", "DOMAIN", "TENANT", "TAKEN", "DISKS", "DATA"]);
    for backup in backups {
        let sizes: Vec<_> = backup.disks.iter().map(|disk| format_size(disk.size)).collect();
        table.row(vec![
            backup.id.to_string(),
            plain(&backup.domain_name),
            plain(&backup.tenant),
            time(backup.time),
            sizes.join(", "),
            format_size(backup.disks.iter().map(|disk| disk.data_bytes).sum()),
        ]);
    }
    if states.is_empty() {
        return table.render();
    }
    let mut below = Table::new(&["CLUSTER STATE", "CLUSTER", "TAKEN", "NOTE"]);
    for state in states {
        let note = match (state.authenticated, state.is_in_future()) {
            (true, false) => "",
            (true, true) => "in the future",
            (false, _) => "not authenticated",
        };
        let (name, cluster) = (plain(&state.name), plain(&state.cluster_uid));
        below.row(vec![name, cluster, time(state.time), note.to_owned()]);
    }
    format!("{}\n{}", table.render(), below.render())
}
