//! Validates backup targets, and the policies for backups and automatic restart.

use std::ops::RangeInclusive;

use drover_backup::{Location, MasterPublicKey, Target};
use drover_proto::v1::{
    BackupPolicy, BackupTarget, ClusterPolicy, FailoverMode, FailoverPolicy, RecreateDomainRequest,
};
use drover_types::{
    ADDRESSES_MAX, BackupId, BackupTargetId, DISKS_MAX, DayHours, DiskBytes, DomainId,
    INTERFACES_MAX, MIB, check_line, is_request_id,
};
use prost::Message;

use super::at;
use super::billing::add_ons;
use super::domain::policy;
use crate::api::errors::{excerpt, invalid};
use crate::model::BackupContent;
use crate::workflows::Refusal;

const HOUR: i64 = 3600;
const DAY: i64 = 24 * HOUR;
const KEEP_MAX: u32 = 100;
/// A target is part of every job that a node receives.
const TARGET_BYTES_MAX: usize = 32 << 10;
/// More than the largest specification.
const DESCRIPTION_BYTES_MAX: usize = 256 << 10;

/// Parses `backups/{uuid}`.
pub(in crate::api) fn backup(field: &str, name: &str) -> Result<BackupId, Refusal> {
    BackupId::from_name(name).map_err(at(field))
}

/// Parses `backupTargets/{id}`.
pub(in crate::api) fn backup_target_id(field: &str, name: &str) -> Result<BackupTargetId, Refusal> {
    BackupTargetId::from_name(name).map_err(at(field))
}

fn at_most(field: &str, value: u32, most: u32) -> Result<(), Refusal> {
    match value <= most {
        true => Ok(()),
        false => Err(invalid(field, &value.to_string(), &format!("at most {most}"))),
    }
}

fn seconds(
    field: &str,
    given: Option<prost_types::Duration>,
    range: RangeInclusive<i64>,
    expected: &str,
) -> Result<(), Refusal> {
    match given.filter(|given| !range.contains(&given.seconds)) {
        Some(given) => Err(invalid(field, &format!("{} s", given.seconds), expected)),
        None => Ok(()),
    }
}

/// Validates the policies of a domain or plan. `holder` is their path in the request.
pub(super) fn policies(
    holder: &str,
    backup: Option<&BackupPolicy>,
    failover: Option<FailoverPolicy>,
) -> Result<(), Refusal> {
    if let Some(failover) = failover {
        policy::<FailoverMode>(&format!("{holder}.failover.mode"), failover.mode)?;
        at_most(&format!("{holder}.failover.priority"), failover.priority, 1000)?;
    }
    let Some(given) = backup.filter(|given| **given != BackupPolicy::default()) else {
        return Ok(());
    };
    let field = |name: &str| format!("{holder}.backup.{name}");
    backup_target_id(&field("target"), &given.target)?;
    seconds(&field("interval"), given.interval, 60..=31 * DAY, "1 minute to 31 days")?;
    if !given.window.is_empty() {
        given.window.parse::<DayHours>().map_err(at(&field("window")))?;
        if given.interval.is_none() || given.window.len() > 32 {
            let expected = "a time range such as 01:00-06:00, together with an interval";
            return Err(invalid(&field("window"), &excerpt(&given.window), expected));
        }
    }
    let counts = [
        ("keep_last", given.keep_last),
        ("keep_daily", given.keep_daily),
        ("keep_weekly", given.keep_weekly),
        ("keep_monthly", given.keep_monthly),
        ("keep_manual", given.keep_manual()),
    ];
    counts.into_iter().try_for_each(|(name, count)| at_most(&field(name), count, KEEP_MAX))
}

/// Validates the cluster's limits.
pub(super) fn limits(given: &ClusterPolicy) -> Result<(), Refusal> {
    let (failover, backups) =
        (given.failover.unwrap_or_default(), given.backups.unwrap_or_default());
    at_most("policy.failover.starts_per_node", failover.starts_per_node, 64)?;
    at_most("policy.failover.backup_age_hours", failover.backup_age_hours, 87_600)?;
    at_most("policy.backups.jobs_per_node", backups.jobs_per_node, 16)?;
    if (1..MIB).contains(&backups.bytes_per_second) {
        let given = backups.bytes_per_second.to_string();
        return Err(invalid(
            "policy.backups.bytes_per_second",
            &given,
            "at least 1 MiB, or 0 for no limit",
        ));
    }
    Ok(())
}

/// Validates a target, and returns a client for it.
pub(in crate::api) fn backup_target(given: &BackupTarget) -> Result<Target, Refusal> {
    if given.encoded_len() > TARGET_BYTES_MAX {
        let size = format!("{} bytes", given.encoded_len());
        return Err(invalid("target", &size, "at most 32 KiB: include only the server's own CA"));
    }
    seconds(
        "target.verify_interval",
        given.verify_interval,
        HOUR..=365 * DAY,
        "1 hour to 365 days",
    )?;
    seconds("target.keep_deleted", given.keep_deleted, HOUR..=3653 * DAY, "1 hour to 10 years")?;
    // The value is not repeated, because it may be the secret half by mistake.
    let key: MasterPublicKey = given.master_public_key.parse().map_err(|_| {
        invalid(
            "target.master_public_key",
            "",
            "the public key that vpsctl backup key create prints",
        )
    })?;
    let (field, location) = match (given.s3.clone(), given.directory.as_str()) {
        (Some(s3), "") => ("target.s3", Location::from(s3)),
        (None, path) if !path.is_empty() => ("target.directory", Location::Directory(path.into())),
        (_, path) => {
            return Err(invalid("target.directory", &excerpt(path), "either a directory or s3"));
        }
    };
    // The endpoint is not repeated, because it could hold a password.
    let bucket = given.s3.as_ref().map(|s3| format!("s3://{}/{}", s3.bucket, s3.prefix));
    let shown = excerpt(bucket.as_ref().unwrap_or(&given.directory));
    Target::new(&location, key)
        .map_err(|error| invalid(field, &shown, &format!("valid settings ({error})")))
}

/// Decodes the description in a backup's manifest.
pub(in crate::api) fn backup_content(description: &[u8]) -> Result<BackupContent, Refusal> {
    let is_whole = |content: &BackupContent| {
        let disks = content.spec.as_ref().map(|spec| spec.disks.len());
        DomainId::parse(&content.domain).is_ok()
            && is_request_id(&content.domain_uid)
            && disks == Some(content.disks.len())
            && (1..=DISKS_MAX + 1).contains(&content.disks.len())
            && content.disks.iter().all(|disk| DiskBytes::try_from(disk.size_bytes).is_ok())
    };
    let content = Some(description).filter(|bytes| bytes.len() <= DESCRIPTION_BYTES_MAX);
    content.and_then(|bytes| BackupContent::decode(bytes).ok()).filter(is_whole).ok_or_else(|| {
        let size = format!("{} bytes", description.len());
        invalid("description", &size, "the unchanged description in the backup's manifest")
    })
}

/// Validates the description of a local backup. Its specification is validated as the new domain's.
pub(in crate::api) fn local_backup(given: &RecreateDomainRequest) -> Result<(), Refusal> {
    let domain = given.domain.clone().unwrap_or_default();
    super::domain("domain.name", &domain.name)?;
    let Some(spec) = domain.spec else {
        return Err(invalid("domain.spec", "", "the specification in the backup"));
    };
    for (field, nics) in
        [("domain.spec.interfaces", &spec.interfaces), ("interfaces", &given.interfaces)]
    {
        super::firewall::at_most(field, nics.len(), INTERFACES_MAX)?;
        for nic in nics {
            let addresses = nic.addresses.len().max(nic.from_other_networks.len());
            super::firewall::at_most(&format!("{field}.addresses"), addresses, ADDRESSES_MAX)?;
        }
    }
    let contract = domain.contract.unwrap_or_default();
    add_ons("domain.contract.add_ons", contract.add_ons)?;
    at_most("domain.contract.traffic_reset_day", contract.traffic_reset_day, 31)?;
    let reason = contract.suspension.unwrap_or_default().reason;
    check_line(&reason).map_err(at("domain.contract.suspension.reason"))?;
    let reason = contract.isolation.unwrap_or_default().reason;
    check_line(&reason).map_err(at("domain.contract.isolation.reason"))
}
