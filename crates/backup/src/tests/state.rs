//! Backups of the cluster's state.

use std::fs;
use std::num::NonZeroUsize;
use std::time::{Duration, SystemTime};

use super::fixture::*;
use crate::*;

fn at(seconds: u64) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_secs(seconds)
}

#[tokio::test]
async fn states_of_any_size_return_only_with_the_master_secret() {
    let f = Fixture::new().await;
    for size in [0, 1, 8 * MIB, 8 * MIB + 1] {
        let data = Disk::full(1, size).data;
        let state = f.target.put_state("a", at(1), data.as_slice()).await.unwrap();
        let mut restored = Vec::new();
        assert_eq!(
            f.target.get_state(&state, &f.secret, &mut restored).await.unwrap(),
            size as u64
        );
        assert!(restored == *data);
        let other = f.target.get_state(&state, &MasterSecretKey::generate(), Vec::new()).await;
        assert_fails(other, ErrorKind::WrongKey, "belongs to the master key");
    }
    assert_fails(f.target.put_state("../a", at(1), &[][..]).await, ErrorKind::Invalid, "UID");
}

#[tokio::test]
async fn damage_to_a_state_is_detected() {
    let f = Fixture::new().await;
    let state = f.target.put_state("a", at(1), &vec![1; 9 * MIB][..]).await.unwrap();
    let files = files_in(&f.dir.path().join("clusters"));
    let get = async || f.target.get_state(&state, &f.secret, Vec::new()).await;
    for file in &files {
        flip_byte(file, 20);
        assert_fails(get().await, ErrorKind::Damaged, "is damaged");
        flip_byte(file, 20);
    }
    fs::remove_file(&files[1]).unwrap();
    assert_fails(get().await, ErrorKind::Damaged, ".1 is missing");
}

#[tokio::test]
async fn pruning_keeps_the_newest_complete_states_of_one_cluster() {
    let f = Fixture::new().await;
    let mut states = Vec::new();
    for (cluster, time) in [("b", 1), ("a", 2), ("a", 9), ("a", 10), ("a", 11), ("a", 12)] {
        states.push(f.target.put_state(cluster, at(time), &b"state"[..]).await.unwrap());
    }
    assert_eq!(f.target.states().await.unwrap(), states);
    // An abandoned upload, and a running one.
    let folder = f.dir.path().join("clusters/a");
    for index in [1, 5] {
        fs::remove_file(folder.join(format!("{}.key", states[index].name))).unwrap();
    }
    f.target.prune_states("a", NonZeroUsize::new(2).unwrap()).await.unwrap();
    assert_eq!(f.target.states().await.unwrap(), [0, 3, 4].map(|index| states[index].clone()));
    assert_eq!(files_in(&folder).len(), 5);
}

#[tokio::test]
async fn only_a_holder_of_the_state_key_writes_authenticated_states() {
    let f = Fixture::new().await;
    let controller = f.target.clone().with_state_key(Some(f.secret.state_key()));
    let guesser = f.target.clone().with_state_key(StateKey::from_bytes(&[0; 32]));
    let genuine = controller.put_state("a", at(1), &b"genuine"[..]).await.unwrap();
    f.target.put_state("a", at(2), &b"no tag"[..]).await.unwrap();
    let forged = guesser.put_state("a", at(3), &b"wrong tag"[..]).await.unwrap();
    let future = SystemTime::now() + Duration::from_secs(3600);
    assert!(controller.put_state("a", future, &b"early"[..]).await.unwrap().is_in_future());
    controller.prune_states("a", NonZeroUsize::MIN).await.unwrap();
    let listed = controller.states().await.unwrap();
    let authenticated: Vec<_> = listed.iter().map(|state| state.authenticated).collect();
    assert_eq!(authenticated, [true, false, false, true]);

    controller.get_state(&genuine, &f.secret, Vec::new()).await.unwrap();
    let replaced = controller.get_state(&forged, &f.secret, Vec::new()).await;
    assert_fails(replaced, ErrorKind::Damaged, "was replaced");
}

#[test]
fn a_key_file_keeps_its_rule_for_states() {
    let new = MasterSecretKey::generate().to_file_text();
    let old = new.replace("# authenticated states only\n", "");
    for (file, expected) in [(new, true), (old, false)] {
        let key = MasterSecretKey::parse(file.as_bytes()).unwrap();
        assert_eq!(key.requires_authenticated_states(), expected);
    }
}
