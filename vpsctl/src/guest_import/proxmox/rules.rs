//! Translates a VM's firewall, as `PVE/Firewall.pm` compiles it.
//!
//! It filters an interface if the cluster, the VM and the interface have all enabled it. A line that has
//! no exact equivalent is a problem: leaving it out could open a port.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use drover_proto::v1::{
    Firewall as DomainFirewall, FirewallAction, FirewallDirection, FirewallProtocol, FirewallRule,
};
use drover_types::{
    FIREWALL_RULE_PARTS_MAX, FIREWALL_RULES_MAX, IpProtocol, PortRange, Remote, to_line,
};

use super::firewall::Firewall;
use super::{is_title, macros, section};
use crate::guest_import::description::Description;

/// Options that anti-spoofing replaces, or that filter nothing.
const OTHER_OPTIONS: [&str; 9] = [
    "enable",
    "dhcp",
    "ndp",
    "radv",
    "macfilter",
    "ipfilter",
    "log_level_in",
    "log_level_out",
    "ips_queues",
];

/// Gives the guest its firewall. Each interface comes with its number, and whether it has `firewall=1`.
pub(super) fn import(files: &Firewall, interfaces: &[(u32, bool)], guest: &mut Description) {
    if !interfaces.iter().any(|(_, is_filtered)| *is_filtered) {
        return;
    }
    if let Some(problem) = &files.problem {
        return guest.firewall_problems.push(problem.clone());
    }
    // A greater value is the time of a trial that ends after a minute.
    let is_enabled = |text| options(text).get("enable").is_some_and(|value| value == "1");
    if !is_enabled(&files.guest) {
        return;
    }
    if !files.is_cluster_unknown && !is_enabled(&files.cluster) {
        let note = "the firewall is not imported, because it is off in the cluster's options";
        return guest.notes.push(note.to_owned());
    }
    let mut translator = Translator { files, problems: Vec::new() };
    let mut all: Vec<_> = interfaces
        .iter()
        .map(|(number, is_filtered)| match is_filtered {
            true => translator.firewall(&format!("net{number}")),
            false => DomainFirewall::default(),
        })
        .collect();
    all.dedup();
    if all.len() > 1 {
        translator.refuse(
            "its interfaces",
            "they are filtered differently, but a domain has one firewall",
        );
    }
    let firewall = all.swap_remove(0);
    if firewall.rules.len() > FIREWALL_RULES_MAX {
        let why =
            format!("they become {}; accepted: at most {FIREWALL_RULES_MAX}", firewall.rules.len());
        translator.refuse("its rules", &why);
    }
    guest.spec.firewall = Some(firewall);
    guest.firewall_problems.extend(translator.problems);
}

/// The lines of `[OPTIONS]`, in lower case. The last one of a key applies.
fn options(text: &str) -> BTreeMap<String, String> {
    let lines =
        section(text, "OPTIONS").into_iter().map(|line| line.split_once(':').unwrap_or((line, "")));
    lines.map(|(key, value)| (key.trim().to_lowercase(), value.trim().to_lowercase())).collect()
}

/// The lines of a section; `None` if the file lacks it.
fn defined<'a>(text: &'a str, title: &str) -> Option<Vec<&'a str>> {
    let mut titles = text.lines().filter_map(|line| line.trim().strip_prefix('['));
    titles.any(|rest| is_title(rest, title)).then(|| section(text, title))
}

/// The guest's peers cannot tell REJECT from DROP, except by the time that they wait.
fn action(name: &str) -> Result<FirewallAction, String> {
    match &*name.to_lowercase() {
        "accept" => Ok(FirewallAction::Accept),
        "drop" | "reject" => Ok(FirewallAction::Drop),
        _ => Err("accepted: ACCEPT, DROP or REJECT".to_owned()),
    }
}

/// A line of `[RULES]` or of a security group.
struct Line<'a> {
    /// `in`, `out`, `forward` or `group`.
    kind: String,
    /// Such as `ACCEPT` or `SSH(ACCEPT)`, or a group's name.
    action: &'a str,
    /// By their long names, without dashes.
    flags: BTreeMap<&'a str, &'a str>,
}

impl<'a> Line<'a> {
    fn parse(text: &'a str) -> Result<Self, String> {
        let words: Vec<&str> = text.split_whitespace().collect();
        let ([[kind, action], rest @ ..], []) = words.as_chunks::<2>() else {
            return Err("accepted: a direction, an action, and options with values".to_owned());
        };
        let flag = |[name, value]: &[&'a str; 2]| match name.trim_start_matches('-') {
            "p" => Ok(("proto", *value)),
            name @ ("i" | "proto" | "dport" | "source" | "dest" | "log" | "icmp-type") => {
                Ok((name, *value))
            }
            _ => Err(format!("{name} is not supported")),
        };
        let flags = rest.iter().map(flag).collect::<Result<_, _>>()?;
        Ok(Self { kind: kind.to_lowercase(), action, flags })
    }
}

struct Translator<'a> {
    files: &'a Firewall,
    problems: Vec<String>,
}

impl Translator<'_> {
    fn refuse(&mut self, subject: &str, why: &str) {
        let problem = format!("firewall: {}: {why}", to_line(subject));
        if self.problems.len() < FIREWALL_RULES_MAX && !self.problems.contains(&problem) {
            self.problems.push(problem);
        }
    }

    /// The firewall of an interface such as `net0`.
    fn firewall(&mut self, interface: &str) -> DomainFirewall {
        let files = self.files;
        let (mut incoming, mut outgoing) = (FirewallAction::Drop, FirewallAction::Accept);
        for (key, value) in options(&files.guest) {
            let outcome = match (&*key, &*value) {
                ("policy_in", name) => action(name).map(|action| incoming = action),
                ("policy_out", name) => action(name).map(|action| outgoing = action),
                ("ips", "0") => Ok(()),
                (key, _) if OTHER_OPTIONS.contains(&key) => Ok(()),
                _ => Err("this option is not supported".to_owned()),
            };
            if let Err(why) = outcome {
                self.refuse(&format!("{key}: {value}"), &why);
            }
        }
        let mut rules = Vec::new();
        self.add_rules(&mut rules, &section(&files.guest, "RULES"), Some(interface));
        // An interface that accepts everything must equal one without a firewall.
        let [incoming, outgoing] = [incoming, outgoing].map(|action| match action {
            FirewallAction::Drop => action.into(),
            _ => FirewallAction::Unspecified.into(),
        });
        DomainFirewall { incoming, outgoing, rules, ..DomainFirewall::default() }
    }

    /// `interface` is `None` for the lines of a group, which can name neither an interface nor a group.
    fn add_rules(
        &mut self,
        rules: &mut Vec<FirewallRule>,
        lines: &[&str],
        interface: Option<&str>,
    ) {
        let files = self.files;
        // `|` disables a line.
        for text in lines.iter().filter(|text| !text.starts_with('|')) {
            if rules.len() > FIREWALL_RULES_MAX {
                return;
            }
            let outcome = Line::parse(text).and_then(|line| {
                match (&*line.kind, line.flags.get("i"), interface) {
                    ("forward", ..) => {}
                    ("group", _, None) | (_, Some(_), None) => {
                        return Err("not valid in a group".to_owned());
                    }
                    (_, Some(only), Some(own)) if *only != own => {}
                    ("group", ..) => {
                        let group = defined(&files.cluster, &format!("group {}", line.action));
                        self.add_rules(rules, &group.ok_or("cluster.fw has no such group")?, None);
                    }
                    _ => rules.extend(self.translate(&line, interface.is_none())?),
                }
                Ok(())
            });
            if let Err(why) = outcome {
                self.refuse(text, &why);
            }
        }
    }

    fn translate(&self, line: &Line<'_>, is_in_group: bool) -> Result<Vec<FirewallRule>, String> {
        let flag = |name: &str| line.flags.get(name).copied();
        let (direction, remote, local) = match &*line.kind {
            "in" => (FirewallDirection::Incoming, "source", "dest"),
            "out" => (FirewallDirection::Outgoing, "dest", "source"),
            _ => return Err("accepted: IN, OUT or GROUP".to_owned()),
        };
        if flag(local).is_some() {
            return Err(format!(
                "-{local}: a rule cannot apply to only some of the domain's addresses"
            ));
        }
        let (services, verdict) =
            match line.action.strip_suffix(')').and_then(|rest| rest.split_once('(')) {
                Some(_)
                    if ["proto", "dport", "icmp-type"]
                        .into_iter()
                        .any(|name| flag(name).is_some()) =>
                {
                    return Err("a macro with a protocol or port is not supported".to_owned());
                }
                Some((name, verdict)) => {
                    (macros::services(name).ok_or("this macro is not supported")?, verdict)
                }
                None => (
                    vec![(
                        flag("proto").unwrap_or_default(),
                        flag("dport").or_else(|| flag("icmp-type")),
                    )],
                    line.action,
                ),
            };
        let blank = FirewallRule {
            direction: direction.into(),
            action: action(verdict)?.into(),
            ..FirewallRule::default()
        };
        let remotes = flag(remote).map(|text| self.remotes(text, is_in_group)).transpose()?;
        let mut rules = Vec::new();
        for (protocol, ports) in services {
            let Some((rule, only_ipv4)) = service(blank.clone(), protocol, ports)? else {
                continue;
            };
            if remotes.is_none() && only_ipv4.is_none() {
                rules.push(rule);
                continue;
            }
            let everywhere = || ["0.0.0.0/0", "::/0"].into_iter().flat_map(str::parse).collect();
            let mut remotes: Vec<Remote> = remotes.clone().unwrap_or_else(everywhere);
            remotes.retain(|remote| only_ipv4.is_none_or(|is_ipv4| remote.is_ipv4() == is_ipv4));
            // An empty set gives no rule: one without remotes would match everything.
            rules.extend(remotes.chunks(FIREWALL_RULE_PARTS_MAX).map(|some| FirewallRule {
                remotes: some.iter().map(ToString::to_string).collect(),
                ..rule.clone()
            }));
        }
        Ok(rules)
    }

    /// The subnets of `+SET`, an alias, a range or a list. A group sees only the cluster's names.
    fn remotes(&self, text: &str, is_in_group: bool) -> Result<Vec<Remote>, String> {
        let resolve = |entry: &str, is_of_cluster: bool| {
            let scope = if is_of_cluster && !entry.contains('/') { "dc/" } else { "" };
            let entry = self.files.alias(&format!("{scope}{entry}")).unwrap_or(entry);
            subnets(entry)
                .ok_or_else(|| format!("{} is neither an address nor an alias", to_line(entry)))
        };
        let (entries, is_of_cluster) = match text.strip_prefix('+') {
            None => (text.split(',').collect(), is_in_group),
            Some(set) => {
                let (files, name) = self.files.scoped(set);
                let files =
                    files.into_iter().map(|file| (file, std::ptr::eq(file, &*self.files.cluster)));
                let mut visible = files.filter(|(_, is_of_cluster)| *is_of_cluster || !is_in_group);
                let title = format!("ipset {name}");
                let found = visible.find_map(|(file, is_of_cluster)| {
                    Some((defined(file, &title)?, is_of_cluster))
                });
                found.ok_or("no such IP set")?
            }
        };
        if entries.iter().any(|entry| entry.starts_with('!')) {
            return Err("an IP set with exceptions is not supported".to_owned());
        }
        let mut all = Vec::new();
        for entry in entries.into_iter().filter(|entry| !entry.starts_with('|')) {
            all.extend(resolve(entry, is_of_cluster)?);
        }
        Ok(all)
    }
}

/// Adds a protocol and its ports or ICMP type to a rule, and says whether it is only for IPv4 or only for
/// IPv6. `None` if the rule accepts what always passes.
fn service(
    mut rule: FirewallRule,
    protocol: &str,
    ports: Option<&str>,
) -> Result<Option<(FirewallRule, Option<bool>)>, String> {
    let number = match protocol {
        "" if ports.is_none() => return Ok(Some((rule, None))),
        "ping" => {
            rule.set_protocol(FirewallProtocol::Icmp);
            return Ok(Some((rule, None)));
        }
        name => name.parse::<IpProtocol>().map_err(|_| "the protocol is missing or unknown")?,
    };
    match (number.0, ports) {
        (1, None | Some("any" | "echo-request" | "8"))
        | (58, None | Some("any" | "echo-request" | "128")) => {
            rule.set_protocol(FirewallProtocol::Icmp);
            return Ok(Some((rule, Some(number.0 == 1))));
        }
        (1 | 58, _) if rule.action() == FirewallAction::Accept => return Ok(None),
        (1 | 58, _) => return Err("of ICMP, only echo requests can be dropped".to_owned()),
        (6, _) => rule.set_protocol(FirewallProtocol::Tcp),
        (17, _) => rule.set_protocol(FirewallProtocol::Udp),
        (0, _) | (_, Some(_)) => {
            return Err("only TCP and UDP can have ports, and the protocol cannot be 0".to_owned());
        }
        (_, None) => {
            (rule.protocol, rule.ip_protocol) = (FirewallProtocol::Other.into(), number.to_string())
        }
    }
    let ports = ports.iter().flat_map(|list| list.split(','));
    rule.ports = ports.map(port_range).collect::<Result<_, _>>()?;
    match rule.ports.len() {
        ..=FIREWALL_RULE_PARTS_MAX => Ok(Some((rule, None))),
        _ => Err(format!("accepted: at most {FIREWALL_RULE_PARTS_MAX} ports")),
    }
}

/// A port, a range such as `80:90`, or a name in this machine's `/etc/services`.
fn port_range(text: &str) -> Result<String, String> {
    let named = || {
        let services = std::fs::read_to_string("/etc/services").ok()?;
        services.lines().find_map(|line| {
            let mut words = line.split_whitespace();
            words.next().filter(|name| *name == text)?;
            words.next()?.split_once('/')?.0.parse::<PortRange>().ok()
        })
    };
    let range = text.strip_prefix("0:").map_or_else(|| text.to_owned(), |last| format!("1:{last}"));
    let range = range.parse::<PortRange>().ok().or_else(named);
    range.map(|range| range.to_string()).ok_or_else(|| format!("{} is not a port", to_line(text)))
}

/// An address, a subnet, or the subnets that make up a range such as `192.0.2.3-192.0.2.9`.
fn subnets(text: &str) -> Option<Vec<Remote>> {
    let Some((first, last)) = text.split_once('-') else { return Some(vec![text.parse().ok()?]) };
    let (mut first, last, bits) = match (first.parse().ok()?, last.parse().ok()?) {
        (IpAddr::V4(first), IpAddr::V4(last)) => {
            (first.to_bits().into(), last.to_bits().into(), 32)
        }
        (IpAddr::V6(first), IpAddr::V6(last)) => (first.to_bits(), last.to_bits(), 128),
        _ => return None,
    };
    let mut all = Vec::new();
    loop {
        let size = last.checked_sub(first)?.saturating_add(1);
        let host_bits = first.trailing_zeros().min(size.ilog2());
        let address: IpAddr = match bits {
            32 => Ipv4Addr::from_bits(first.try_into().ok()?).into(),
            _ => Ipv6Addr::from_bits(first).into(),
        };
        all.push(format!("{address}/{}", bits - host_bits).parse().ok()?);
        match first.checked_add(1 << host_bits) {
            Some(next) if next <= last => first = next,
            _ => return Some(all),
        }
    }
}

#[cfg(test)]
mod tests;
