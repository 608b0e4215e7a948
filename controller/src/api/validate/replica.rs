//! Validates the replica policy of a domain or plan.

use drover_proto::v1::ReplicaPolicy;
use drover_types::MIB;
use prost_types::Duration;

use crate::api::errors::invalid;
use crate::workflows::Refusal;

const DAY: i64 = 24 * 3600;

/// `holder` is the path of the message that has the policy.
pub(super) fn policy(holder: &str, given: Option<&ReplicaPolicy>) -> Result<(), Refusal> {
    let Some(given) = given.filter(|given| **given != ReplicaPolicy::default()) else {
        return Ok(());
    };
    let field = |name: &str| format!("{holder}.replica.{name}");
    let minutes = |name: &str, time: Duration, least: i64, most: i64, range: &str| {
        if (least..=most).contains(&time.seconds) && time.seconds % 60 == 0 && time.nanos == 0 {
            return Ok(());
        }
        let value = format!("{} s", time.seconds as f64 + f64::from(time.nanos) / 1e9);
        Err(invalid(&field(name), &value, &format!("whole minutes, from {range}")))
    };
    let interval = given.interval.unwrap_or_default();
    minutes("interval", interval, 60, DAY, "1 minute to 1 day")?;
    if let Some(age) = given.max_age {
        minutes("max_age", age, 2 * interval.seconds, 31 * DAY, "two intervals to 31 days")?;
    }
    if (1..MIB).contains(&given.bytes_per_second) {
        let value = given.bytes_per_second.to_string();
        return Err(invalid(
            &field("bytes_per_second"),
            &value,
            "at least 1 MiB, or 0 for no limit",
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_names_the_field() {
        let check = |interval, max_age, bytes_per_second| {
            let [interval, max_age] = [interval, max_age]
                .map(|seconds| (seconds != 0).then_some(Duration { seconds, nanos: 0 }));
            policy("plan", Some(&ReplicaPolicy { interval, max_age, bytes_per_second }))
        };
        assert!(check(0, 0, 0).is_ok() && check(60, 120, MIB).is_ok());
        for (refused, field) in [
            (check(0, 120, 0), "interval"),
            (check(90, 0, 0), "interval"),
            (check(i64::MAX, 120, 0), "interval"),
            (check(120, 180, 0), "max_age"),
            (check(60, 0, 1000), "bytes_per_second"),
        ] {
            assert!(refused.unwrap_err().to_string().contains(&format!("plan.replica.{field}")));
        }
    }
}
