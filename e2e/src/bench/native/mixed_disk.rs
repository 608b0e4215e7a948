//! A disk with equal parts of a Debian image, ordinary files and random data, and a guest's memory
//! with a twelfth of the same.

use std::fs::{File, OpenOptions};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::io::{self, Read, Write};
use std::os::unix::fs::FileExt;
use std::process::{Command, Stdio};

use super::{Bench, random_bytes};
use crate::image::GuestImage;
use crate::{Error, Result};

const BLOCK_BYTES: u64 = 4096;
const CHANGED_PERCENT: usize = 3;
/// Changes are runs of up to this many blocks.
const RUN_BLOCKS_MAX: u64 = 16;

/// The files `image`, `source` and `memory` in the benchmark's directory.
pub(super) struct MixedDisk {
    /// The offsets of the blocks with data.
    blocks: Vec<u64>,
    pub(super) memory_mib: u64,
}

impl MixedDisk {
    pub(super) fn create(bench: &Bench) -> Result<Self> {
        let image = GuestImage::ensure()?.raw();
        bench.run("cp", &format!("--sparse=always {} source", image.display()))?;
        bench.run("cp", "--sparse=always source image")?;
        let disk = Self::fill(bench).map_err(Error::io("cannot write in", &bench.dir))?;
        bench.run("truncate", "--reference=source image")?;
        Ok(disk)
    }

    fn fill(bench: &Bench) -> io::Result<Self> {
        let file = OpenOptions::new().read(true).append(true).open(bench.dir.join("source"))?;
        let (mut block, mut blocks, end) =
            ([0; BLOCK_BYTES as usize], Vec::new(), file.metadata()?.len());
        for at in (0..end).step_by(block.len()) {
            file.read_exact_at(&mut block, at)?;
            blocks.extend((block != [0; BLOCK_BYTES as usize]).then_some(at));
        }
        let part = (blocks.len() as u64 * BLOCK_BYTES).next_multiple_of(1 << 20);
        // This machine's programs, libraries and documentation, some of which are compressed.
        let mut tar = Command::new("tar");
        let mut tar = tar
            .args(["--sort=name", "-cC/", "usr"])
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()?;
        let copied = tar.stdout.take().map(|files| io::copy(&mut files.take(part), &mut &file));
        tar.wait()?;
        if copied.transpose()? != Some(part) {
            return Err(io::Error::other("/usr has less data than the image"));
        }
        io::copy(&mut File::open("/dev/urandom")?.take(part), &mut &file)?;
        blocks.extend((end..end + 2 * part).step_by(block.len()));
        // Whole huge pages.
        let memory_mib = ((blocks.len() as u64 * BLOCK_BYTES / 12) >> 21) * 2;
        let mut memory = File::create(bench.dir.join("memory"))?;
        for at in blocks.chunks(256).step_by(12).flatten().take(memory_mib as usize * 256) {
            file.read_exact_at(&mut block, *at)?;
            memory.write_all(&block)?;
        }
        memory.set_len(memory_mib << 20)?;
        Ok(Self { blocks, memory_mib })
    }

    pub(super) fn data_bytes(&self) -> u64 {
        self.blocks.len() as u64 * BLOCK_BYTES
    }

    /// Overwrites scattered parts of `destination`, and returns their size in MiB.
    pub(super) fn outdate_destination(&self, bench: &Bench) -> Result<f64> {
        let path = bench.dir.join("destination");
        let change = || {
            let (file, mut changed) =
                (OpenOptions::new().write(true).open(&path)?, std::collections::BTreeSet::new());
            let data = random_bytes(BLOCK_BYTES as usize)?;
            for random in
                (0_u64..).map(|n| BuildHasherDefault::<DefaultHasher>::default().hash_one(n))
            {
                let run = self.blocks[random as usize % self.blocks.len()..].iter();
                for at in run.take(((random >> 48) % RUN_BLOCKS_MAX + 1) as usize) {
                    file.write_all_at(&data, *at)?;
                    changed.insert(*at);
                }
                if changed.len() >= self.blocks.len() / 100 * CHANGED_PERCENT {
                    break;
                }
            }
            Ok::<_, io::Error>(changed.len() as f64 / 256.0)
        };
        change().map_err(Error::io("cannot write", &path))
    }
}
