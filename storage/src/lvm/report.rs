//! Parses LVM's JSON report of a volume group. Does no I/O.

use serde::Deserialize;

use crate::{PoolError, Result};

/// The columns requested from `lvs`.
pub(super) const FIELDS: &str = "lv_name,lv_size,lv_tags,segtype,pool_lv,data_percent,\
                                 metadata_percent,lv_active,zero,discards,lv_health_status,\
                                 lv_when_full,vg_extent_size,vg_mda_size,vg_mda_free,chunk_size,\
                                 lv_kernel_major,lv_kernel_minor,thin_id";

/// Maximum number of errors shown from a report.
const ERRORS_MAX: usize = 8;

/// A logical volume.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Lv {
    pub(super) name: String,
    pub(super) bytes: u64,
    pub(super) tags: Vec<String>,
    /// "thin-pool", "thin", "linear" …
    pub(super) segtype: String,
    /// The thin pool that contains the volume; empty if none.
    pub(super) pool: String,
    /// The allocated fraction, 0 to 1. Thin pools and active thin volumes only.
    pub(super) data_fraction: Option<f64>,
    pub(super) metadata_fraction: Option<f64>,
    pub(super) is_active: bool,
    /// `major:minor`, if the volume is active.
    pub(super) device_number: String,
    /// The device id within its thin pool. Thin volumes only.
    pub(super) thin_id: Option<u32>,
    /// Whether new blocks are zeroed. Thin pools only.
    pub(super) zeroes: bool,
    /// "ignore", "nopassdown" or "passdown". Thin pools only.
    pub(super) discards: String,
    /// "queue" or "error". Thin pools only.
    pub(super) when_full: String,
    /// Empty if the volume is healthy.
    pub(super) health: String,
    pub(super) extent_bytes: u64,
    /// The allocation unit. Thin pools only.
    pub(super) chunk_bytes: Option<u64>,
    /// The used fraction of the volume group's smallest metadata area, 0 to 1.
    pub(super) vg_metadata_fraction: Option<f64>,
}

impl Lv {
    /// The value of a `key=value` tag.
    pub(super) fn tag(&self, key: &str) -> Option<&str> {
        self.tags.iter().find_map(|tag| tag.strip_prefix(key)?.strip_prefix('='))
    }

    /// The allocated space, if LVM reports it.
    pub(super) fn allocated_bytes(&self) -> Option<u64> {
        self.data_fraction.map(|fraction| (self.bytes as f64 * fraction) as u64)
    }
}

/// Parses the report printed by `command`.
pub(super) fn parse(command: &str, json: &[u8]) -> Result<Vec<Lv>> {
    let wrong = |detail: String| PoolError::Report { command: command.to_owned(), detail };
    let report: Report = serde_json::from_slice(json).map_err(|error| wrong(error.to_string()))?;
    let rows = report.report.into_iter().flat_map(|section| section.lv);
    rows.map(|row| row.read().map_err(wrong)).collect()
}

/// Parses the report of one logical volume's `lv_uuid`.
pub(super) fn uuid(json: &[u8]) -> Result<String> {
    let report: serde_json::Value = serde_json::from_slice(json).unwrap_or_default();
    let uuid = report["report"][0]["lv"][0]["lv_uuid"].as_str().map(str::to_owned);
    uuid.ok_or_else(|| PoolError::Report {
        command: "lvm lvs".to_owned(),
        detail: "it has no lv_uuid".to_owned(),
    })
}

/// The errors logged in a report. Empty if the report cannot be parsed.
pub(super) fn errors(json: &[u8]) -> String {
    let log = serde_json::from_slice::<Report>(json).map(|report| report.log).unwrap_or_default();
    let errors = log.into_iter().filter(|line| line.log_type == "error");
    let errors: Vec<String> = errors.take(ERRORS_MAX).map(|line| line.log_message).collect();
    errors.join("; ")
}

#[derive(Deserialize)]
struct Report {
    report: Vec<Section>,
    #[serde(default)]
    log: Vec<LogLine>,
}

#[derive(Deserialize)]
struct LogLine {
    log_type: String,
    log_message: String,
}

#[derive(Deserialize)]
struct Section {
    lv: Vec<Row>,
}

/// Every value is a string in LVM's JSON.
#[derive(Deserialize)]
struct Row {
    lv_name: String,
    lv_size: String,
    lv_tags: String,
    segtype: String,
    pool_lv: String,
    data_percent: String,
    metadata_percent: String,
    lv_active: String,
    zero: String,
    discards: String,
    lv_health_status: String,
    lv_when_full: String,
    vg_extent_size: String,
    #[serde(default)]
    vg_mda_size: String,
    #[serde(default)]
    vg_mda_free: String,
    #[serde(default)]
    chunk_size: String,
    #[serde(default)]
    lv_kernel_major: String,
    #[serde(default)]
    lv_kernel_minor: String,
    #[serde(default)]
    thin_id: String,
}

impl Row {
    fn read(self) -> std::result::Result<Lv, String> {
        let tags = self.lv_tags.split(',').filter(|tag| !tag.is_empty()).map(str::to_owned);
        let area = self.vg_mda_size.parse::<f64>().ok().filter(|size| *size > 0.0);
        let free = self.vg_mda_free.parse::<f64>().ok();
        Ok(Lv {
            // The area holds two copies of the metadata, old and new. `free` refers to one half.
            vg_metadata_fraction: area
                .zip(free)
                .map(|(area, free)| (1.0 - 2.0 * free / area).max(0.0)),
            bytes: bytes("lv_size", &self.lv_size)?,
            chunk_bytes: self.chunk_size.parse().ok(),
            tags: tags.collect(),
            data_fraction: fraction("data_percent", &self.data_percent)?,
            metadata_fraction: fraction("metadata_percent", &self.metadata_percent)?,
            is_active: self.lv_active == "active",
            device_number: format!("{}:{}", self.lv_kernel_major, self.lv_kernel_minor),
            thin_id: self.thin_id.parse().ok(),
            zeroes: self.zero == "zero",
            extent_bytes: bytes("vg_extent_size", &self.vg_extent_size)?,
            name: self.lv_name,
            segtype: self.segtype,
            pool: self.pool_lv,
            discards: self.discards,
            health: self.lv_health_status,
            when_full: self.lv_when_full,
        })
    }
}

fn bytes(field: &str, text: &str) -> std::result::Result<u64, String> {
    text.parse().map_err(|_| format!("{field}: {text:?} is not a number of bytes"))
}

/// Parses a percentage. LVM leaves it empty if unknown, such as for inactive volumes.
fn fraction(field: &str, text: &str) -> std::result::Result<Option<f64>, String> {
    if text.is_empty() {
        return Ok(None);
    }
    let percent = text.parse::<f64>().ok().filter(|percent| (0.0..=100.0).contains(percent));
    percent.map(|percent| Some(percent / 100.0)).ok_or_else(|| format!("{field}: {text:?}"))
}
