//! Tests of the parts that need no ZFS. The lab runs `storage/examples/pool.rs` on a real pool.

use uuid::Uuid;

use super::delete::{Step, steps};
use super::*;

/// Parses a listing of these names and origins.
fn datasets(rows: &[(&str, &str)]) -> Vec<Dataset> {
    let row = |(name, origin): &(&str, &str)| {
        let origin = if origin.is_empty() { "-".into() } else { format!("tank/a/{origin}") };
        format!("tank/a/{name}\t1048576\t57344\t0\t-\t{origin}\t-\t-\n")
    };
    cli::parse("tank/a", &rows.iter().map(row).collect::<String>()).unwrap()
}

#[test]
fn the_newest_clone_inherits_only_snapshots_that_have_clones() {
    let all = datasets(&[
        ("disk", "image@drover_base_0"),
        ("disk@drover_base_1", ""),
        ("disk@hourly", ""),
        ("disk@drover_base_2", ""),
        ("new", "disk@drover_base_2"),
        ("old", "disk@drover_base_1"),
        ("disk@drover_replica_3", ""),
        ("disk2@daily", ""),
        ("restarted", "drover_replica_a@drover_replica_4"),
    ]);
    let destroy = |name: &str| Step::Destroy(name.into());
    let expected = [
        destroy("disk@hourly,drover_replica_3"),
        Step::Promote("new".into()),
        destroy("disk"),
        destroy("new@drover_base_2"),
    ];
    assert_eq!(steps(&all, "disk"), expected);
    assert_eq!(steps(&all, "old"), [destroy("old"), destroy("disk@drover_base_1")]);
    assert_eq!(steps(&all, "restarted"), [destroy("restarted")]);
    assert_eq!(steps(&all, "missing"), []);
}

#[test]
fn only_drafts_and_unused_bases_are_leftovers() {
    let (id, snapshot) = (Uuid::from_u128(1).into(), Uuid::from_u128(2).into());
    let (volume, base) = (names::volume(id), names::random_base_of(id, snapshot));
    let (draft, unused) = (names::random_draft(), names::random_base(&volume));
    let contents = ZfsPool::new("tank/a").contents(datasets(&[
        (&volume, ""),
        (&base, ""),
        (&names::snapshot(id, snapshot), &base),
        (&unused, ""),
        (&draft, ""),
        (&format!("{volume}@drover_replica_1"), ""),
        ("drover_replica_a", ""),
        ("drover_new_project", ""),
    ]));
    assert!(names::is_base_of(&base, snapshot) && !names::is_base_of(&unused, snapshot));
    assert_eq!((contents.volumes.len(), contents.snapshots.len()), (1, 1));
    assert_eq!(contents.leftovers, [draft, unused]);
    assert_eq!(contents.unrecognized, ["drover_new_project"]);
    assert!(cli::parse("tank/a", "tank/a/b\t1M\t0\t0\t0\t-\t-").is_err());
}

#[test]
fn a_stream_yields_ranges_only_if_it_is_complete() {
    let record = |kind: u64, fields: &[(usize, u64)], payload_bytes: usize| {
        let mut bytes = vec![0; 312];
        for (at, value) in [(0, kind)].iter().chain(fields) {
            bytes[*at..at + 8].copy_from_slice(&value.to_ne_bytes());
        }
        [bytes, vec![0xff; payload_bytes]].concat()
    };
    let stream = [
        record(0, &[], 0),
        record(1, &[(8, 1), (28, 3)], 8),
        record(4, &[(8, 1), (16, 900), (24, u64::MAX)], 0),
        record(3, &[(8, 1), (24, 0), (32, 64)], 64),
        record(3, &[(8, 1), (24, 64), (32, 64), (50, 15), (96, 16)], 16),
        record(3, &[(8, 1), (24, 256), (32, 64)], 64),
        record(3, &[(8, 2), (24, 512), (32, 64)], 64),
        record(5, &[], 0),
    ]
    .concat();
    assert_eq!(ranges::parse(&stream[..], false).unwrap(), [0..128, 256..320]);
    assert_eq!(ranges::parse(&stream[..], true).unwrap(), [900..u64::MAX, 0..128, 256..320]);
    assert!((0..stream.len()).all(|end| ranges::parse(&stream[..end], true).is_none()));
    assert_eq!(ranges::parse(&[record(8, &[], 0), stream].concat()[..], true), None);
}

#[test]
fn the_default_arc_limit_is_one_that_zfs_accepts() {
    let limits = [1, 40, 256, 960].map(|gib| arc::default_limit(gib << 30) >> 20);
    assert_eq!(limits, [128, 4 << 10, 16 << 10, 32 << 10]);
}

#[test]
fn other_programs_datasets_and_snapshots_are_foreign_data_once() {
    let volume = names::volume(Uuid::nil().into());
    let (base, hourly) = (format!("{volume}@drover_base_0"), format!("{volume}@hourly"));
    let names = [&*volume, &base, &hourly, "drover_replica_a", "home", "home/a", "home@daily"];
    let mut all = datasets(&names.map(|name| (name, "")));
    all.iter_mut().zip(0..).for_each(|(dataset, bit)| dataset.used_bytes = 1 << bit);
    assert_eq!(foreign_bytes(&all), 0b10100);
}
