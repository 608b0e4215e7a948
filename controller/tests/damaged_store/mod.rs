//! Each file of a single controller's data directory is damaged in turn.

use std::path::Path;

use clap::Parser;
use drover_controller::model::EventRecord;
use drover_controller::offline_backup::{BackupArgs, backup};
use drover_controller::raft::start_alone;
use drover_controller::restore::{RestoreArgs, restore};
use drover_test_skip::damage::{Files, read_all, variants, write_all};

use super::*;

fn event(id: String) -> Txn {
    Txn::new().put(&EventRecord { id, ..EventRecord::default() })
}

/// The keys are long, so that the log has several pages.
async fn write_rows(dir: &Path, rows: std::ops::Range<usize>) -> Files {
    let (running, mut earlier) = (start_alone(dir.into()).await.unwrap(), Files::new());
    for row in rows.clone() {
        running.store.commit(event(format!("{row:0>200}")), deadline()).await.unwrap();
        if row == rows.start {
            earlier = read_all(dir).unwrap();
        }
    }
    running.stop().await.unwrap();
    earlier
}

/// The number of rows, or the error.
async fn open(dir: &Path) -> Result<usize, String> {
    let running = start_alone(dir.into()).await.map_err(|error| error.to_string())?;
    let count = running.store.view().count::<EventRecord>();
    running.stop().await.unwrap();
    Ok(count)
}

/// Follows the remedy of a single controller.
fn salvage(dir: &Path, work: &Path) -> Result<String, String> {
    let [data, file, new] =
        [dir, &work.join("backup"), &work.join("new")].map(|it| it.display().to_string());
    let arguments = ["backup", "--allow-data-loss", "--data-dir", &data, &file];
    let summary = backup(&BackupArgs::parse_from(arguments)).map_err(|error| error.to_string())?;
    restore(&RestoreArgs::parse_from(["restore", "--id=1", "--data-dir", &new, &file])).unwrap();
    Ok(summary)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_store_is_complete_or_refused_and_unchanged() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    write_rows(dir, 0..10).await;
    let older = write_rows(dir, 10..30).await;
    let mut files = read_all(dir).unwrap();
    // RocksDB never reads its text logs.
    files.retain(|name, _| !name.to_string_lossy().contains("LOG"));
    assert!(files.keys().any(|name| name.extension().is_some_and(|it| it == "sst")));
    let (mut repaired, mut salvaged) = (0, 0);
    for (case, mut damaged) in variants(&files, &older) {
        write_all(dir, &damaged).unwrap();
        let error = match open(dir).await {
            Ok(30) => continue,
            Ok(count) => panic!("{case}: serves {count} of 30 rows"),
            Err(error) => error,
        };
        assert_eq!(open(dir).await.unwrap_err(), error, "{case}");
        damaged.entry("lock".into()).or_default();
        assert!(read_all(dir).unwrap() == damaged, "{case}: files have changed");
        if let Some(command) = error.split('`').find(|part| part.starts_with("echo ")) {
            assert!(
                std::process::Command::new("sh").args(["-c", command]).status().unwrap().success()
            );
            assert_eq!(open(dir).await, Ok(30), "{case}");
            repaired += 1;
            continue;
        }
        assert!(error.contains("--allow-data-loss"), "{case}: {error}");
        match salvage(dir, tempfile::tempdir().unwrap().path()) {
            Ok(_) => salvaged += 1,
            Err(error) => assert!(error.contains("latest regular backup"), "{case}: {error}"),
        }
        assert!(read_all(dir).unwrap() == damaged, "{case}: the backup has changed files");
    }
    assert!(repaired >= 5 && salvaged >= 5, "{repaired} repaired, {salvaged} salvaged");
}

/// RocksDB writes a new database's manifest before its log, its column families and its options.
#[tokio::test(flavor = "multi_thread")]
async fn a_controller_that_was_killed_while_creating_its_database_starts() {
    let dir = tempfile::tempdir().unwrap();
    drop(rocksdb::DB::open_default(dir.path().join("db")).unwrap());
    let mut files = read_all(dir.path()).unwrap();
    files.retain(|name, _| {
        ["CURRENT", "IDENTITY", "MANIFEST"].iter().any(|it| name.to_string_lossy().contains(it))
    });
    write_all(dir.path(), &files).unwrap();
    assert_eq!(open(dir.path()).await, Ok(0));
}

/// A file's size can reach the disk before its last page.
#[tokio::test(flavor = "multi_thread")]
async fn a_torn_last_record_is_dropped() {
    let dir = tempfile::tempdir().unwrap();
    let running = start_alone(dir.path().into()).await.unwrap();
    running.store.commit(event("kept".into()), deadline()).await.unwrap();
    let mark = std::fs::read(dir.path().join("synced")).unwrap();
    let is_log = |name: &Path| name.extension().is_some_and(|it| it == "log");
    let (log, before) =
        read_all(dir.path()).unwrap().into_iter().find(|(name, _)| is_log(name)).unwrap();
    running.store.commit(event("x".repeat(9000)), deadline()).await.unwrap();
    running.stop().await.unwrap();

    let mut files = read_all(dir.path()).unwrap();
    let boundary = (before.len() + 100).next_multiple_of(4096);
    let content = files.get_mut(&log).unwrap();
    content.truncate(boundary + 4000);
    content[boundary..].fill(0);
    files.insert("synced".into(), mark);
    write_all(dir.path(), &files).unwrap();
    let summary = salvage(dir.path(), tempfile::tempdir().unwrap().path()).unwrap();
    assert!(!summary.contains("dropped"), "{summary}");
    assert_eq!(open(dir.path()).await, Ok(1));
}
