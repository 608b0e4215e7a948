//! Only the recorded writer changes a target.

use std::fs;
use std::num::NonZeroUsize;
use std::time::SystemTime;

use super::fixture::*;
use crate::*;

#[tokio::test]
async fn a_reader_or_a_replaced_writer_changes_nothing() {
    let (f, control, mut disk) = (Fixture::new().await, Control::default(), Disk::full(1, 100));
    let [old, new] =
        ["old", "new"].map(|id| f.target.clone().with_access(Access::Writer(id.into())));
    let id = disk.back_up(&old.domain(f.uid, &f.domain.key), None).await.id;
    for _ in 0..2 {
        old.put_state("a", SystemTime::now(), &b"state"[..]).await.unwrap();
    }
    assert_eq!(old.writer().await.unwrap(), None, "a target without a record has any writer");

    new.set_writer("new").await.unwrap();
    let content = || -> Vec<_> {
        files_in(f.dir.path()).into_iter().map(|path| (fs::read(&path).unwrap(), path)).collect()
    };
    let before = content();
    for target in [old, f.target.clone().with_access(Access::ReadOnly)] {
        let domain = target.domain(f.uid, &f.domain.key);
        for result in [
            domain.create(disk.request(None), &control).await.map(drop),
            domain.delete(id).await.map(drop),
            target.put_state("a", SystemTime::now(), &b"state"[..]).await.map(drop),
            target.prune_states("a", NonZeroUsize::MIN).await,
        ] {
            assert_fails(result, ErrorKind::Rejected, "take-over");
        }
        domain.verify(id, Share::ALL, &control).await.unwrap();
        assert_restores(&domain, id, &disk.data).await;
    }
    assert!(content() == before);
    new.domain(f.uid, &f.domain.key).delete(id).await.unwrap();

    fs::write(f.dir.path().join("writer.json"), "").unwrap();
    assert_fails(new.prune_states("a", NonZeroUsize::MIN).await, ErrorKind::Rejected, "damaged");
}
