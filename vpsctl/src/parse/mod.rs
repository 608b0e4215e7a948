//! Parsers for flag values: sizes, durations, names and addresses. Each error lists accepted
//! values.
//!
//! The validation rules are in `drover_types`, shared with the controller, so invalid input is
//! rejected before anything is sent.

pub(crate) mod billing;
mod change;
mod cpu_credits;
pub(crate) mod firewall;
mod name;
mod network;
pub(crate) mod protection;
mod settings;

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use drover_types::{
    CONTROLLER_PORT, CommandLine, DiskBytes, GRACE_MAX, GuestUser, HostName, HostPort, ImageUrl,
    MemoryBytes, NodePath, Rejection, ReportTime, TimeZone, Vcpus, parse_size_strict,
};

use crate::guest_import::Content;

pub(crate) use self::{
    change::{Change, change_node_labels},
    cpu_credits::cpu_credits,
    name::{
        backup_target, catalog_entry, context, domain, floating_address, image, location, network,
        node, operation, plan, pool, snapshot, subject, target_backup, tenant, token, volume,
        webhook,
    },
    network::{
        address_range, fixed_mac, interface_address, ipv6_address, ipv6_subnet, name_server,
        subnet, vlan,
    },
    settings::{
        PolicyChange, added_interface, disk, disk_limits, disk_size, group_apart, group_together,
        interface, interface_in, label, label_filter, limits, limits_change, node_label, policy,
    },
};

/// Formats a rejection without the value, which clap already prints.
fn accepted(rejection: &Rejection) -> String {
    format!("accepted: {}", rejection.accepted)
}

/// Longer durations are probably typos, and could overflow the clock.
const DURATION_MAX: Duration = Duration::from_secs(366 * 86_400);

/// A token lifetime or look-back period: days such as `30d`, or a duration.
pub(crate) fn lifetime(text: &str) -> Result<Duration, String> {
    let refuse = || "use a number with m, h or d, such as 12h or 30d; at most 3650d".to_owned();
    let days = text.trim().strip_suffix('d').map(|days| days.parse::<u64>().map_err(|_| refuse()));
    match days {
        Some(days) => match days? {
            days @ 1..=3650 => Ok(Duration::from_secs(days * 86_400)),
            _ => Err(refuse()),
        },
        None => duration(text).map_err(|_| refuse()),
    }
}

/// A duration, from `100ms`, `30s`, `10m`, `1h` or a sum such as `1h30m`.
pub(crate) fn duration(text: &str) -> Result<Duration, String> {
    let refuse = || "use a number with ms, s, m or h, such as 100ms, 30s or 1h30m".to_owned();
    let mut rest = text.trim();
    let mut total = Duration::ZERO;
    if rest.is_empty() {
        return Err(refuse());
    }
    while !rest.is_empty() {
        let (number, after) = split_unit(rest);
        let unit = &after[..after.find(|c: char| c.is_ascii_digit()).unwrap_or(after.len())];
        let seconds_each = match unit {
            "ms" => 0.001,
            "s" => 1.0,
            "m" | "min" => 60.0,
            "h" => 3600.0,
            _ => return Err(refuse()),
        };
        let number: f64 = number.parse().map_err(|_| refuse())?;
        let part = Duration::try_from_secs_f64(number * seconds_each).map_err(|_| refuse())?;
        total = total.checked_add(part).ok_or_else(refuse)?;
        rest = &after[unit.len()..];
    }
    if total > DURATION_MAX {
        return Err("at most 8784h (a year) is accepted".to_owned());
    }
    Ok(total)
}

/// RFC 3339, such as `2026-11-03T14:05:00+01:00`. A space may replace the `T`.
pub(crate) fn time(text: &str) -> Result<prost_types::Timestamp, String> {
    // A date alone would silently mean midnight.
    let time = text.trim().parse().ok().filter(|_| text.contains(':'));
    time.ok_or_else(|| "expected a time such as 2026-11-03T14:05:00+01:00".to_owned())
}

/// A time from an abuse report. The error distinguishes a missing zone from an unknown zone name.
pub(crate) fn report_time(text: &str) -> Result<ReportTime, String> {
    const REMEDY: &str = "UTC or a numeric offset, such as +0100";
    let lacks_zone = |local: &str| format!("{local} UTC").parse::<ReportTime>().is_ok();
    text.parse::<ReportTime>().map_err(|rejection| {
        let bare = text.split('(').next().unwrap_or(text).trim().trim_matches(['[', ']']);
        match bare.rsplit_once(char::is_whitespace) {
            _ if lacks_zone(bare) => format!("the time zone is missing: add {REMEDY}"),
            Some((local, zone)) if zone.starts_with(char::is_alphabetic) && lacks_zone(local) => {
                format!("the zone name {zone:?} is not accepted: replace it with {REMEDY}")
            }
            _ => accepted(&rejection),
        }
    })
}

/// A display name or an id. An empty one would match every resource.
pub(crate) fn display_name(text: &str) -> Result<String, String> {
    if text.trim().is_empty() {
        return Err("must not be empty".to_owned());
    }
    drover_types::check_line(text).map_err(|rejection| accepted(&rejection))?;
    Ok(text.to_owned())
}

/// A whole number.
pub(crate) fn number(text: &str) -> Result<u32, String> {
    text.trim().parse().map_err(|_| "a whole number is expected".to_owned())
}

/// Extends a parser by the word `none`, which gives the empty value.
pub(crate) fn or_none<T: Default>(
    parse: fn(&str) -> Result<T, String>,
) -> impl Fn(&str) -> Result<T, String> + Clone {
    move |text| {
        if text.trim().eq_ignore_ascii_case("none") { Ok(T::default()) } else { parse(text) }
    }
}

/// The grace period for a guest shutdown.
pub(crate) fn grace(text: &str) -> Result<Duration, String> {
    let grace = duration(text)?;
    if grace.is_zero() {
        return Err("must be greater than 0; use --force to power off immediately".to_owned());
    }
    if grace > GRACE_MAX {
        return Err(format!("accepted: at most {} s", GRACE_MAX.as_secs()));
    }
    Ok(grace)
}

/// Splits `12.5MiB` into `12.5` and `MiB`.
fn split_unit(text: &str) -> (&str, &str) {
    let text = text.trim();
    let end = text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len());
    (&text[..end], text[end..].trim())
}

/// `host:port` of a controller; the port is 7400 when left out.
pub(crate) fn server(text: &str) -> Result<String, String> {
    let address = HostPort::with_default_port(text.trim(), CONTROLLER_PORT);
    address.map(|address| address.to_string()).map_err(|e| accepted(&e))
}

/// A domain's memory size.
pub(crate) fn memory(text: &str) -> Result<MemoryBytes, String> {
    text.parse().map_err(|e| accepted(&e))
}

/// A disk's size in bytes.
pub(crate) fn disk_bytes(text: &str) -> Result<u64, String> {
    text.parse().map(DiskBytes::get).map_err(|e| accepted(&e))
}

/// A byte count or rate, which needs an unambiguous unit.
pub(crate) fn bytes(text: &str) -> Result<u64, String> {
    parse_size_strict(text).map_err(|e| accepted(&e))
}

/// `http://…` or `https://…`, which a node fetches.
pub(crate) fn url(text: &str) -> Result<String, String> {
    text.parse().map(|url: ImageUrl| url.to_string()).map_err(|e| accepted(&e))
}

/// The name of a backup in a local directory, which is also used as a file name.
pub(crate) fn backup(text: &str) -> Result<String, String> {
    const LENGTH_MAX: usize = 100;
    let plain = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    let begins = text.chars().next().is_some_and(|c| c.is_ascii_alphanumeric());
    if begins && text.len() <= LENGTH_MAX && text.chars().all(plain) {
        return Ok(text.to_owned());
    }
    Err(format!(
        "1 to {LENGTH_MAX} of a-z, A-Z, 0-9, '-', '_' and '.' are expected, beginning with a letter \
         or digit"
    ))
}

/// A directory's path.
pub(crate) fn directory(text: &str) -> Result<PathBuf, String> {
    match text {
        "" => Err("is empty: a directory's path is expected".to_owned()),
        path => Ok(path.into()),
    }
}

/// A user inside a guest.
pub(crate) fn user(text: &str) -> Result<String, String> {
    GuestUser::parse(text).map(|user| user.as_str().to_owned()).map_err(|e| accepted(&e))
}

/// The host name of a guest.
pub(crate) fn host_name(text: &str) -> Result<String, String> {
    HostName::normalize(text).map(|name| name.as_str().to_owned()).map_err(|e| accepted(&e))
}

/// A vCPU count.
pub(crate) fn vcpus(text: &str) -> Result<Vcpus, String> {
    let count: u32 = text.trim().parse().map_err(|_| "a whole number is expected".to_owned())?;
    Vcpus::try_from(count).map_err(|e| accepted(&e))
}

pub(crate) fn cpu_cap(text: &str) -> Result<u32, String> {
    text.parse().map(drover_types::CpuCap::percent).map_err(|e| accepted(&e))
}

/// An IANA time zone name.
pub(crate) fn time_zone(text: &str) -> Result<TimeZone, String> {
    text.parse().map_err(|e| accepted(&e))
}

/// The path of a kernel or an initramfs on a node.
pub(crate) fn node_path(text: &str) -> Result<String, String> {
    NodePath::parse(text).map(|path| path.as_str().to_owned()).map_err(|e| accepted(&e))
}

/// A UUID, with or without hyphens.
pub(crate) fn uuid(text: &str) -> Result<uuid::Uuid, &'static str> {
    text.parse().map_err(|_| "accepted: a UUID such as 4b1d0c5e-7a52-4f0b-9c3e-2d6f8a1b7c90")
}

/// A kernel's command line.
pub(crate) fn command_line(text: &str) -> Result<String, String> {
    CommandLine::parse(text).map(|line| line.as_str().to_owned()).map_err(|e| accepted(&e))
}

/// The source of a Xen guest's disk: `xvda=IMAGE`, or `xvda=PATH` for a local file.
pub(crate) fn xl_disk(text: &str) -> Result<(String, Content), String> {
    let Some((name, content)) = text.split_once('=').filter(|(name, _)| !name.is_empty()) else {
        return Err("expected a disk name and its source, such as xvda=web1.img".to_owned());
    };
    let is_file =
        !content.starts_with("images/") && (content.contains('/') || Path::new(content).exists());
    let content =
        if is_file { Content::File(image_file(content)?) } else { Content::Image(image(content)?) };
    Ok((name.to_owned(), content))
}

/// The path of an image file. Stdin is rejected, because the size is sent before the data.
pub(crate) fn image_file(text: &str) -> Result<PathBuf, String> {
    match text {
        "" => Err("is empty: a file's path is expected".to_owned()),
        "-" => {
            Err("cannot import from standard input, because its size is unknown: specify a file"
                .to_owned())
        }
        path => Ok(path.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations() {
        assert_eq!(duration("100ms"), Ok(Duration::from_millis(100)));
        assert_eq!(duration("1h30m"), Ok(Duration::from_secs(5400)));
        assert_eq!(duration("1.5s"), Ok(Duration::from_millis(1500)));
        assert_eq!(duration("2min"), Ok(Duration::from_secs(120)));
        for bad in ["", "10", "10x", "s", "1h30", "-5s", "10sm", "99999999999999999999h", "8785h"] {
            assert!(duration(bad).is_err(), "{bad}");
        }
        assert_eq!(lifetime("30d"), Ok(Duration::from_secs(30 * 86_400)));
        assert_eq!(lifetime("12h"), Ok(Duration::from_secs(12 * 3_600)));
        for bad in ["", "d", "0d", "-1d", "4000d", "soon"] {
            assert!(lifetime(bad).unwrap_err().contains("30d"), "{bad}");
        }
        assert_eq!(grace("1h"), Ok(GRACE_MAX));
        assert!(grace("61m").is_err() && grace("0s").unwrap_err().contains("--force"));
    }

    #[test]
    fn report_times() {
        assert!(report_time("3 Nov 2026 09:05 EST").is_ok());
        for (text, expected) in [
            ("2026-11-03 14:05:00", "zone is missing"),
            ("[03/Nov/2026:15:05:00]", "zone is missing"),
            ("Tue, 3 Nov 2026 15:05:00 CET", "zone name \"CET\""),
            ("last night", "accepted: a date"),
        ] {
            assert!(report_time(text).unwrap_err().contains(expected), "{text}");
        }
    }

    #[test]
    fn an_add_on_needs_a_unit() {
        assert!(billing::extra_bytes("10").unwrap_err().contains("10GiB"));
        assert_eq!(["0", "1048576"].map(billing::extra_bytes), [Ok(0), Ok(1 << 20)]);
    }

    #[test]
    fn servers() {
        assert_eq!(server("10.77.0.11"), Ok("10.77.0.11:7400".to_owned()));
        assert_eq!(server("ctl:99"), Ok("ctl:99".to_owned()));
        assert_eq!(server("[::1]"), Ok("[::1]:7400".to_owned()));
        assert_eq!(server("[::1]:7"), Ok("[::1]:7".to_owned()));
        for bad in ["", "http://a:1", "a:x", "a:99999", "a b:1", "a:1/x"] {
            assert!(server(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn import_arguments() {
        assert_eq!(url("https://a.example/x?y=1"), Ok("https://a.example/x?y=1".to_owned()));
        for bad in ["", "/x", "a.example/x", "ftp://a/x", "file:///x", "http://", "http:///x"] {
            assert!(url(bad).unwrap_err().starts_with("accepted: "), "{bad}");
        }
        assert_eq!(image_file("./x"), Ok("./x".into()));
        assert!(image_file("-").unwrap_err().contains("standard input"));
        assert!(image_file("").is_err());
    }

    #[test]
    fn backup_and_password_arguments() {
        assert_eq!(backup("web1-20261123-011600"), Ok("web1-20261123-011600".to_owned()));
        for bad in ["", ".", "..", ".x", "a/b", "-a", "a b", "é", &"a".repeat(101)] {
            assert!(backup(bad).unwrap_err().starts_with("1 to 100 of a-z"), "{bad}");
        }
        assert!(directory("").is_err());
        assert_eq!(user("www-data"), Ok("www-data".to_owned()));
        for bad in ["", "a b", "a:b", "a\n", &"a".repeat(33)] {
            assert!(
                user(bad).unwrap_err().starts_with("accepted: the name of a user in the guest"),
                "{bad}"
            );
        }
    }
}
