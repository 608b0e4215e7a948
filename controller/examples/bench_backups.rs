//! Gives each domain of a stopped cluster two weeks of daily backups, for `make bench-scale`. Making a
//! million backups through the API would take most of an hour.
//!
//! The arguments are the members' data directories, the last leader's first. Without arguments, it
//! prints the public half of a new master key.

use std::error::Error;
use std::path::Path;

use drover_controller::model::{BackupRecord, BackupSeriesRecord, Observed, SnapshotRecord, World};
use drover_controller::raft::read_offline;
use drover_controller::store::{Batch, Engine, Family, Record, RocksEngine, StateLoader};
use drover_controller::workflows::backup::create::{Requester, create_backup};
use drover_controller::workflows::{Context, Now, RandomIds, Settings, timestamp};
use drover_proto::raft::v1::{Applied, Row};
use drover_proto::v1::{BackupPolicy, BackupState, SnapshotState};
use drover_types::DomainId;
use prost::Message;

const DAYS: u32 = 14;
const DAY_MS: i64 = 24 * 3_600_000;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

type Result<T> = std::result::Result<T, Box<dyn Error>>;

/// Rows that have yet to be written.
#[derive(Default)]
struct NewRows {
    batch: Batch,
    loader: StateLoader,
}

impl NewRows {
    fn add<T: Record>(&mut self, record: &T, revision: u64) {
        let (table, value) = (T::TABLE.number(), record.encode_to_vec().into());
        let row = Row { create_revision: revision, mod_revision: revision, value };
        let key = [&[table], record.key().as_bytes()].concat();
        self.batch.put(Family::Data, key, row.encode_to_vec());
        self.loader.add((table, record.key().into()), row.into());
    }

    fn write(self, engines: &[RocksEngine]) -> Result<()> {
        let hash = self.loader.finish(0).content_hash();
        for engine in engines {
            let applied = engine.get(Family::State, b"applied")?.ok_or("no applied index")?;
            let (mut applied, mut batch) = (Applied::decode(&*applied)?, self.batch.clone());
            applied.content_hash = applied.content_hash.wrapping_add(hash);
            batch.put(Family::State, *b"applied", applied.encode_to_vec());
            engine.write(batch, false)?;
        }
        Ok(())
    }

    /// Adds the rows that the schedule would have left, including the last backup's snapshot.
    fn back_up(&mut self, cx: &Context<'_>, id: &DomainId) -> Result<()> {
        let txn = create_backup(cx, id, "", Requester::Schedule)?.txn;
        let mut series = txn.records::<BackupSeriesRecord>().next().ok_or("no series")?;
        series.retention = Some(BackupPolicy { keep_daily: DAYS, ..Default::default() });
        series.clock_offset_ms = cx.now.wall_ms - cx.now.clock_ms;
        self.add(&series, 1);
        let mut snapshot = txn.records::<SnapshotRecord>().next().ok_or("no snapshot")?;
        snapshot.set_state(SnapshotState::Ready);
        self.add(&snapshot, 1);
        let mut backup = txn.records::<BackupRecord>().next().ok_or("no backup")?;
        backup.set_state(BackupState::Ready);
        backup.operation.clear();
        for age in 0..DAYS {
            let time_ms = cx.now.wall_ms - i64::from(age) * DAY_MS - rand::random_range(0..50_000);
            backup.content.get_or_insert_default().time = Some(timestamp(time_ms));
            backup.verify_time = (age == DAYS / 2).then(|| timestamp(time_ms + 60_000));
            backup.read_bytes = rand::random_range(1..1024) << 20;
            backup.uploaded_bytes = rand::random_range(0..backup.read_bytes);
            self.add(&backup, cx.world.revision / u64::from(DAYS + 1) * u64::from(DAYS - age));
            backup.id = cx.ids.uuid();
        }
        Ok(())
    }
}

fn main() -> Result<()> {
    let open = |dir: String| Ok(RocksEngine::open(Path::new(&dir))?);
    let engines: Vec<_> = std::env::args().skip(1).map(open).collect::<Result<_>>()?;
    let Some(leader) = engines.first() else {
        println!("{}", drover_backup::MasterSecretKey::generate().public());
        return Ok(());
    };
    let world = World::load(&read_offline(leader)?.1.into());
    let wall_ms = jiff::Timestamp::now().as_millisecond();
    let cx = Context {
        world: &world,
        observed: &Observed::default(),
        cached_view: None,
        now: Now { wall_ms, mono_ms: 0, clock_ms: world.clock_ms },
        term: 0,
        leader_since_ms: 0,
        settings: &Settings::default(),
        ids: &RandomIds,
    };
    let has_none = |uid: &String| !world.backups.series.contains_key(uid);
    let idle = world.domains.iter().filter(|(_, row)| row.value.operation.is_empty());
    let domains: Vec<_> = idle.filter(|(_, row)| has_none(&row.value.uid)).collect();
    for chunk in domains.chunks(100) {
        let mut rows = NewRows::default();
        chunk.iter().try_for_each(|(id, _)| rows.back_up(&cx, id))?;
        rows.write(&engines)?;
    }
    println!("{}", domains.len() * DAYS as usize);
    Ok(())
}
