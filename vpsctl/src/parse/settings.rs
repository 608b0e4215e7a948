//! Parsers for labels and for comma-separated settings: interfaces, disks, placement groups and the
//! cluster policy.

use std::net::IpAddr;

use drover_proto::v1::{
    ClusterPolicy, Disk, DiskLimits, DiskResize, GroupRule, NetworkInterface, PlacementStrategy,
};
use drover_types::{
    BridgeName, ByteLimit, DayHours, DomainId, FieldError, Label, MacAddress, Rejection,
    RequestLimit,
};

use super::{
    Change, accepted, bytes, change::unless_none, disk_bytes, image, network, number, pool,
};
use crate::args::devices;

/// `key=value`.
pub(crate) fn label(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').ok_or("KEY=VALUE is expected")?;
    let label = Label::new(key, value).map_err(|e| accepted(&e))?;
    Ok((label.key, label.value))
}

/// A node selector: `key=value`.
pub(crate) fn node_label(text: &str) -> Result<String, String> {
    label(text).map(|(key, value)| format!("{key}={value}"))
}

/// An anti-affinity rule.
pub(crate) fn group_apart(text: &str) -> Result<GroupRule, String> {
    group(text, false)
}

/// An affinity rule.
pub(crate) fn group_together(text: &str) -> Result<GroupRule, String> {
    group(text, true)
}

fn group(text: &str, together: bool) -> Result<GroupRule, String> {
    let mut parts = text.split(',');
    let name = parts.next().unwrap_or_default();
    let group = DomainId::parse(name).map_err(|e| accepted(&e))?.as_str().to_owned();
    let mut rule = GroupRule { group, together, ..GroupRule::default() };
    for part in parts {
        match part.split_once('=') {
            None if part == "soft" => rule.soft = true,
            Some(("by", key)) => {
                rule.node_label = Label::new(key, "").map_err(|e| accepted(&e))?.key;
            }
            _ => return Err(format!("unknown setting \"{part}\"; accepted: by=LABEL, soft")),
        }
    }
    Ok(rule)
}

/// A label selector: `key=value`, or `key` for any value.
pub(crate) fn label_filter(text: &str) -> Result<String, String> {
    let (key, value) = text.split_once('=').unwrap_or((text, ""));
    Label::new(key, value).map(|_| text.to_owned()).map_err(|e| accepted(&e))
}

/// Changes to the cluster policy, in the order given: `balance=on,moves-per-hour=10`.
#[derive(Clone, Debug)]
pub(crate) struct PolicyChange(Vec<(String, String)>);

/// See [`PolicyChange`].
pub(crate) fn policy(text: &str) -> Result<PolicyChange, String> {
    let part = |part: &str| {
        let (key, value) =
            part.split_once('=').ok_or_else(|| format!("\"{part}\": KEY=VALUE is expected"))?;
        Ok((key.trim().to_ascii_lowercase(), value.trim().to_owned()))
    };
    let change = PolicyChange(text.split(',').map(part).collect::<Result<_, String>>()?);
    change.apply(&mut ClusterPolicy::default())?;
    Ok(change)
}

impl PolicyChange {
    /// Applies the given settings and leaves the others unchanged.
    pub(crate) fn apply(&self, cluster: &mut ClusterPolicy) -> Result<(), String> {
        let policy = cluster.balance.get_or_insert_default();
        for (key, value) in &self.0 {
            let number = || {
                value
                    .trim_end_matches('%')
                    .trim()
                    .parse()
                    .ok()
                    .filter(|number: &u32| *number > 0)
                    .ok_or_else(|| {
                        format!(
                            "{key}: must be a number of at least 1 (use balance=off to disable \
                         balancing)"
                        )
                    })
            };
            match key.as_str() {
                "balance" => policy.enabled = of_key(key, switch(value))?,
                "placement" => {
                    let strategy = match value.to_ascii_lowercase().as_str() {
                        "pack" => PlacementStrategy::Pack,
                        "spread" => PlacementStrategy::Spread,
                        _ => {
                            return Err(format!(
                                "placement: expected pack or spread, got \"{value}\""
                            ));
                        }
                    };
                    cluster.placement = strategy.into();
                }
                "failover.paused" => {
                    cluster.failover.get_or_insert_default().paused = of_key(key, switch(value))?;
                }
                "failover.lost-nodes-max" => {
                    cluster.failover.get_or_insert_default().lost_nodes_max = count(key, value)?;
                }
                "failover.starts-per-node" => {
                    cluster.failover.get_or_insert_default().starts_per_node = count(key, value)?;
                }
                "failover.backup-age-hours" => {
                    cluster.failover.get_or_insert_default().backup_age_hours = count(key, value)?;
                }
                "backups.jobs-per-node" => {
                    cluster.backups.get_or_insert_default().jobs_per_node = count(key, value)?;
                }
                "backups.bytes-per-second" => {
                    cluster.backups.get_or_insert_default().bytes_per_second =
                        of_key(key, bytes(value))?;
                }
                "machine-version" => {
                    let version = value.parse().ok().filter(|version| *version > 0);
                    cluster.machine_version =
                        version.ok_or("machine-version: must be a version number, such as 2")?;
                }
                "cpu-name" if value.is_empty() || value == "default" => {
                    cluster.cpu_name = Some(String::new())
                }
                "cpu-name" => {
                    cluster.cpu_name =
                        Some(of_key(key, checked(drover_types::CpuName::parse(value)))?.into());
                }
                "paravirtual-kernel" if value == "none" => {
                    cluster.paravirtual_kernel = Some(String::new());
                }
                "paravirtual-kernel" => {
                    cluster.paravirtual_kernel = Some(of_key(key, super::image(value))?);
                }
                "address-history-days" => {
                    let days = value.parse().ok().filter(|days| *days > 0);
                    cluster.address_history_days =
                        days.ok_or("address-history-days: must be at least 1")?;
                }
                "encrypt-private-networks" => {
                    cluster.encrypt_private_networks = Some(of_key(key, switch(value))?);
                }
                "moves-per-hour" => policy.moves_per_hour = number()?,
                "at-once" => policy.moves_at_once = number()?,
                "gain" => policy.gain_percent = number()?,
                "rest" => {
                    let rest = of_key(key, super::duration(value))?;
                    policy.rest = Some(crate::args::proto_duration(rest));
                }
                "quiet" if value.is_empty() || value.eq_ignore_ascii_case("none") => {
                    policy.quiet_hours.clear();
                }
                "quiet" => {
                    policy.quiet_hours =
                        of_key(key, checked(value.parse::<DayHours>()))?.to_string();
                }
                _ => {
                    return Err(format!(
                        "unknown setting \"{key}\"; accepted: placement, balance, moves-per-hour, \
                         at-once, rest, gain, quiet, machine-version, cpu-name, paravirtual-kernel, \
                         address-history-days, encrypt-private-networks, failover.paused, \
                         failover.lost-nodes-max, failover.starts-per-node, failover.backup-age-hours, \
                         backups.jobs-per-node, backups.bytes-per-second"
                    ));
                }
            }
        }
        Ok(())
    }

    /// The first key that belongs to automatic restart or backups.
    pub(crate) fn protection_key(&self) -> Option<&str> {
        let mut keys = self.0.iter().map(|(key, _)| key.as_str());
        keys.find(|key| key.starts_with("failover.") || key.starts_with("backups."))
    }
}

fn switch(text: &str) -> Result<bool, String> {
    match text.to_ascii_lowercase().as_str() {
        "on" | "yes" | "true" => Ok(true),
        "off" | "no" | "false" => Ok(false),
        _ => Err("on or off is expected".into()),
    }
}

pub(super) fn count(key: &str, value: &str) -> Result<u32, String> {
    value.parse().map_err(|_| format!("{key}: a whole number is expected"))
}

/// One interface, from `default` or any of `network=…`, `mac=…`, `bridge=…`, `address=…`, `model=…` and the PCI address, joined
/// by commas.
pub(crate) fn interface(text: &str) -> Result<NetworkInterface, String> {
    let mut interface = NetworkInterface::default();
    if text == "default" {
        return Ok(interface);
    }
    for part in text.split(',') {
        match part.split_once('=') {
            Some((key @ "network", value)) => interface.network = of_key(key, network(value))?,
            Some((key @ "mac", value)) => {
                interface.mac = of_key(key, checked(value.parse::<MacAddress>()))?.to_string();
            }
            Some((key @ "bridge", value)) => {
                let bridge = of_key(key, checked(BridgeName::parse(value)))?;
                bridge.as_str().clone_into(&mut interface.bridge);
            }
            Some((key @ ("vlan" | "tag"), value)) => {
                interface.vlan = of_key(key, super::vlan(value))?
            }
            Some((key @ "model", value)) => {
                interface.set_model(of_key(key, devices::model(value))?)
            }
            Some((key @ "pci-bus", value)) => interface.pci_bus = of_key(key, number(value))?,
            Some((key @ "slot", value)) => interface.slot = of_key(key, number(value))?,
            Some((key @ "address", value)) => {
                let address = value.parse::<IpAddr>().map_err(|_| {
                    format!("{key}: an IPv4 or IPv6 address without prefix length is expected")
                })?;
                interface.addresses.push(address.to_string());
            }
            _ => {
                return Err(format!(
                    "unknown setting \"{part}\"; accepted: network=, mac=, bridge=, vlan=, address=, \
                     model=, pci-bus= and slot=, such as address=10.78.0.11,bridge=br0"
                ));
            }
        }
    }
    Ok(interface)
}

/// The settings of `domain add-interface`. The controller chooses the slot on bus 0 itself.
pub(crate) fn added_interface(text: &str) -> Result<NetworkInterface, String> {
    match interface(text)? {
        NetworkInterface { pci_bus: 0, slot: 1.., .. } => {
            Err("slot= needs pci-bus=, because an added interface gets a free slot of bus 0".into())
        }
        interface => Ok(interface),
    }
}

/// An interface whose settings all come from the named network.
pub(crate) fn interface_in(text: &str) -> Result<NetworkInterface, String> {
    Ok(NetworkInterface { network: network(text)?, ..NetworkInterface::default() })
}

/// One disk, from `image=…`, `size=…`, `pool=…`, `read-only`, `iops=…`, `bps=…`, `bus=…` and
/// `serial=…` joined by commas, each at most once.
pub(crate) fn disk(text: &str) -> Result<Disk, String> {
    let mut disk = Disk::default();
    let mut limits = DiskLimits::default();
    let mut seen = Vec::new();
    for part in text.split(',') {
        let (key, value) = match part.split_once('=') {
            Some((key, value)) => (key, Some(value)),
            None => (part, None),
        };
        if seen.contains(&key) {
            return Err(format!("\"{key}\" is given twice"));
        }
        seen.push(key);
        match (key, value) {
            ("image", Some(value)) => disk.image = of_key(key, image(value))?,
            ("pool", Some(value)) => disk.pool = of_key(key, pool(value))?,
            ("size", Some(value)) => disk.size_bytes = of_key(key, disk_bytes(value))?,
            ("iops", Some(value)) => limits.requests_per_second = parse_iops(value)?,
            ("bps", Some(value)) => limits.bytes_per_second = parse_bps(value)?,
            ("bus", Some(value)) => disk.set_bus(of_key(key, devices::bus(value))?),
            ("serial", Some(value)) => value.clone_into(&mut disk.serial),
            ("read-only", None) => disk.read_only = true,
            ("read-only", Some(_)) => return Err("read-only: takes no value".to_owned()),
            ("image" | "pool" | "size" | "iops" | "bps" | "bus" | "serial", None) => {
                return Err(format!("{key}: {key}=VALUE is expected"));
            }
            _ => {
                return Err(format!(
                    "unknown setting \"{part}\"; accepted: image=, size=, pool=, read-only, \
                     iops=, bps=, bus= and serial=, such as image=debian13,size=10GiB,pool=ssd"
                ));
            }
        }
    }
    if disk.image.is_empty() && disk.size_bytes == 0 {
        return Err("size: is required for a disk without image=, such as size=5GiB".to_owned());
    }
    disk.limits = (limits != DiskLimits::default()).then_some(limits);
    Ok(disk)
}

/// A disk's new size, from `N=SIZE`.
pub(crate) fn disk_size(text: &str) -> Result<DiskResize, String> {
    let (disk, value) = split_disk_index(text, "0=20GiB")?;
    if value.starts_with('+') {
        return Err("expected the new total size, not an increment".to_owned());
    }
    Ok(DiskResize { disk, size_bytes: disk_bytes(value)?, limits: None })
}

/// A disk's number and a [`limits_change`], from `N=none` or `N=iops=…,bps=…`.
pub(crate) fn disk_limits(text: &str) -> Result<(u32, Change<DiskLimits>), String> {
    let (disk, value) = split_disk_index(text, "0=iops=500,bps=100MiB or 0=none")?;
    Ok((disk, limits_change(value)?))
}

/// `iops=…,bps=…` with one or both. `none` removes one limit, or both.
pub(crate) fn limits_change(text: &str) -> Result<Change<DiskLimits>, String> {
    Change::<DiskLimits>::new(text, |limits, text| {
        if text.trim().eq_ignore_ascii_case("none") {
            *limits = DiskLimits::default();
            return Ok(());
        }
        apply_limits(limits, text, "or none, such as iops=500,bps=none")
    })
}

/// A new disk's limits: `iops=…,bps=…` with one or both.
pub(crate) fn limits(text: &str) -> Result<DiskLimits, String> {
    let mut limits = DiskLimits::default();
    apply_limits(&mut limits, text, "such as iops=500,bps=100MiB")?;
    Ok(limits)
}

fn apply_limits(limits: &mut DiskLimits, text: &str, others: &str) -> Result<(), String> {
    let mut seen = Vec::new();
    for part in text.split(',') {
        let (key, value) = part.split_once('=').unwrap_or_default();
        let (rate, burst, given) = match key {
            _ if seen.contains(&key) => return Err(format!("\"{part}\" is given twice")),
            "iops" => (
                &mut limits.requests_per_second,
                &mut limits.requests_burst,
                unless_none(value, parse_iops)?,
            ),
            "bps" => (
                &mut limits.bytes_per_second,
                &mut limits.bytes_burst,
                unless_none(value, parse_bps)?,
            ),
            _ => {
                return Err(format!(
                    "unknown setting \"{part}\"; accepted: iops= and bps=, {others}"
                ));
            }
        };
        match given {
            Some(given) => *rate = given,
            None => (*rate, *burst) = (0, 0),
        }
        seen.push(key);
    }
    Ok(())
}

fn parse_iops(text: &str) -> Result<u64, String> {
    let number = text.parse().map_err(|_| "a whole number is expected, such as 500".to_owned());
    let number = of_key("iops", above_zero(number))?;
    RequestLimit::new(number, 0).map_err(|e| accepted_limit(e.at("iops", "iops")))?;
    Ok(number)
}

fn parse_bps(text: &str) -> Result<u64, String> {
    let number = of_key("bps", above_zero(bytes(text)))?;
    ByteLimit::new(number, 0).map_err(|e| accepted_limit(e.at("bps", "bps")))?;
    Ok(number)
}

fn accepted_limit(error: FieldError) -> String {
    format!("{}: accepted: {}", error.field, error.accepted)
}

/// Splits `N=…` into the zero-based disk index and the value.
fn split_disk_index<'a>(text: &'a str, example: &str) -> Result<(u32, &'a str), String> {
    let parts = text.split_once('=').and_then(|(n, rest)| Some((n.parse().ok()?, rest)));
    parts.ok_or_else(|| {
        format!("a disk number (counted from 0) and '=' are expected, such as {example}")
    })
}

pub(super) fn checked<T>(value: Result<T, Rejection>) -> Result<T, String> {
    value.map_err(|rejection| accepted(&rejection))
}

pub(super) fn of_key<T>(key: &str, value: Result<T, String>) -> Result<T, String> {
    value.map_err(|e| format!("{key}: {e}"))
}

/// Rejects 0. To get no limit, omit the setting.
fn above_zero(number: Result<u64, String>) -> Result<u64, String> {
    match number? {
        0 => Err("must be greater than 0".to_owned()),
        number => Ok(number),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interfaces() {
        assert_eq!(interface("default"), Ok(NetworkInterface::default()));
        assert!(
            added_interface("slot=18").is_err() && added_interface("pci-bus=1,slot=18").is_ok()
        );
        let full = interface("mac=52:54:00:00:00:01,bridge=br0,address=10.0.0.1,address=fd00::1");
        let full = full.unwrap();
        assert_eq!(full.mac, "52:54:00:00:00:01");
        assert_eq!(full.bridge, "br0");
        assert_eq!(full.addresses, ["10.0.0.1", "fd00::1"]);
        assert_eq!(interface("network=lan"), interface_in("networks/lan"));
        assert_eq!(interface_in("lan").unwrap().network, "networks/lan");
        assert!(interface("ip=10.0.0.1").unwrap_err().contains("unknown setting \"ip=10.0.0.1\""));
        assert_eq!(interface("mac=52-54-00-AB-00-01").unwrap().mac, "52:54:00:ab:00:01");
        for (text, expected) in [
            ("mac=", "mac: accepted: a unicast address"),
            ("mac=01:00:5e:00:00:01", "mac: accepted: a unicast address"),
            ("bridge=a b", "bridge: accepted: the name of a bridge"),
            ("address=10.0.0.1/24", "address: an IPv4 or IPv6 address without prefix length"),
            ("network=", "network: is empty"),
        ] {
            assert!(interface(text).unwrap_err().starts_with(expected), "{text}");
        }
        assert!(interface_in("nodes/host1").is_err());
    }

    #[test]
    fn labels() {
        assert_eq!(label("tier=gold"), Ok(("tier".to_owned(), "gold".to_owned())));
        assert_eq!(label("url=a=b"), Ok(("url".to_owned(), "a=b".to_owned())));
        assert_eq!(label("tier").unwrap_err(), "KEY=VALUE is expected");
        assert!(label("=gold").unwrap_err().starts_with("accepted: keys of 1 to 63 bytes"));
        for text in ["tier=gold", "tier", "tier="] {
            assert_eq!(label_filter(text), Ok(text.to_owned()));
        }
        assert!(label_filter("").is_err() && label_filter("=gold").is_err());
    }

    #[test]
    fn disks() {
        let full =
            disk("image=debian13,size=10GiB,pool=ssd,read-only,iops=500,bps=100MiB").unwrap();
        let limits = DiskLimits {
            requests_per_second: 500,
            bytes_per_second: 100 << 20,
            ..DiskLimits::default()
        };
        let expected = Disk {
            image: "images/debian13".to_owned(),
            size_bytes: 10 << 30,
            pool: "ssd".to_owned(),
            read_only: true,
            limits: Some(limits),
            ..Disk::default()
        };
        assert_eq!(full, expected);
        let blank = Disk { size_bytes: 5 << 30, ..Disk::default() };
        assert_eq!(disk("size=5GiB"), Ok(blank), "no limits are none, not zeros");
    }

    #[test]
    fn limits_of_a_new_disk() {
        let both = DiskLimits {
            requests_per_second: 500,
            bytes_per_second: 1 << 20,
            ..DiskLimits::default()
        };
        assert_eq!(limits("iops=500,bps=1MiB"), Ok(both));
        assert_eq!(
            limits("none").unwrap_err(),
            "unknown setting \"none\"; accepted: iops= and bps=, such as iops=500,bps=100MiB"
        );
    }

    #[test]
    fn disks_that_change() {
        let grown = DiskResize { disk: 1, size_bytes: 20 << 30, limits: None };
        assert_eq!(disk_size("1=20GiB"), Ok(grown));
        let stored = DiskLimits {
            requests_per_second: 9,
            bytes_per_second: 1 << 30,
            ..DiskLimits::default()
        };
        for (text, expected) in [
            ("0=iops=500", (500, 1 << 30)),
            ("0=bps=1MiB,iops=5", (5, 1 << 20)),
            ("0=bps=none", (9, 0)),
            ("0=none", (0, 0)),
        ] {
            let limits = disk_limits(text).unwrap().1.applied_to(Some(stored)).unwrap();
            assert_eq!((limits.requests_per_second, limits.bytes_per_second), expected, "{text}");
        }
        for (text, expected) in [
            ("20GiB", "a disk number (counted from 0) and '=' are expected, such as 0=20GiB"),
            ("a=20GiB", "a disk number"),
            ("-1=20GiB", "a disk number"),
            ("0=+10GiB", "expected the new total size"),
            ("0=20X", "accepted: a number with KiB"),
            ("0=0", "accepted: a multiple of 1 MiB"),
        ] {
            assert!(disk_size(text).unwrap_err().starts_with(expected), "{text}");
        }
        for (text, expected) in [
            ("none", "a disk number"),
            ("0=", "unknown setting \"\"; accepted: iops= and bps=, or none"),
            ("0=cache=1", "unknown setting \"cache=1\""),
            ("0=iops=0", "iops: must be greater than 0"),
            ("0=iops=1,iops=2", "\"iops=2\" is given twice"),
            ("0=bps=x", "bps: accepted: a number"),
            ("0=bps=100M", "bps: accepted: an unambiguous unit: write 100MiB"),
            ("0=bps=1KiB", "bps: accepted: 0 (no limit), or 65536"),
        ] {
            assert!(disk_limits(text).unwrap_err().starts_with(expected), "{text}");
        }
    }

    /// Errors name the invalid key and its accepted values.
    #[test]
    fn a_disk_that_is_refused_says_why() {
        for (text, expected) in [
            ("", "unknown setting \"\"; accepted: image=, size="),
            ("debian13", "unknown setting \"debian13\""),
            ("image=a,", "unknown setting \"\""),
            ("disk=a", "unknown setting \"disk=a\""),
            ("image", "image: image=VALUE is expected"),
            ("image=", "image: is empty: debian13 or images/debian13 is expected"),
            ("image=volumes/a", "image: has the wrong resource type (volumes)"),
            ("size=10X", "size: accepted: a number with KiB, MiB"),
            ("size=0", "size: accepted: a multiple of 1 MiB"),
            (
                "size=1000",
                "size: accepted: a multiple of 1 MiB (1048576), at most 16 TiB (a number",
            ),
            ("image=a,size=1GiB,size=2GiB", "\"size\" is given twice"),
            ("image=a,pool=", "pool: a pool's id is expected"),
            ("image=a,pool=x/y", "pool: must not contain a slash"),
            ("image=a,read-only=yes", "read-only: takes no value"),
            ("image=a,iops=many", "iops: a whole number is expected"),
            ("image=a,iops=0", "iops: must be greater than 0"),
            ("image=a,bps=1e9", "bps: accepted: a number with KiB, MiB"),
            ("pool=ssd", "size: is required for a disk without image="),
            ("read-only", "size: is required"),
        ] {
            let refused = disk(text).unwrap_err();
            assert!(refused.starts_with(expected), "\"{text}\": {refused}");
        }
    }
}
