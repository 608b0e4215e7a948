//! Stored backups keep opening. Never regenerate `testdata/format-1`.

use std::fs;
use std::time::{Duration, SystemTime};

use super::fixture::*;
use crate::*;

#[tokio::test]
async fn a_target_in_format_1_is_restored() {
    let root = std::env::current_dir().unwrap().join("testdata/format-1");
    let secret = MasterSecretKey::parse(&fs::read(root.join("master.key")).unwrap()).unwrap();
    let target = Target::new(&Location::Directory(root.join("bucket")), secret.public()).unwrap();
    let catalog = target.domains(&secret).await.unwrap();
    let [stored] = catalog.domains.as_slice() else { panic!("{catalog:?}") };
    let [full, incremental] = stored.backups.as_slice() else { panic!("{stored:?}") };
    assert_eq!((incremental.base, incremental.domain_name.as_str()), (Some(full.id), "web1"));
    assert_eq!(full.time, SystemTime::UNIX_EPOCH + Duration::from_secs(1_800_000_000));
    assert_eq!(full.description, b"\xff\0specification");

    let domain = target.domain(stored.uid, &stored.key);
    let mut disk = [vec![1; MIB], vec![0; MIB], vec![2; MIB], vec![3; 100]].concat();
    assert_restores(&domain, full.id, &disk).await;
    disk[0] = 4;
    assert_restores(&domain, incremental.id, &disk).await;

    let mut state = Vec::new();
    target.get_state(&target.states().await.unwrap()[0], &secret, &mut state).await.unwrap();
    assert_eq!(state, b"state");
}
