//! Evaluates firewall rules for a new connection, as the chains of
//! `node-agent/src/net/firewall/script.rs` do.

use std::fmt;
use std::net::IpAddr;

use drover_proto::v1::{
    FirewallAction, FirewallDirection, FirewallProtocol, FirewallRule, GetDiagnosisRequest,
    GuestSystem,
};
use drover_types::{IpProtocol, PortRange, Remote};

use crate::api::errors::invalid;
use crate::model::DomainRecord;
use crate::workflows::Refusal;

const SSH_PORT: u16 = 22;
const REMOTE_DESKTOP_PORT: u16 = 3389;

/// The connection that fails.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Probe {
    /// TCP, UDP or ICMP.
    pub(super) protocol: FirewallProtocol,
    /// 0 for ICMP.
    pub(super) port: u16,
    pub(super) source: Option<IpAddr>,
}

impl Probe {
    pub(super) fn new(
        request: &GetDiagnosisRequest,
        domain: &DomainRecord,
    ) -> Result<Self, Refusal> {
        let protocol = match FirewallProtocol::try_from(request.protocol) {
            Ok(FirewallProtocol::Unspecified) => FirewallProtocol::Tcp,
            Ok(FirewallProtocol::Other) | Err(_) => {
                return Err(invalid("protocol", &request.protocol.to_string(), "TCP, UDP or ICMP"));
            }
            Ok(protocol) => protocol,
        };
        let is_windows = domain.spec.iter().any(|spec| spec.guest_system() == GuestSystem::Windows);
        let wrong_port = |expected| invalid("port", &request.port.to_string(), expected);
        let port = match (protocol, request.port) {
            (FirewallProtocol::Icmp, 0) => 0,
            (FirewallProtocol::Icmp, _) => return Err(wrong_port("no port with ICMP")),
            (_, 0) if is_windows => REMOTE_DESKTOP_PORT,
            (_, 0) => SSH_PORT,
            (_, port) => port.try_into().map_err(|_| wrong_port("a port from 1 to 65535"))?,
        };
        let source = Some(request.source.trim()).filter(|text| !text.is_empty());
        let source = source.map(str::parse::<IpAddr>).transpose().map_err(|_| {
            invalid("source", &request.source, "an IP address, such as 203.0.113.7")
        })?;
        Ok(Self { protocol, port, source: source.map(|source| source.to_canonical()) })
    }

    /// Whether a rule applies to this protocol and port, from some source.
    fn is_subject_to(
        self,
        rule: &FirewallRule,
        direction: FirewallDirection,
        is_ipv4: bool,
    ) -> bool {
        // IANA's protocol numbers.
        let number = IpProtocol(match self.protocol {
            FirewallProtocol::Icmp if is_ipv4 => 1,
            FirewallProtocol::Icmp => 58,
            FirewallProtocol::Udp => 17,
            _ => 6,
        });
        let is_protocol = match rule.protocol() {
            FirewallProtocol::Unspecified => true,
            FirewallProtocol::Other => rule.ip_protocol.parse().ok() == Some(number),
            protocol => protocol == self.protocol,
        };
        let mut ports = rule.ports.iter().filter_map(|text| text.parse::<PortRange>().ok());
        let is_port = rule.ports.is_empty()
            || ports.any(|ports| (ports.first..=ports.last).contains(&self.port));
        rule.direction() == direction && is_protocol && is_port
    }
}

/// Such as "connections to TCP port 22 from 203.0.113.7".
impl fmt::Display for Probe {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.protocol {
            FirewallProtocol::Icmp => write!(f, "ping requests"),
            FirewallProtocol::Udp => write!(f, "packets to UDP port {}", self.port),
            _ => write!(f, "connections to TCP port {}", self.port),
        }?;
        self.source.map_or(Ok(()), |source| write!(f, " from {source}"))
    }
}

/// The effect of a list of rules. Rules are counted from 1, and 0 is the default action.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Effect {
    Accepted,
    /// This rule drops the connection from some sources, or on some interfaces.
    PartlyDropped(u32),
    /// This rule drops the connection, except from sources that earlier rules name.
    MostlyDropped(u32),
    Dropped(u32),
}

impl Effect {
    /// The effect on connections that take either of two paths, such as IPv4 and IPv6.
    pub(super) fn or(self, other: Self) -> Self {
        use Effect::{Accepted, Dropped, MostlyDropped, PartlyDropped};
        match (self, other) {
            (Accepted, Accepted) | (Dropped(_), Dropped(_)) => self,
            (MostlyDropped(rule) | Dropped(rule), MostlyDropped(_) | Dropped(_)) => {
                MostlyDropped(rule)
            }
            (PartlyDropped(rule) | MostlyDropped(rule) | Dropped(rule), _)
            | (Accepted, PartlyDropped(rule) | MostlyDropped(rule) | Dropped(rule)) => {
                PartlyDropped(rule)
            }
        }
    }
}

/// Applies the rules in order, for one IP version. The first match decides.
pub(super) fn evaluate(
    rules: &[FirewallRule],
    default: FirewallAction,
    probe: Probe,
    direction: FirewallDirection,
    is_ipv4: bool,
) -> Effect {
    // Without a source, rules for particular addresses are exceptions to the deciding rule.
    let (mut accepts_some, mut drops_some) = (false, None);
    let mut deciding = (0, default);
    for (number, rule) in
        (1..).zip(rules).filter(|(_, rule)| probe.is_subject_to(rule, direction, is_ipv4))
    {
        let remotes = rule.remotes.iter().filter_map(|text| text.parse::<Remote>().ok());
        let remotes: Vec<Remote> = remotes.filter(|remote| remote.is_ipv4() == is_ipv4).collect();
        let matches = |remote: &Remote| {
            probe.source.map_or_else(|| remote.is_everywhere(), |source| remote.contains(source))
        };
        if rule.remotes.is_empty() || remotes.iter().any(matches) {
            deciding = (number, rule.action());
            break;
        }
        if probe.source.is_none() && !remotes.is_empty() {
            match rule.action() {
                FirewallAction::Drop => drops_some = drops_some.or(Some(number)),
                FirewallAction::Accept | FirewallAction::Unspecified => accepts_some = true,
            }
        }
    }
    match deciding {
        (number, FirewallAction::Drop) if accepts_some => Effect::MostlyDropped(number),
        (number, FirewallAction::Drop) => Effect::Dropped(number),
        _ => drops_some.map_or(Effect::Accepted, Effect::PartlyDropped),
    }
}
