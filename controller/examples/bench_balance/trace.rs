//! The CPU use of guests over time: read from a file, or generated.

use std::f64::consts::TAU;
use std::io::Read;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Duration;

use drover_fleet::Dice;

use crate::Result;

/// The time that each sample covers.
pub(crate) const SAMPLE: Duration = Duration::from_mins(5);
const SAMPLES_PER_DAY: usize = 288;
/// Traces have no sizes, so the guests get these in turn.
const VCPUS: [u32; 10] = [1, 1, 2, 2, 1, 4, 2, 1, 2, 8];

#[derive(Clone)]
pub(crate) struct Guest {
    pub(crate) vcpus: u32,
    /// The use of its vCPUs in each sample, in percent.
    pub(crate) percent: Vec<f64>,
    /// The samples in which it exists.
    pub(crate) life: Range<usize>,
}

#[derive(Clone)]
pub(crate) struct Trace {
    pub(crate) guests: Vec<Guest>,
}

impl Trace {
    /// Reads rows of two identifiers and one percentage for each sample. A header is optional.
    pub(crate) fn read(path: &Path) -> Result<Self> {
        let path = if path.is_dir() { cpu_file(path)? } else { path.to_owned() };
        let at = |what: String| format!("{}: {what}", path.display());
        let mut bytes = std::fs::read(&path).map_err(|error| at(error.to_string()))?;
        if bytes.starts_with(&[0x1f, 0x8b]) {
            let packed = std::mem::take(&mut bytes);
            let read = flate2::read::MultiGzDecoder::new(&packed[..]).read_to_end(&mut bytes);
            read.map_err(|error| at(error.to_string()))?;
        }
        let mut guests: Vec<Guest> = Vec::new();
        for (index, line) in String::from_utf8_lossy(&bytes).lines().enumerate() {
            let cells = line.trim_end_matches([',', ';', ' ']).split([',', ';', '\t']).skip(2);
            let number = |cell: &str| cell.trim_matches([' ', '"']).parse::<f64>().ok();
            let percent: Option<Vec<f64>> =
                cells.map(|cell| number(cell).filter(|one| (0.0..=1000.0).contains(one))).collect();
            let length = guests.first().map(|first| first.percent.len());
            match percent.filter(|row| !row.is_empty() && length.is_none_or(|n| n == row.len())) {
                Some(percent) => {
                    let (vcpus, life) = (VCPUS[guests.len() % VCPUS.len()], 0..percent.len());
                    guests.push(Guest { vcpus, percent, life });
                }
                None if index == 0 || line.trim().is_empty() => {}
                None => {
                    let expected =
                        "two identifiers, and as many percentages as the other rows have";
                    return Err(at(format!("line {}: expected {expected}", index + 1)).into());
                }
            }
        }
        if guests.is_empty() {
            return Err(at("expected rows of two identifiers and percentages".into()).into());
        }
        Ok(Self { guests })
    }

    /// A day of 800 guests. Seven in ten are idle apart from bursts, two follow a daily curve, and one
    /// is busy for hours. Every twentieth is ordered during the day, and as many are deleted.
    pub(crate) fn generate() -> Self {
        let mut dice = Dice(1);
        let guest = |index: usize| {
            let (kind, size, peak) =
                (dice.fraction(), dice.fraction(), 0.6 + 0.2 * dice.fraction());
            let (first, length) = (dice.below(SAMPLES_PER_DAY), 72 + dice.below(288));
            let sample = |at: usize| {
                let daily = 1.0 + 0.5 * ((at as f64 / SAMPLES_PER_DAY as f64 - peak) * TAU).cos();
                let usual = match kind {
                    ..0.7 => 1.0 + 4.0 * size,
                    ..0.9 => (20.0 + 40.0 * size) * daily,
                    _ if (at + SAMPLES_PER_DAY - first) % SAMPLES_PER_DAY < length => 98.0,
                    _ => 5.0,
                };
                let noise = 0.9 + 0.2 * dice.fraction();
                if dice.fraction() < 0.01 { 100.0 } else { (usual * noise).min(100.0) }
            };
            let percent = (0..SAMPLES_PER_DAY).map(sample).collect();
            let life = match dice.below(20) {
                0 => dice.below(SAMPLES_PER_DAY)..SAMPLES_PER_DAY,
                1 => 0..1 + dice.below(SAMPLES_PER_DAY),
                _ => 0..SAMPLES_PER_DAY,
            };
            Guest { vcpus: VCPUS[index % VCPUS.len()], percent, life }
        };
        Self { guests: (0..800).map(guest).collect() }
    }

    /// The same guests in another order, which packs them onto other nodes. Run 0 keeps the order.
    pub(crate) fn shuffled(&self, run: u64) -> Self {
        let (mut guests, mut dice) = (self.guests.clone(), Dice(run));
        for last in (1..guests.len()).rev().take_while(|_| run > 0) {
            guests.swap(last, dice.below(last + 1));
        }
        Self { guests }
    }

    pub(crate) fn samples(&self) -> usize {
        self.guests[0].percent.len()
    }

    pub(crate) fn hours(&self) -> f64 {
        self.samples() as f64 * SAMPLE.as_secs_f64() / 3600.0
    }
}

fn cpu_file(folder: &Path) -> Result<PathBuf> {
    let mut paths = Vec::from_iter(std::fs::read_dir(folder)?.flatten().map(|entry| entry.path()));
    paths.sort();
    let is_cpu = |path: &PathBuf| {
        path.file_name().is_some_and(|name| name.to_string_lossy().contains("cpu"))
    };
    let none =
        || format!("{}: expected a file whose name contains \"cpu\"", folder.display()).into();
    paths.into_iter().find(is_cpu).ok_or_else(none)
}
