//! Text output for pools, volumes and images.

use std::collections::{BTreeMap, BTreeSet};
use std::{fmt::Write, time::SystemTime};

use drover_proto::v1::{Firmware, Image, ImageKind, ImageVisibility, Pool, PoolState, Volume};
use drover_types::format_size;

use super::{Page, with_reason};
use crate::out::{
    human::{age, enum_name, or_dash, short, short_or_dash},
    table::Table,
};

/// Enough digest digits to distinguish images.
const DIGEST_SHOWN: usize = 12;

/// The pools with their capacity, followed by notes on shared and unhealthy pools.
pub(crate) fn pools(pools: &[Pool]) -> String {
    let mut table =
        Table::new(&["NODE", "POOL", "KIND", "STATE", "SIZE", "USED", "ALLOCATED", "VOLUMES"]);
    let mut troubles = String::new();
    let mut shared = BTreeMap::new();
    for pool in pools {
        let (node, id) = node_and_id(pool);
        if !pool.shared_uid.is_empty() {
            let others = pool.shared_with.iter().map(|other| short(other).to_owned());
            let all: BTreeSet<String> = others.chain([node.clone()]).collect();
            let all = all.into_iter().collect::<Vec<_>>().join(", ");
            let words = match pool.shared_with.len() {
                0 => format!("pool {id} is a shared pool, currently used only by {all}"),
                _ => format!("pool {id} is shared by {all}: their rows show the same storage"),
            };
            shared.entry(&pool.shared_uid).or_insert(words);
        }
        let state = pool_state(pool);
        if !is_ready(pool) || !pool.state_reason.is_empty() {
            let state = if state == "-" { "not ready" } else { &state };
            let why = with_reason(state, &pool.state_reason).replace(['\n', '\r'], " ");
            let _ = writeln!(troubles, "{node}: pool {id} is {why}");
        }
        if let Some(why) = over_allocation(pool) {
            let _ = writeln!(troubles, "{node}: pool {id} is {why}");
        }
        table.row(vec![
            node,
            id,
            kind(pool),
            state,
            format_size(pool.size_bytes),
            format!(
                "{}, {}",
                format_size(pool.used_bytes),
                percent(pool.used_bytes, pool.size_bytes)
            ),
            format_allocated(pool),
            pool.volume_count.to_string(),
        ]);
    }
    let mut text = table.render();
    let shared: String = shared.into_values().map(|words| format!("{words}\n")).collect();
    for more in [shared, troubles] {
        if !more.is_empty() {
            text = format!("{text}\n{more}");
        }
    }
    text
}

fn kind(pool: &Pool) -> String {
    let kind = enum_name(pool.kind().as_str_name(), "POOL_KIND_");
    if pool.shared_uid.is_empty() { kind } else { format!("{kind}, shared") }
}

/// Splits `nodes/host1/pools/ssd` into `host1` and `ssd`.
fn node_and_id(pool: &Pool) -> (String, String) {
    match pool.name.split('/').collect::<Vec<_>>()[..] {
        ["nodes", node, "pools", id] => (node.to_owned(), id.to_owned()),
        _ => ("-".to_owned(), pool.name.clone()),
    }
}

fn is_ready(pool: &Pool) -> bool {
    pool.state() == PoolState::Ready
}

/// The pool's state, in upper case if it accepts no new volumes.
fn pool_state(pool: &Pool) -> String {
    let state = enum_name(pool.state().as_str_name(), "POOL_STATE_");
    if is_ready(pool) { state } else { state.to_ascii_uppercase() }
}

/// The space for volumes and snapshots, including overcommit.
fn allocatable_bytes(pool: &Pool) -> u64 {
    // The cast saturates; NaN becomes 0.
    let bytes = (pool.size_bytes as f64 * pool.overcommit) as u64;
    bytes.saturating_sub(pool.unavailable_bytes).saturating_sub(pool.backup_reserve_bytes)
}

/// Formats allocated space against the allocatable space: `1.5 TiB of 2 TiB`.
fn format_allocated(pool: &Pool) -> String {
    match pool.size_bytes {
        0 => format_size(pool.promised_bytes),
        _ => {
            let [allocated, of] = [pool.promised_bytes, allocatable_bytes(pool)].map(format_size);
            format!("{allocated} of {of}")
        }
    }
}

/// Explains a pool that has allocated more than it can.
fn over_allocation(pool: &Pool) -> Option<String> {
    let [snapshots, unavailable, reserve] =
        [pool.snapshot_bytes, pool.unavailable_bytes, pool.backup_reserve_bytes].map(format_size);
    (pool.size_bytes > 0 && pool.promised_bytes > allocatable_bytes(pool)).then(|| {
        format!(
            "over-allocated, and accepts nothing new: snapshots take {snapshots}; images, other data \
             and headroom {unavailable}; the reserve for backups {reserve}. Free space, or raise its \
             overcommit"
        )
    })
}

fn percent(part: u64, whole: u64) -> String {
    match whole {
        0 => "-".to_owned(),
        _ => format!("{:.0}%", part as f64 * 100.0 / whole as f64),
    }
}

/// Formats used space, or `-` if unknown: LVM reports no usage for inactive volumes.
pub(super) fn format_used(allocated_bytes: u64) -> String {
    if allocated_bytes == 0 { "-".to_owned() } else { format_size(allocated_bytes) }
}

/// The volumes with their domain, node and pool.
pub(crate) fn volumes(volumes: &[Volume], now: SystemTime) -> String {
    let header =
        ["NAME", "STATE", "DOMAIN", "NODE", "POOL", "SIZE", "USED", "IMAGE", "AGE", "REASON"];
    let mut table = Table::new(&header);
    for volume in volumes {
        table.row(vec![
            short(&volume.name).to_owned(),
            enum_name(volume.state().as_str_name(), "VOLUME_STATE_"),
            short_or_dash(&volume.domain),
            short_or_dash(&volume.node),
            or_dash(&volume.pool),
            format_size(volume.size_bytes),
            format_used(volume.allocated_bytes),
            short_or_dash(&volume.image),
            age(volume.create_time.as_ref(), now),
            volume.state_reason.clone(),
        ]);
    }
    table.optional_column("TENANT", volumes.iter().map(|it| short(&it.tenant).to_owned()));
    table.render()
}

/// One volume.
pub(crate) fn volume(volume: &Volume, now: SystemTime) -> String {
    let mut page = Page::default();
    page.line("volume", short(&volume.name));
    let state = enum_name(volume.state().as_str_name(), "VOLUME_STATE_");
    page.line("state", &with_reason(&state, &volume.state_reason));
    page.line("domain", &short_or_dash(&volume.domain));
    page.line("node", &short_or_dash(&volume.node));
    page.line("pool", &volume.pool);
    let used = match volume.allocated_bytes {
        0 => String::new(),
        bytes => format!(", {} used in the pool", format_size(bytes)),
    };
    page.line("size", &format!("{}{used}", format_size(volume.size_bytes)));
    page.line("image", &short_or_dash(&volume.image));
    page.line("created", &format!("{} ago", age(volume.create_time.as_ref(), now)));
    page.line("uid", &volume.uid);
    page.line("tenant", short(&volume.tenant));
    page.line("serial", &volume.serial);
    page.text
}

/// The images with the nodes that have a copy.
pub(crate) fn images(images: &[Image], now: SystemTime) -> String {
    let mut table =
        Table::new(&["NAME", "SIZE", "DIGEST", "NODES", "AGE", "VISIBILITY", "OWNER", "NOTES"]);
    for image in images {
        table.row(vec![
            short(&image.name).to_owned(),
            format_size(image.size_bytes),
            or_dash(&image.digest.chars().take(DIGEST_SHOWN).collect::<String>()),
            or_dash(&nodes(image)),
            age(image.create_time.as_ref(), now),
            visibility(image).to_owned(),
            short_or_dash(&image.owner),
            or_dash(&notes(image)),
        ]);
    }
    table.render()
}

/// An older controller reports no visibility, and offers every image to tenants.
fn visibility(image: &Image) -> &'static str {
    if image.visibility() == ImageVisibility::Private { "private" } else { "public" }
}

/// The stable name, and whatever limits the image's use.
fn notes(image: &Image) -> String {
    let stable = format!("newest {}", short(&image.stable_name));
    let notes = [
        (!image.stable_name.is_empty(), stable.as_str()),
        (image.kind() == ImageKind::Iso, "ISO"),
        (image.creating, "being captured"),
        (image.hidden, "hidden"),
        (image.retired, "retired"),
    ];
    notes
        .iter()
        .filter(|(applies, _)| *applies)
        .map(|(_, note)| *note)
        .collect::<Vec<_>>()
        .join(", ")
}

fn nodes(image: &Image) -> String {
    image.nodes.iter().map(|node| short(node)).collect::<Vec<_>>().join(" ")
}

/// One image.
pub(crate) fn image(image: &Image, now: SystemTime) -> String {
    let mut page = Page::default();
    page.line("image", short(&image.name));
    let details = image.details.clone().unwrap_or_default();
    page.line("title", &details.title);
    page.line("notes", &notes(image));
    page.line("OS family", &details.os_family);
    page.line("default user", &details.default_user);
    if details.disk_bytes_min != 0 {
        page.line("minimum disk", &format_size(details.disk_bytes_min));
    }
    if details.firmware() != Firmware::Unspecified {
        page.line("firmware", &enum_name(details.firmware().as_str_name(), "FIRMWARE_"));
    }
    page.line("disk bus", &enum_name(details.disk_bus().as_str_name(), "DISK_BUS_"));
    let model = details.interface_model();
    page.line("network card", &enum_name(model.as_str_name(), "INTERFACE_MODEL_"));
    page.line("size", &format_size(image.size_bytes));
    if image.allocated_bytes != 0 && !image.creating {
        page.line("data", &format_size(image.allocated_bytes));
    }
    if let Some(origin) = &image.origin {
        page.line("source", &origin.display_name);
    }
    page.line("digest", &image.digest);
    page.line("visibility", visibility(image));
    page.line("owner", short(&image.owner));
    page.line("copies on", &nodes(image));
    page.line("created", &format!("{} ago", age(image.create_time.as_ref(), now)));
    page.text
}

/// A one-line summary of an imported image.
pub(crate) fn imported(image: &Image) -> String {
    let on = if image.nodes.is_empty() { String::new() } else { format!(" on {}", nodes(image)) };
    let (name, size) = (short(&image.name), format_size(image.size_bytes));
    let line = format!("{name} is imported{on}: {size}, digest {}\n", image.digest);
    match image.visibility() == ImageVisibility::Private && image.owner.is_empty() {
        true => format!(
            "{line}it is private; to offer it to tenants: vpsctl image set {name} --visibility public\n"
        ),
        false => line,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pool(node: &str, state: PoolState, reason: &str) -> Pool {
        let mut pool = Pool {
            name: format!("nodes/{node}/pools/ssd"),
            state_reason: reason.to_owned(),
            size_bytes: 1 << 40,
            used_bytes: 400 << 30,
            promised_bytes: 3 << 39,
            overcommit: 2.0,
            volume_count: 12,
            ..Pool::default()
        };
        pool.set_kind(drover_proto::v1::PoolKind::Lvm);
        pool.set_state(state);
        pool
    }

    /// Only unhealthy pools get a note below the table.
    #[test]
    fn an_unhealthy_pool_is_highlighted() {
        let ready = pool("host1", PoolState::Ready, "");
        let filling = pool("host2", PoolState::Filling, "its data is 85% full,\nits limit is 80%");
        let expected = "\
NODE    POOL   KIND   STATE     SIZE    USED           ALLOCATED          VOLUMES
host1   ssd    lvm    ready     1 TiB   400 GiB, 39%   1.5 TiB of 2 TiB   12
host2   ssd    lvm    FILLING   1 TiB   400 GiB, 39%   1.5 TiB of 2 TiB   12

host2: pool ssd is FILLING: its data is 85% full, its limit is 80%
";
        assert_eq!(pools(&[ready.clone(), filling]), expected);
        assert_eq!(pools(&[ready]).lines().count(), 2);
    }

    #[test]
    fn an_over_allocated_pool_is_explained() {
        let ready = pool("host1", PoolState::Ready, "");
        let (snapshot_bytes, unavailable_bytes, backup_reserve_bytes) = (1 << 30, 1 << 39, 1 << 39);
        let text =
            pools(&[Pool { snapshot_bytes, unavailable_bytes, backup_reserve_bytes, ..ready }]);
        assert!(text.contains("1.5 TiB of 1 TiB"), "{text}");
        assert!(text.contains("host1: pool ssd is over-allocated"), "{text}");
        assert!(text.contains("snapshots take 1 GiB"), "{text}");
    }

    /// Two rows for the same shared pool produce one note.
    #[test]
    fn a_shared_pool_gets_one_note() {
        let one = |node: &str, other: &str| Pool {
            shared_uid: "0b6c9c0e".to_owned(),
            shared_with: vec![format!("nodes/{other}")],
            ..pool(node, PoolState::Ready, "")
        };
        let text = pools(&[one("host1", "host2"), one("host2", "host1")]);
        assert_eq!(text.matches("lvm, shared").count(), 2, "{text}");
        let words = "\npool ssd is shared by host1, host2: their rows show the same storage\n";
        assert!(text.ends_with(words), "{text}");
        assert_eq!(text.matches("shared by").count(), 1, "{text}");
    }

    /// A failed pool may report no size or usage.
    #[test]
    fn a_failed_pool_has_no_usage() {
        let mut failed = pool("host1", PoolState::Failed, "no volume group vg0");
        (failed.size_bytes, failed.used_bytes, failed.overcommit) = (0, 0, f64::NAN);
        let text = pools(&[failed]);
        assert!(text.contains("FAILED   0 B    0 B, -   1.5 TiB     12"), "{text}");
        assert!(text.ends_with("\nhost1: pool ssd is FAILED: no volume group vg0\n"), "{text}");
    }

    #[test]
    fn image_output_lists_nodes() {
        let it = Image {
            name: "images/debian13".to_owned(),
            digest: "e3b0c44298fc1c149afbf4c8996fb924".to_owned(),
            size_bytes: 3 << 30,
            nodes: vec!["nodes/host1".to_owned(), "nodes/host2".to_owned()],
            ..Image::default()
        };
        let now = SystemTime::UNIX_EPOCH;
        let row = "debian13   3 GiB   e3b0c44298fc   host1 host2   -     public       -       -";
        assert_eq!(images(std::slice::from_ref(&it), now).lines().last(), Some(row));
        assert!(image(&it, now).contains("copies on     host1 host2\n"));
        assert!(
            imported(&it).starts_with("debian13 is imported on host1 host2: 3 GiB, digest e3b0")
        );
    }
}
