//! Transactions, views and watches, without Raft.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use drover_proto::raft::v1 as pb;
use proptest::prelude::*;
use prost::Message as _;
use tokio::sync::watch;

use super::*;

#[derive(Clone, PartialEq, prost::Message)]
struct Item {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(uint64, tag = "2")]
    value: u64,
}

impl Record for Item {
    const TABLE: Table = Table::Nodes;
    fn key(&self) -> String {
        self.key.clone()
    }
}

/// A record of a second table, to detect confusion between tables.
#[derive(Clone, PartialEq, prost::Message)]
struct Other {
    #[prost(string, tag = "1")]
    key: String,
}

impl Record for Other {
    const TABLE: Table = Table::Domains;
    fn key(&self) -> String {
        self.key.clone()
    }
}

fn item(key: &str, value: u64) -> Item {
    Item { key: key.into(), value }
}

fn apply(state: &mut State, txn: Txn) -> Outcome {
    // Round-trip through the log encoding.
    let txn = Txn::decode(txn.encode().into()).unwrap();
    state.apply(7, &txn, |_, _| {})
}

fn committed(revision: u64) -> Outcome {
    Outcome::Committed { revision }
}

fn rejected(guard: usize, mod_revision: u64) -> Outcome {
    Outcome::Rejected { guard, mod_revision }
}

fn get(state: &State, key: &str) -> Option<Versioned<Item>> {
    View::from(state.clone()).get(key)
}

#[test]
fn rows_and_their_revisions() {
    let mut state = State::default();
    assert_eq!(apply(&mut state, Txn::new().put(&item("a", 1)).put(&item("b", 2))), committed(1));
    assert_eq!(apply(&mut state, Txn::new().put(&item("a", 3))), committed(2));
    let a = get(&state, "a").unwrap();
    assert_eq!((a.value.value, a.create_revision, a.mod_revision), (3, 1, 2));
    // A recreated row gets a new creation revision.
    assert_eq!(apply(&mut state, Txn::new().delete::<Item>("a")), committed(3));
    assert_eq!(get(&state, "a"), None);
    apply(&mut state, Txn::new().put(&item("a", 4)));
    assert_eq!(get(&state, "a").unwrap().create_revision, 4);
    // A transaction without writes does not advance the revision.
    assert_eq!(apply(&mut state, Txn::new().present::<Item>("a")), committed(4));
    // Within one transaction the last write wins.
    apply(&mut state, Txn::new().put(&item("a", 5)).delete::<Item>("a"));
    assert_eq!(get(&state, "a"), None);
}

#[test]
fn guards() {
    let mut state = State::default();
    apply(&mut state, Txn::new().put(&item("a", 1)));
    let read = get(&state, "a").unwrap();
    let before = state.content_hash();
    let write = || Txn::new().put(&item("a", 9));

    assert_eq!(apply(&mut state, write().absent::<Item>("a")), rejected(0, 1));
    assert_eq!(apply(&mut state, write().present::<Item>("b")), rejected(0, 0));
    assert_eq!(apply(&mut state, write().term_is(6)), rejected(0, 0));
    let second = write().present::<Item>("a").absent::<Item>("a");
    assert_eq!(apply(&mut state, second), rejected(1, 1));
    // A row of the same key in another table is another row.
    assert_eq!(apply(&mut state, write().present::<Other>("a")), rejected(0, 0));
    assert_eq!((state.revision(), state.content_hash()), (1, before));

    assert_eq!(apply(&mut state, write().unchanged(&read).term_is(7)), committed(2));
    assert_eq!(apply(&mut state, write().unchanged(&read)), rejected(0, 2));
    apply(&mut state, Txn::new().delete::<Item>("a"));
    assert_eq!(apply(&mut state, write().unchanged(&read)), rejected(0, 0));
    assert_eq!(apply(&mut state, write().absent::<Item>("a")), committed(4));
}

#[test]
fn the_size_estimate_is_an_upper_bound() {
    let mut txn = Txn::new().term_is(u64::MAX);
    for n in 0..200 {
        let key = "k".repeat(n);
        let row = Versioned { value: item(&key, 1), create_revision: 1, mod_revision: u64::MAX };
        txn = txn.unchanged(&row).put(&item(&key, u64::MAX)).delete::<Item>(key);
        assert!(txn.bytes() >= txn.encode().len());
    }
    assert!(txn.bytes() < 2 * txn.encode().len());
}

#[test]
fn views_do_not_change() {
    let mut state = State::default();
    for key in ["b/1", "b/2", "b/3", "a", "c"] {
        apply(&mut state, Txn::new().put(&item(key, 1)));
    }
    apply(&mut state, Txn::new().put(&Other { key: "b/0".into() }));
    let view = View::from(state.clone());
    apply(&mut state, Txn::new().delete::<Item>("b/2").put(&item("b/1", 2)));

    let keys = |rows: Vec<Versioned<Item>>| -> Vec<String> {
        rows.into_iter().map(|row| row.value.key).collect()
    };
    assert_eq!(keys(view.all().collect()), ["a", "b/1", "b/2", "b/3", "c"]);
    assert_eq!(keys(view.list("b/", "", 10)), ["b/1", "b/2", "b/3"]);
    assert_eq!(keys(view.list("b/", "b/1", 1)), ["b/2"]);
    assert_eq!(keys(view.list("", "b/3", 10)), ["c"]);
    assert_eq!(keys(view.list("b/", "a", 10)), ["b/1", "b/2", "b/3"]);
    assert_eq!(keys(view.list("b/", "c", 10)), [""; 0]);
    assert_eq!(view.get::<Item>("b/1").unwrap().value.value, 1);
    assert_eq!(view.revision(), 6);
    assert_eq!(get(&state, "b/1").unwrap().value.value, 2);
}

#[test]
fn malformed_commands_are_rejected() {
    assert!(Txn::decode(Bytes::from_static(b"\xff\xff")).is_err());
    let newer = pb::Command { guards: vec![pb::Guard::default()], writes: Vec::new() };
    assert!(Txn::decode(newer.encode_to_vec().into()).is_err());
    let newer = pb::Command { guards: Vec::new(), writes: vec![pb::Write::default()] };
    assert!(Txn::decode(newer.encode_to_vec().into()).is_err());
}

/// Data directories, snapshots and members of earlier releases have this digest for these rows.
#[test]
fn the_content_hash_is_the_released_one() {
    let mut loader = StateLoader::default();
    for number in 0..11_u8 {
        let value = (0..number * 7 % 10 + 3).map(|byte| byte ^ number).collect();
        let row = Row { create_revision: 1, mod_revision: number.into(), value };
        loader.add((33 + number % 2, format!("row-{number}").into()), row);
    }
    assert_eq!(loader.finish(1).content_hash(), 0x5dd8_a96c_d7c6_b32e);
}

proptest! {
    /// Any sequence of transactions matches a reference map, and the digest depends only on the
    /// rows.
    #[test]
    fn matches_a_reference_map(steps in prop::collection::vec((0..6_u8, any::<Option<u16>>()), 0..60)) {
        let mut state = State::default();
        let mut plain = BTreeMap::new();
        for (key, value) in steps {
            let key = key.to_string();
            match value {
                Some(value) => {
                    apply(&mut state, Txn::new().put(&item(&key, value.into())));
                    plain.insert(key, u64::from(value));
                }
                None => {
                    apply(&mut state, Txn::new().delete::<Item>(key.as_str()));
                    plain.remove(&key);
                }
            }
        }
        let rows: BTreeMap<_, _> = View::from(state.clone())
            .all::<Item>()
            .map(|row| (row.value.key, row.value.value))
            .collect();
        prop_assert_eq!(rows, plain);
        let mut loader = super::StateLoader::default();
        for (key, row) in Vec::from_iter(state.rows_after(None)).into_iter().rev() {
            loader.add(key, row);
        }
        let again = loader.finish(state.revision());
        prop_assert_eq!(again.content_hash(), state.content_hash());
    }

    /// Encoding round-trips.
    #[test]
    fn transactions_round_trip(keys in prop::collection::vec(".{0,8}", 0..5), term in any::<u64>()) {
        let mut txn = Txn::new().term_is(term);
        for key in &keys {
            txn = txn.absent::<Item>(key.as_str()).put(&item(key, term)).delete::<Other>(key.as_str());
        }
        prop_assert_eq!(Txn::decode(txn.encode().into()).unwrap(), txn);
    }
}

/// A store's history on disk: revisions `from..=to`, each writing one item.
fn history(engine: &dyn Engine, from: u64, to: u64) {
    for revision in from..=to {
        let action = pb::change::Action::Put(item("a", revision).encode_to_vec().into());
        let change = pb::Change {
            table: Table::Nodes.number().into(),
            key: "a".into(),
            action: Some(action),
        };
        let set = pb::ChangeSet { changes: vec![change] }.encode_to_vec();
        let mut batch = Batch::default();
        batch.put(Family::Events, revision.to_be_bytes(), set);
        engine.write(batch, false).unwrap();
    }
}

fn at(revision: u64) -> State {
    super::StateLoader::default().finish(revision)
}

#[tokio::test]
async fn watch_delivers_every_revision() {
    let dir = tempfile::tempdir().unwrap();
    let engine: Arc<dyn Engine> = Arc::new(RocksEngine::open(dir.path()).unwrap());
    history(engine.as_ref(), 1, 600);
    let (publish, state) = watch::channel(at(600));
    let open = |from| ChangeStream::open(engine.clone(), state.clone(), from);

    // Replays history over several reads, then follows new writes.
    let mut changes = open(10).unwrap();
    for revision in 11..=600 {
        let set = changes.next().await.unwrap();
        assert_eq!(set.revision, revision);
        assert_eq!(set.changes[0].record::<Item>(), Some(item("a", revision)));
        assert_eq!(set.changes[0].record::<Other>(), None);
    }
    // A write is announced only when a new view shows it.
    history(engine.as_ref(), 601, 602);
    let next = tokio::time::timeout(std::time::Duration::from_millis(20), changes.next()).await;
    assert!(next.is_err(), "told before it was published");
    publish.send_replace(at(602));
    assert_eq!(changes.next().await.unwrap().revision, 601);
    assert_eq!(changes.next().await.unwrap().revision, 602);

    // Watch from a future revision.
    let mut future = open(700).unwrap();
    history(engine.as_ref(), 603, 701);
    publish.send_replace(at(701));
    assert_eq!(future.next().await.unwrap().revision, 701);

    drop(publish);
    std::assert_matches!(future.next().await, Err(WatchError::Closed));
}

#[tokio::test]
async fn a_watch_reports_compaction() {
    let dir = tempfile::tempdir().unwrap();
    let engine: Arc<dyn Engine> = Arc::new(RocksEngine::open(dir.path()).unwrap());
    history(engine.as_ref(), 1, 1000);
    let (publish, state) = watch::channel(at(1000));
    let open = |from| ChangeStream::open(engine.clone(), state.clone(), from);
    let mut slow = open(0).unwrap();

    let mut batch = Batch::default();
    batch.delete_range(Family::Events, 0_u64.to_be_bytes(), 901_u64.to_be_bytes());
    engine.write(batch, true).unwrap();
    assert_eq!(open(899).err(), Some(Compacted { oldest: 901 }));
    assert_eq!(open(900).unwrap().next().await.unwrap().revision, 901);

    // A reader whose next revision was compacted gets an error instead of a gap.
    let mut last = 0;
    let error = loop {
        match slow.next().await {
            Ok(set) => {
                assert_eq!(set.revision, last + 1);
                last = set.revision;
            }
            Err(error) => break error,
        }
    };
    assert!(matches!(error, WatchError::Compacted(Compacted { oldest: 901 })), "{error}");

    // Installing a snapshot discards the history.
    let mut batch = Batch::default();
    batch.clear(Family::Events);
    engine.write(batch, true).unwrap();
    publish.send_replace(at(2000));
    assert_eq!(open(1500).err(), Some(Compacted { oldest: 2001 }));
    assert!(open(2000).is_ok());
}
