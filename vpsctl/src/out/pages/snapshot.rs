//! Text output for snapshots.

use std::time::SystemTime;

use drover_proto::v1::{Snapshot, SnapshotDisk, SnapshotState};
use drover_types::format_size;

use super::storage::format_used;
use super::{Page, with_reason};
use crate::out::{
    human::{age, enum_name, short, short_or_dash},
    table::Table,
};

/// The snapshots with their domain and node.
pub(crate) fn snapshots(snapshots: &[Snapshot], now: SystemTime) -> String {
    let header =
        ["NAME", "STATE", "DOMAIN", "NODE", "DISKS", "SIZE", "USED", "FROZEN", "AGE", "REASON"];
    let mut table = Table::new(&header);
    for snapshot in snapshots {
        table.row(vec![
            short(&snapshot.name).to_owned(),
            enum_name(snapshot.state().as_str_name(), "SNAPSHOT_STATE_"),
            short_or_dash(&snapshot.domain),
            short_or_dash(&snapshot.node),
            snapshot.disks.len().to_string(),
            format_size(snapshot.disks.iter().map(|disk| disk.size_bytes).sum()),
            format_used(snapshot.disks.iter().map(|disk| disk.allocated_bytes).sum()),
            frozen(snapshot).to_owned(),
            age(snapshot.create_time.as_ref(), now),
            snapshot.state_reason.clone(),
        ]);
    }
    table.render()
}

/// Whether filesystems were frozen; `-` until the snapshot is ready.
fn frozen(snapshot: &Snapshot) -> &'static str {
    match (snapshot.state(), snapshot.quiesced) {
        (SnapshotState::Ready, true) => "yes",
        (SnapshotState::Ready, false) => "no",
        _ => "-",
    }
}

/// One snapshot.
pub(crate) fn snapshot(snapshot: &Snapshot, now: SystemTime) -> String {
    let mut page = Page::default();
    page.line("snapshot", short(&snapshot.name));
    let state = enum_name(snapshot.state().as_str_name(), "SNAPSHOT_STATE_");
    page.line("state", &with_reason(&state, &snapshot.state_reason));
    page.line("domain", &short_or_dash(&snapshot.domain));
    page.line("node", &short_or_dash(&snapshot.node));
    let filesystems = match frozen(snapshot) {
        "yes" => "frozen by the guest agent",
        "no" => "not frozen (crash-consistent)",
        _ => "",
    };
    page.line("filesystems", filesystems);
    for disk in &snapshot.disks {
        page.line("disk", &disk_text(disk));
    }
    page.line("created", &format!("{} ago", age(snapshot.create_time.as_ref(), now)));
    page.line("uid", &snapshot.uid);
    page.text
}

fn disk_text(disk: &SnapshotDisk) -> String {
    let (volume, used) = (short_or_dash(&disk.volume), format_used(disk.allocated_bytes));
    format!("{volume}: {} in {}, used: {used}", format_size(disk.size_bytes), disk.pool)
}
