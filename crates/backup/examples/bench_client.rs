//! One backup or restore for `crates/backup/bench`, which measures this process.
//!
//! ```text
//! bench_client ENDPOINT init
//! bench_client ENDPOINT DOMAIN backup ID FILE SIZE [BASE CHANGES]
//! bench_client ENDPOINT DOMAIN restore ID FILE
//! ```
//!
//! `FILE` is repeated up to `SIZE`. `CHANGES` holds the output of `rbd diff --format json`.

use std::error::Error;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::time::SystemTime;

use drover_backup::{
    BackupRequest, Control, DomainBackups, DomainKey, Location, MasterSecretKey, ReadAt,
    S3Location, SourceDisk, Target,
};
use serde::Deserialize;
use serde_json::{Value, json};
use uuid::Uuid;

type Result<T> = std::result::Result<T, Box<dyn Error>>;

const DISK: &str = "disk";
const KEY_FILE: &str = "master.key";

#[tokio::main]
async fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    if let [endpoint, "init"] = arguments.as_slice() {
        fs::write(KEY_FILE, MasterSecretKey::generate().to_file_text())?;
        return Ok(open(endpoint)?.init().await?);
    }
    let [endpoint, domain, action, id, file, rest @ ..] = arguments.as_slice() else {
        return Err("too few arguments: run `make bench-backup`".into());
    };
    let (uid, id): (Uuid, Uuid) = (domain.parse()?, id.parse()?);
    let domain = open(endpoint)?.domain(uid, &DomainKey::from_bytes(&uid.as_bytes().repeat(2))?);
    let mut result = match (*action, rest) {
        ("backup", [size, base @ ..]) => back_up(&domain, id, file, size.parse()?, base).await?,
        ("restore", []) => restore(&domain, id, file).await?,
        _ => return Err("unknown action: run `make bench-backup`".into()),
    };
    // Unlike the figure from `wait4`, this excludes the memory of the parent before `exec`.
    let status = fs::read_to_string("/proc/self/status")?;
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.strip_suffix("kB"));
    result["peak_kib"] = peak.ok_or("no VmHWM")?.trim().parse::<u64>()?.into();
    println!("{result}");
    Ok(())
}

fn open(endpoint: &str) -> Result<Target> {
    let location = Location::S3(S3Location {
        endpoint: endpoint.into(),
        bucket: "backups".into(),
        prefix: "drover".into(),
        access_key: "drover".into(),
        secret_key: "drover-secret".into(),
        ..S3Location::default()
    });
    let master = MasterSecretKey::parse(&fs::read(KEY_FILE)?)?;
    Ok(Target::new(&location, master.public())?)
}

struct RepeatedFile {
    file: File,
    length: u64,
}

impl ReadAt for RepeatedFile {
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        FileExt::read_exact_at(&self.file, buffer, offset % self.length)
    }
}

#[derive(Deserialize)]
struct Extent {
    offset: u64,
    length: u64,
}

async fn back_up(
    domain: &DomainBackups,
    id: Uuid,
    path: &str,
    size: u64,
    base: &[&str],
) -> Result<Value> {
    let (base, changed) = match base {
        [base, changes] => {
            let extents: Vec<Extent> = serde_json::from_slice(&fs::read(changes)?)?;
            let ranges = extents.iter().map(|extent| extent.offset..extent.offset + extent.length);
            (Some(base.parse()?), Some(ranges.collect()))
        }
        _ => (None, None),
    };
    let file = File::open(path)?;
    let reader = Arc::new(RepeatedFile { length: file.metadata()?.len(), file });
    let request = BackupRequest {
        id,
        base,
        domain_name: "bench".into(),
        tenant: String::new(),
        time: SystemTime::now(),
        description: Vec::new(),
        disks: vec![SourceDisk { id: DISK.into(), size, reader, allocated: None, changed }],
    };
    let info = domain.create(request, &Control::default()).await?;
    Ok(json!({ "read_bytes": info.read_bytes, "uploaded_bytes": info.uploaded_bytes }))
}

async fn restore(domain: &DomainBackups, id: Uuid, path: &str) -> Result<Value> {
    let mut disk = domain.restore(id, DISK, &Control::default()).await?;
    let file = File::create(path)?;
    if file.metadata()?.is_file() {
        file.set_len(disk.size())?;
    }
    while let Some(block) = disk.next().await? {
        file.write_all_at(&block.data, block.offset)?;
    }
    Ok(json!({}))
}
