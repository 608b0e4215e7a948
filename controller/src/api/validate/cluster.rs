//! Validates the cluster policy.

use drover_proto::v1::{BalancePolicy, ClusterPolicy};
use drover_types::{CpuName, DayHours, MachineVersion};

use super::super::errors::invalid;
use super::at;
use crate::workflows::Refusal;

const MOVES_PER_HOUR_MAX: u32 = 1000;
const MOVES_AT_ONCE_MAX: u32 = 16;
const GAIN_PERCENT_MAX: u32 = 90;
const HISTORY_DAYS_MAX: u32 = 3650;
const REST_SECONDS_MIN: i64 = 600;
const REST_SECONDS_MAX: i64 = 365 * 24 * 3600;

/// Checks a policy.
pub(in crate::api) fn policy(given: &ClusterPolicy) -> Result<ClusterPolicy, Refusal> {
    let mut balance = given.balance.clone().unwrap_or_default();
    let BalancePolicy { moves_per_hour, moves_at_once, gain_percent, .. } = balance;
    for (field, value, most) in [
        ("moves_per_hour", moves_per_hour, MOVES_PER_HOUR_MAX),
        ("moves_at_once", moves_at_once, MOVES_AT_ONCE_MAX),
        ("gain_percent", gain_percent, GAIN_PERCENT_MAX),
    ] {
        if value > most {
            let field = format!("policy.balance.{field}");
            return Err(invalid(&field, &value.to_string(), &format!("at most {most}")));
        }
    }
    if let Some(rest) = &balance.rest
        && !(REST_SECONDS_MIN..=REST_SECONDS_MAX).contains(&rest.seconds)
    {
        let given = format!("{} s", rest.seconds);
        return Err(invalid("policy.balance.rest", &given, "10 minutes to a year"));
    }
    if !balance.quiet_hours.is_empty() {
        let hours: DayHours =
            balance.quiet_hours.parse().map_err(at("policy.balance.quiet_hours"))?;
        balance.quiet_hours = hours.to_string();
    }
    let machine_version = given.machine_version;
    MachineVersion::from(machine_version).supported().map_err(at("policy.machine_version"))?;
    if given.address_history_days > HISTORY_DAYS_MAX {
        let (days, expected) = (given.address_history_days, format!("at most {HISTORY_DAYS_MAX}"));
        return Err(invalid("policy.address_history_days", &days.to_string(), &expected));
    }
    super::backup::limits(given)?;
    if let Some(name) = given.paravirtual_kernel.as_deref().filter(|name| !name.is_empty()) {
        drover_types::ImageId::from_name(name).map_err(at("policy.paravirtual_kernel"))?;
    }
    let cpu_name = match given.cpu_name.as_deref() {
        None | Some("") => given.cpu_name.clone(),
        Some(name) => Some(CpuName::parse(name).map_err(at("policy.cpu_name"))?.into()),
    };
    Ok(ClusterPolicy { balance: Some(balance), cpu_name, etag: String::new(), ..given.clone() })
}
