//! Parsers for quotas, add-ons and traffic thresholds.

use drover_proto::v1::{Quota, TrafficAction, TrafficThreshold};

use super::{bytes, firewall::bandwidth, number, or_none};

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

/// `domains=5,vcpus=20,memory=64GiB,disk=1TiB,ipv4=8,private-networks=4`, some of them, or `none`.
pub(crate) fn quota(text: &str) -> Result<Quota, String> {
    let mut quota = Quota::default();
    for part in text.split(',').filter(|part| !part.trim().eq_ignore_ascii_case("none")) {
        let (key, value) = part.split_once('=').unwrap_or((part, ""));
        let count =
            || value.trim().parse().map_err(|_| format!("{key}: a whole number is expected"));
        match key.trim().to_ascii_lowercase().as_str() {
            "domains" => quota.domains = Some(count()?),
            "vcpus" => quota.vcpus = Some(count()?),
            "ipv4" => quota.ipv4_addresses = Some(count()?),
            "private-networks" | "private_networks" => quota.private_networks = Some(count()?),
            "images" => quota.images = Some(count()?),
            "image-size" | "image_size" => quota.image_bytes = Some(bytes(value.trim())?),
            "memory" => quota.memory_bytes = Some(bytes(value.trim())?),
            "disk" => quota.disk_bytes = Some(bytes(value.trim())?),
            _ => {
                return Err("domains=N, vcpus=N, memory=SIZE, disk=SIZE, ipv4=N, \
                            private-networks=N, images=N and image-size=SIZE are expected, or none"
                    .into());
            }
        }
    }
    Ok(quota)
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
