//! Parsers for quotas, add-ons, traffic thresholds and prices.

use drover_proto::v1::{Price, Quota, TrafficAction, TrafficThreshold};
use drover_types::{Money, Month};

use super::{Change, accepted, bytes, change::unless_none, firewall::bandwidth, number, or_none};

/// The size of an add-on: `2GiB`, `0` or `none`.
pub(crate) fn extra_bytes(text: &str) -> Result<u64, String> {
    match text.trim().parse::<u64>() {
        Ok(0) => Ok(0),
        Ok(count) if count < 1 << 20 => Err(format!("add a unit, such as {count}GiB")),
        _ => or_none(bytes)(text),
    }
}

/// A prefix length: `56` or `/56`.
pub(crate) fn prefix_length(text: &str) -> Result<u32, String> {
    number(text.trim().trim_start_matches('/'))
}

/// `domains=5,vcpus=20,memory=64GiB,disk=1TiB,ipv4=none`, or some of them. `none` alone removes all.
pub(crate) fn quota(text: &str) -> Result<Change<Quota>, String> {
    Change::new(text, apply_quota)
}

fn apply_quota(quota: &mut Quota, text: &str) -> Result<(), String> {
    let is_none = |part: &str| part.trim().eq_ignore_ascii_case("none");
    if text.split(',').any(is_none) {
        *quota = Quota::default();
    }
    for part in text.split(',').filter(|part| !is_none(part)) {
        let (key, value) = part.split_once('=').unwrap_or((part, ""));
        let count = || {
            unless_none(value, |count| {
                count.parse::<u64>().map_err(|_| format!("{key}: a whole number is expected"))
            })
        };
        match key.trim().to_ascii_lowercase().as_str() {
            "domains" => quota.domains = count()?,
            "vcpus" => quota.vcpus = count()?,
            "ipv4" => quota.ipv4_addresses = count()?,
            "private-networks" | "private_networks" => quota.private_networks = count()?,
            "images" => quota.images = count()?,
            "image-size" | "image_size" => quota.image_bytes = unless_none(value, bytes)?,
            "memory" => quota.memory_bytes = unless_none(value, bytes)?,
            "disk" => quota.disk_bytes = unless_none(value, bytes)?,
            _ => {
                return Err("domains=N, vcpus=N, memory=SIZE, disk=SIZE, ipv4=N, \
                            private-networks=N, images=N and image-size=SIZE are expected, or none"
                    .into());
            }
        }
    }
    Ok(())
}

/// `80` for an event alone, `100=10Mbit`, or `150=suspend`.
pub(crate) fn threshold(text: &str) -> Result<TrafficThreshold, String> {
    let expected = || {
        "expected a percentage with an optional action, such as 80, 100=10Mbit or 150=suspend"
            .to_owned()
    };
    let (percent, action) = text.split_once('=').unwrap_or((text, ""));
    let percent = percent.trim_matches([' ', '%']).parse().map_err(|_| expected())?;
    let (action, bits_per_second) = match action.trim() {
        "" => (TrafficAction::Unspecified, 0),
        word if word.eq_ignore_ascii_case("suspend") => (TrafficAction::Suspend, 0),
        speed => (TrafficAction::Slow, bandwidth(speed).map_err(|_| expected())?),
    };
    Ok(TrafficThreshold { percent, action: action.into(), bits_per_second })
}

/// A decimal amount, or an empty string for `none`.
pub(crate) fn amount(text: &str) -> Result<String, String> {
    or_none(money)(text)
}

/// A decimal amount.
pub(crate) fn money(text: &str) -> Result<String, String> {
    text.parse::<Money>().map(|it| it.to_string()).map_err(|e| accepted(&e))
}

/// A month, such as `2026-12`.
pub(crate) fn month(text: &str) -> Result<String, String> {
    text.parse::<Month>().map(|month| month.to_string()).map_err(|e| accepted(&e))
}

/// The image of an order. Ids have no dots, so a dot stands for a dash.
pub(crate) fn ordered_image(text: &str) -> Result<String, String> {
    super::image(&text.replace('.', "-"))
}

/// Like [`ordered_image`], for the plan.
pub(crate) fn ordered_plan(text: &str) -> Result<String, String> {
    super::plan(&text.replace('.', "-"))
}

/// The amounts of a price that a flag replaces.
#[derive(Clone, Debug, Default)]
pub(crate) struct PriceChange {
    hourly: Option<String>,
    monthly: Option<String>,
}

impl PriceChange {
    pub(crate) fn apply(&self, price: &mut Option<Price>) {
        let (old, new) = (price.take().unwrap_or_default(), self.clone());
        *price = Some(Price {
            hourly: new.hourly.unwrap_or(old.hourly),
            monthly: new.monthly.unwrap_or(old.monthly),
        });
    }
}

/// `hourly=0.01,monthly=5`, one of them, or `none`.
pub(crate) fn price(text: &str) -> Result<PriceChange, String> {
    if text.trim().eq_ignore_ascii_case("none") {
        return price("hourly=none,monthly=none");
    }
    let mut change = PriceChange::default();
    for part in text.split(',') {
        let (key, value) = part.split_once('=').unwrap_or_default();
        match key.trim().to_ascii_lowercase().as_str() {
            "hourly" if change.hourly.is_none() => change.hourly = Some(amount(value)?),
            "monthly" if change.monthly.is_none() => change.monthly = Some(amount(value)?),
            _ => {
                return Err(
                    "expected hourly=0.01, monthly=5.00, both with a comma between them, or none"
                        .into(),
                );
            }
        }
    }
    Ok(change)
}
