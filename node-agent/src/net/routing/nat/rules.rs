//! The table `bridge drover_nat`, which translates between a guest's firewall and the routed bridge.
//! Does no I/O.
//!
//! Rules have no variables. Every translated frame has the gateway's MAC address, so the rules borrow
//! those six bytes for three ports (the guest's, the remote one and the public one) and then restore
//! them. `read-*` stores the two that the packet has, the interface's maps supply the third, and
//! `write-*` or `error-*` puts it into the packet. A ping's identifier counts as a port.
//!
//! An outgoing connection is an element of `out-NAME`, which gives its public port, and one of
//! `in-NAME`, which gives the guest's. Only the guest's packets create them and keep them alive.
//!
//! `closing-NAME` remembers the guest's FIN, and `fin-NAME` the peer's. A connection with both, or with a
//! reset, is in `closed-NAME`, and gives up its port when no free one is found.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::net::Ipv4Addr;

use drover_proto::agent::v1::{NatConnection, NatForward};
use drover_types::ManagedBridge;

use super::mapping::Mapping;
use super::steering::number;
use super::{TABLE, fill};
use crate::net::routing::links::GATEWAY_MAC;

/// Longer than the two hours after which TCP sends a keep-alive.
pub(super) const ESTABLISHED_SECONDS: u32 = 3 * 3600;
/// For a TCP connection that opens or closes: as long as Linux's TIME-WAIT.
const TRANSITORY_SECONDS: u32 = 60;
/// After the guest's FIN, while the peer may still send (RFC 5382).
const HALF_CLOSED_SECONDS: u32 = 240;
/// As in the firewall.
const UDP_SECONDS: u32 = 180;
/// Each lookup takes another port towards the same server.
const DNS_SECONDS: u32 = 10;
/// RFC 5508.
const PING_SECONDS: u32 = 60;
/// A connection that is refused again within this time gets an ICMP error (RFC 6888). The first packet
/// is only dropped, because its retransmission may find a port.
const REFUSED_SECONDS: u32 = 3;
/// Marks a packet for which the routed bridge sends that error.
const REFUSED_MARK: &str = "0x04000000";
/// The IPv4 and TCP headers.
const HEADER_BYTES: u32 = 40;
/// The kernel ends a hold this long after the first dropped packet, in case the agent has died (I4).
pub(super) const HOLD_SECONDS: u64 = 20;
/// With three quarters of the ports taken, one search in a hundred fails.
const RANDOM_ATTEMPTS: usize = 15;
/// A range of up to this many ports is searched completely.
const SEARCHED_PORTS_MAX: usize = 32;
/// Only the first fragment has a port, so a flood of the others could not be traced to a guest. The one
/// that follows a first fragment is exempt, so that full-sized datagrams pass.
const FRAGMENT_RATE: &str = "limit rate over 2000/second burst 2000 packets";
/// Keeps one guest's share of the set `unfinished` at about a tenth.
const DATAGRAM_RATE: &str = "limit rate 100000/second burst 2000 packets";
/// The key of the set `unfinished`. It must differ between datagrams: a deleted element stays in its hash
/// chain until the next garbage collection, and the kernel fails to add to a chain of more than 16.
const DATAGRAM: &str = "iifname . ip id";

pub(super) const LATER_FRAGMENT: &str = "ip frag-off & 0x1fff != 0";
/// An ICMP error that quotes an IPv4 header without options, as the offsets below assume.
pub(super) const ERROR: &str =
    "icmp type { destination-unreachable, time-exceeded, parameter-problem } @th,64,8 0x45";
pub(super) const QUOTED_PROTOCOL: &str = "@th,136,8";
const QUOTED_CHECKSUM: &str = "@th,144,16";
pub(super) const QUOTED_SOURCE_PORT: &str = "@th,224,16";
const QUOTED_DESTINATION_PORT: &str = "@th,240,16";
pub(super) const QUOTED_ID: &str = "@th,256,16";
/// `nft` looks raw fields up only in maps of raw fields.
const PROTOCOL: &str = "@nh,72,8";
const SOURCE_PORT: (&str, &str) = ("sport", "@th,0,16");
const DESTINATION_PORT: (&str, &str) = ("dport", "@th,16,16");
const ICMP_KIND: &str = "@th,0,16";
const ICMP_CHECKSUM: &str = "@th,16,16";
const ICMP_ID: &str = "@th,32,16";

/// The fields of the packets in one direction. *Own* is the guest's end of the connection.
struct Direction {
    name: &'static str,
    /// The gateway's MAC address, and its parts while it is borrowed.
    gateway: &'static str,
    guest_port: &'static str,
    remote_port: &'static str,
    public_port: &'static str,
    /// The two parts that equal the start of a TCP or UDP header.
    header_ports: &'static str,
    remote_address: &'static str,
    quoted_remote_address: &'static str,
    /// The offset in the IP header, and that of the quoted address in an ICMP error.
    own_address_bits: (u32, u32),
    /// The field's name, and the raw field.
    own_port: (&'static str, &'static str),
    other_port: (&'static str, &'static str),
    /// The own and the remote port in an ICMP error.
    quoted_ports: (&'static str, &'static str),
    ping: &'static str,
}

const OUT: Direction = Direction {
    name: "out",
    gateway: "@ll,0,48",
    guest_port: "@ll,0,16",
    remote_port: "@ll,16,16",
    public_port: "@ll,32,16",
    header_ports: "@ll,0,32",
    remote_address: "@nh,128,32",
    quoted_remote_address: "@th,160,32",
    own_address_bits: (96, 192),
    own_port: SOURCE_PORT,
    other_port: DESTINATION_PORT,
    quoted_ports: (QUOTED_DESTINATION_PORT, QUOTED_SOURCE_PORT),
    ping: "echo-request",
};

const IN: Direction = Direction {
    name: "in",
    gateway: "@ll,48,48",
    guest_port: "@ll,48,16",
    remote_port: "@ll,64,16",
    public_port: "@ll,80,16",
    header_ports: "@ll,64,32",
    remote_address: "@nh,96,32",
    quoted_remote_address: "@th,192,32",
    own_address_bits: (128, 160),
    own_port: DESTINATION_PORT,
    other_port: SOURCE_PORT,
    quoted_ports: (QUOTED_SOURCE_PORT, QUOTED_DESTINATION_PORT),
    ping: "echo-reply",
};

/// Creates or updates the parts that all interfaces share, and keeps the others.
pub(super) fn table(tunnel_mtu: u32) -> String {
    let taps = "type ifname; size 65535; flags dynamic,timeout";
    // Prerouting is after the firewall and before the return paths; postrouting is the reverse.
    let mut text = format!(
        "table bridge {TABLE} {{
  map senders {{ type ifname . ipv4_addr : verdict; }}
  map receivers {{ type ifname . ipv4_addr : verdict; }}
  set limited {{ {taps}; timeout 5m; }}
  set held {{ {taps}; timeout 7d; }}
  set unseen {{ {taps}; timeout 7d; }}
  set fragmenting {{ {taps}; timeout 1m; }}
  set unfinished {{ typeof {DATAGRAM}; size 262144; flags dynamic,timeout; timeout 250ms; gc-interval 100ms; }}
  chain prerouting {{ type filter hook prerouting priority -295; policy accept; }}
  chain postrouting {{ type filter hook postrouting priority -10; policy accept; }}
}}
"
    );
    text += &chain("prerouting", "iifname . ip saddr vmap @senders");
    text += &chain("postrouting", "oifname . ip daddr vmap @receivers");
    text += &chain("unreachable", "");
    text += &chain("refuse", "update @limited { iifname }\ncounter drop");
    let hold = format!(
        "iifname != @held return
         iifname @unseen update @held {{ iifname timeout {HOLD_SECONDS}s }} delete @unseen {{ iifname }}
         counter drop"
    );
    text += &chain("hold", &hold);
    for direction in [OUT, IN] {
        text.extend([direction.read(), direction.write(tunnel_mtu), direction.write_error()]);
    }
    text
}

impl Direction {
    /// The own port before and after the translation.
    fn translation(&self) -> (&str, &str) {
        match self.name == OUT.name {
            true => (self.guest_port, self.public_port),
            false => (self.public_port, self.guest_port),
        }
    }

    fn key(&self, own_port: &str) -> String {
        format!("{PROTOCOL} . {} . {} . {own_port}", self.remote_address, self.remote_port)
    }

    fn accept(&self) -> String {
        format!("{} set {} accept", self.gateway, number(GATEWAY_MAC))
    }

    fn read(&self) -> String {
        let Self { name, remote_port, header_ports, ping, quoted_ports: (own, remote), .. } = self;
        let (old, _) = self.translation();
        let rules = format!(
            "{LATER_FRAGMENT} accept
             ip protocol tcp {header_ports} set @th,0,32 return
             ip protocol udp {header_ports} set @th,0,32 return
             icmp type {ping} {old} set {ICMP_ID} {remote_port} set 0 return
             {ERROR} {QUOTED_PROTOCOL} != 1 {old} set {own} {remote_port} set {remote} return
             {ERROR} {QUOTED_PROTOCOL} 1 {old} set {QUOTED_ID} {remote_port} set 0 return
             counter drop"
        );
        chain(&format!("read-{name}"), &rules)
    }

    /// Setting a named field updates the checksum, and setting a raw one does not. In UDP, 0 means none.
    /// A named port can be set only from another, so the new one passes through the remote port's field.
    ///
    /// Containers in a guest ignore its MTU, so the MSS is lowered to fit the tunnel. That also applies on
    /// the ingress, because the guest may migrate.
    fn write(&self, tunnel_mtu: u32) -> String {
        let mss = tunnel_mtu.saturating_sub(HEADER_BYTES).max(536);
        let Self { name, own_port: (port, raw_port), other_port: (other, raw_other), .. } = self;
        let ((_, new), accept) = (self.translation(), self.accept());
        let (stage, restore) = (copy(raw_other, new), copy(raw_other, self.remote_port));
        let set_raw = copy(raw_port, new);
        let rules = format!(
            "tcp flags & syn == syn tcp option maxseg size > {mss} tcp option maxseg size set {mss}
             ip protocol tcp {stage} tcp {port} set tcp {other} {restore} {accept}
             udp checksum 0 {set_raw} {accept}
             ip protocol udp {stage} udp {port} set udp {other} {restore} {accept}
             icmp id set {new} {accept}
             drop"
        );
        let first = match *name == OUT.name {
            true => format!(
                "ip frag-off & 0x2000 != 0 update @fragmenting {{ iifname {DATAGRAM_RATE} }} \
                   update @unfinished {{ {DATAGRAM} }}\n"
            ),
            false => String::new(),
        };
        chain(&format!("write-{name}"), &(first + &rules))
    }

    /// Translates the packet that an ICMP error quotes.
    ///
    /// No statement updates a checksum for a quoted field. The error therefore poses as an echo reply
    /// for a moment, and each change is repeated on its identifier. For the address, the quoted header's
    /// checksum takes the place of the error's, in which those two changes cancel out.
    fn write_error(&self) -> String {
        let Self { name, remote_port, own_address_bits: (outer, quoted), .. } = self;
        let (old, new) = self.translation();
        let change = |field: &str, value: &str| {
            format!("{ICMP_ID} set {field} icmp id set {value} {field} set {value}")
        };
        let [port, id] = [self.quoted_ports.0, QUOTED_ID].map(|field| change(field, new));
        let [high, low] = [0, 16].map(|half| {
            change(&format!("@th,{},16", quoted + half), &format!("@nh,{},16", outer + half))
        });
        let (save_kind, restore_kind) = (copy(old, ICMP_KIND), copy(ICMP_KIND, old));
        let swap = |to, from| format!("{} {}", copy(to, ICMP_CHECKSUM), copy(ICMP_CHECKSUM, from));
        let (swap_in, swap_out) = (swap(new, QUOTED_CHECKSUM), swap(QUOTED_CHECKSUM, new));
        let rules = format!(
            "{save_kind} {remote_port} set {ICMP_ID} {ICMP_KIND} set 0
             {QUOTED_PROTOCOL} != 1 {port}
             {QUOTED_PROTOCOL} 1 {id}
             {swap_in}
             {high}
             {low}
             {swap_out}
             {restore_kind} {ICMP_ID} set {remote_port} {}
             drop",
            self.accept()
        );
        chain(&format!("error-{name}"), &rules)
    }

    /// The statements that find the new port among an interface's connections, and among its forwards.
    fn lookups(&self, interface: &str, protocol: &str, address: &str) -> [String; 2] {
        let (Self { name, remote_port, .. }, (old, new)) = (self, self.translation());
        [
            format!(
                "{new} set {protocol} . {address} . {remote_port} . {old} map @{name}-{interface}"
            ),
            format!("{new} set {protocol} . {old} map @forwards-{name}-{interface}"),
        ]
    }

    /// The first rules of an interface's chain, which translate the address and handle ICMP errors.
    /// The address of a truncated packet cannot be set.
    fn prologue(&self, interface: &str, field: &str, address: Ipv4Addr) -> String {
        let (name, is_error) = (self.name, format!("meta l4proto icmp icmp type != {}", self.ping));
        let [connection, forward] =
            self.lookups(interface, QUOTED_PROTOCOL, self.quoted_remote_address);
        format!(
            "{field} set {address} jump read-{name}
             {field} != {address} drop
             {is_error} {connection} goto error-{name}
             {is_error} {forward} goto error-{name}
             {is_error} drop"
        )
    }

    /// Creates or renews a connection and passes the packet, unless the maps are full.
    fn keep(&self, interface: &str, seconds: u32) -> String {
        let Self { name, guest_port, public_port, .. } = self;
        let [by_guest, by_public] = [guest_port, public_port].map(|port| self.key(port));
        format!(
            "update @in-{interface} {{ {by_public} timeout {seconds}s : {guest_port} }} \
             update @out-{interface} {{ {by_guest} timeout {seconds}s : {public_port} }} goto write-{name}"
        )
    }
}

/// Creates an interface's maps, and ends the hold of an aborted migration.
pub(super) fn create(mapping: &Mapping) -> String {
    let (name, port, tap) = (mapping.name(), OUT.guest_port, &mapping.tap);
    let (key, size) = (OUT.key(port), mapping.max_connections);
    let bounded = format!("size {size}; flags dynamic,timeout; timeout {TRANSITORY_SECONDS}s");
    format!(
        "table bridge {TABLE} {{
  map out-{name} {{ typeof {key} : {port}; {bounded}; }}
  map in-{name} {{ typeof {key} : {port}; {bounded}; }}
  set closing-{name} {{ typeof {key}; {bounded}; }}
  map forwards-out-{name} {{ typeof {PROTOCOL} . {port} : {port}; }}
  map forwards-in-{name} {{ typeof {PROTOCOL} . {port} : {port}; }}
  map ports-{name} {{ typeof numgen random mod 2 : {port}; }}
}}
{}{}",
        element("add", "held", tap),
        release(tap)
    )
}

/// Replaces an interface's rules and forwards, and keeps its connections.
pub(super) fn update(mapping: &Mapping) -> String {
    let (name, ports) = (mapping.name(), mapping.outgoing_ports());
    let forwards = mapping.forwards.iter().map(|NatForward { udp, public_port, guest_port }| {
        let protocol = if *udp { libc::IPPROTO_UDP } else { libc::IPPROTO_TCP };
        let element = |from, to| format!("{protocol} . {from} : {to}");
        (element(guest_port, public_port), element(public_port, guest_port))
    });
    let (outgoing, incoming): (Vec<_>, Vec<_>) = forwards.unzip();
    let numbered = ports.iter().enumerate().map(|(index, port)| format!("{index} : {port}"));
    [
        auxiliary_sets(&name, mapping.max_connections),
        // A socket's port may have got a forward.
        fill("map bridge", &format!("sockets-{name}"), []),
        fill("map bridge", &format!("forwards-out-{name}"), outgoing),
        fill("map bridge", &format!("forwards-in-{name}"), incoming),
        fill("map bridge", &format!("ports-{name}"), numbered),
        timeout_chains(mapping, &name),
        from_guest(mapping, &name, &ports),
        to_guest(mapping, &name),
    ]
    .concat()
}

/// Creates the sets that an interface from 0.4.0 lacks. They are not migrated.
fn auxiliary_sets(name: &str, size: u32) -> String {
    let (port, key) = (OUT.guest_port, OUT.key(OUT.guest_port));
    let bounded = format!("size {size}; flags dynamic,timeout; timeout {TRANSITORY_SECONDS}s");
    format!(
        "table bridge {TABLE} {{
  set fin-{name} {{ typeof {key}; {bounded}; }}
  set closed-{name} {{ typeof {key}; {bounded}; }}
  map sockets-{name} {{ typeof {port} : {port}; {bounded}; }}
}}
"
    )
}

/// The rules for a packet that gets no connection. An ICMP error goes to the restored addresses.
fn refusal(mapping: &Mapping, name: &str) -> String {
    let (key, private, gateway) = (OUT.key(OUT.guest_port), mapping.private, OUT.gateway);
    format!(
        "{key} != @closing-{name} update @closing-{name} {{ {key} timeout {REFUSED_SECONDS}s }} goto refuse
         limit rate 100/second ip saddr set {private} {gateway} set {} update @limited {{ iifname }} jump unreachable
         goto refuse",
        number(GATEWAY_MAC)
    )
}

/// Alternative scripts that make the chain `unreachable` send an ICMP error. Some kernels can reject only in
/// the bridge family, and others only in the netdev family. Without either, the packet is dropped.
pub(super) fn icmp_errors() -> [String; 2] {
    const REJECT: &str = "reject with icmp type host-unreachable";
    let at_bridge = format!(
        "table netdev {TABLE} {{
  chain ingress {{
    type filter hook ingress device \"{}\" priority 0; policy accept;
    meta mark and {REFUSED_MARK} != 0 meta protocol ip {REJECT}
  }}
}}
",
        ManagedBridge::Routed
    );
    let pass_on = format!("meta mark set meta mark or {REFUSED_MARK} accept");
    [
        chain("unreachable", &format!("ether type ip {REJECT}")),
        at_bridge + &chain("unreachable", &pass_on),
    ]
}

/// `open-NAME` creates a connection, after removing a closed one from its port. `renew-NAME` follows an
/// existing one: the last packet of a TCP connection looks like any other.
fn timeout_chains(mapping: &Mapping, name: &str) -> String {
    let Direction { guest_port, public_port, header_ports, .. } = OUT;
    let [key, public] = [guest_port, public_port].map(|port| OUT.key(port));
    let [established, half_closed, transitory, udp, dns, ping] = [
        ESTABLISHED_SECONDS,
        HALF_CLOSED_SECONDS,
        TRANSITORY_SECONDS,
        UDP_SECONDS,
        DNS_SECONDS,
        PING_SECONDS,
    ]
    .map(|seconds| OUT.keep(name, seconds));
    // An earlier connection or refusal may have left the key in `closing-NAME`.
    let first = transitory.replace("goto", &format!("delete @closing-{name} {{ {key} }} goto"));
    let open = format!(
        "tcp flags & syn == syn {public} @closed-{name} {guest_port} set {public} map @in-{name} \
           delete @out-{name} {{ {key} : {public_port} }} delete @closing-{name} {{ {key} }} \
           delete @in-{name} {{ {public} : {guest_port} }}
         tcp flags & syn == syn {header_ports} set @th,0,32 \
           delete @fin-{name} {{ {public} }} delete @closed-{name} {{ {public} }}
         tcp flags & syn == syn {first}
         ip protocol tcp {transitory}
         udp dport != 53 update @sockets-{name} {{ {guest_port} timeout {UDP_SECONDS}s : {public_port} }}
         udp dport != 53 {udp}
         udp dport 53 {dns}
         ip protocol icmp {ping}
         {}",
        refusal(mapping, name)
    );
    let renew = format!(
        "tcp flags & (fin|syn|rst) == 0 {key} != @closing-{name} {established}
         tcp flags & (syn|rst) == 0 {public} != @fin-{name} {public} != @closed-{name} \
           update @closing-{name} {{ {key} timeout {HALF_CLOSED_SECONDS}s }} {half_closed}
         tcp flags & syn == 0 update @closing-{name} {{ {key} }} update @closed-{name} {{ {public} }}
         goto open-{name}"
    );
    chain(&format!("open-{name}"), &open) + &chain(&format!("renew-{name}"), &renew)
}

/// A UDP socket keeps its public port for all its peers if it can, as STUN needs. The next choice depends
/// only on the guest's port, so a connection normally gets its port again if the maps are lost.
fn from_guest(mapping: &Mapping, name: &str, ports: &[u32]) -> String {
    let Direction { gateway, guest_port, public_port, remote_address, .. } = OUT;
    let ([connection, forward], key) =
        (OUT.lookups(name, PROTOCOL, remote_address), OUT.key(public_port));
    // The kernel rejects a smaller modulus.
    let count = ports.len().max(2);
    let mut candidates = vec![format!("jhash {guest_port} mod {count} seed 1 map @ports-{name}")];
    match ports.len() <= SEARCHED_PORTS_MAX {
        true => candidates.extend(ports.iter().map(u32::to_string)),
        false => candidates
            .extend(vec![format!("numgen random mod {count} map @ports-{name}"); RANDOM_ATTEMPTS]),
    }
    let search = |condition: String| {
        let rule = |port| format!("{public_port} set {port} {key} {condition} goto open-{name}\n");
        candidates.iter().map(rule).collect::<String>()
    };
    let rules = format!(
        "{gateway} != {} drop
         {LATER_FRAGMENT} ip protocol != tcp ip protocol != udp ip protocol != icmp drop
         {LATER_FRAGMENT} {DATAGRAM} != @unfinished {FRAGMENT_RATE} drop
         {LATER_FRAGMENT} delete @unfinished {{ {DATAGRAM} }}
         {}
         {forward} goto write-out
         {connection} goto renew-{name}
         jump hold
         ip protocol udp {public_port} set {guest_port} map @sockets-{name} {key} != @in-{name} goto open-{name}
         {}{}{}",
        number(GATEWAY_MAC),
        OUT.prologue(name, "ip saddr", mapping.public),
        search(format!("!= @in-{name}")),
        search(format!("@closed-{name} tcp flags & syn == syn")),
        refusal(mapping, name),
    );
    chain(&format!("from-{name}"), &rules)
}

/// A guest does not answer a reset, so the reset itself closes the connection.
fn to_guest(mapping: &Mapping, name: &str) -> String {
    let [connection, forward] = IN.lookups(name, PROTOCOL, IN.remote_address);
    let public = IN.key(IN.public_port);
    let rules = format!(
        "{}
         tcp flags & rst == rst {connection} update @closed-{name} {{ {public} }}
         tcp flags & rst == rst {connection} {}
         tcp flags & fin == fin {connection} update @fin-{name} {{ {public} }}
         {connection} goto write-in
         {forward} goto write-in
         drop",
        IN.prologue(name, "ip daddr", mapping.private),
        IN.keep(name, TRANSITORY_SECONDS),
    );
    chain(&format!("to-{name}"), &rules)
}

/// Replaces the interfaces whose packets are translated.
pub(super) fn dispatch(local: &BTreeMap<String, &Mapping>) -> String {
    let elements = local.iter().map(|(name, Mapping { tap, private, public, .. })| {
        let element = |address, chain| format!("\"{tap}\" . {address} : goto {chain}-{name}");
        (element(private, "from"), element(public, "to"))
    });
    let (senders, receivers): (Vec<_>, Vec<_>) = elements.unzip();
    fill("map bridge", "senders", senders) + &fill("map bridge", "receivers", receivers)
}

/// Removes what [`create`] and [`update`] have added.
pub(super) fn remove(name: &str) -> String {
    let mut text = auxiliary_sets(name, 1);
    for (command, objects) in [
        ("flush chain", "from to renew open"),
        ("delete chain", "from to renew open"),
        ("delete map", "out in forwards-out forwards-in ports sockets"),
        ("delete set", "closing fin closed"),
    ] {
        for object in objects.split(' ') {
            let _ = writeln!(text, "{command} bridge {TABLE} {object}-{name}");
        }
    }
    text
}

/// Drops the packets that would open a connection.
pub(super) fn hold(tap: &str) -> String {
    element("add", "held", tap) + &element("add", "unseen", tap)
}

/// Ends a hold. The whole script fails if there is none.
pub(super) fn release(tap: &str) -> String {
    element("delete", "held", tap)
}

/// Replaces an interface's connections.
pub(super) fn set_connections(name: &str, connections: &[NatConnection]) -> String {
    let key = |connection: &NatConnection, port| {
        let NatConnection { protocol, remote_address, remote_port, expires_seconds, .. } =
            connection;
        format!("{protocol} . {remote_address} . {remote_port} . {port} timeout {expires_seconds}s")
    };
    let all = || connections.iter();
    let outgoing = all().map(|one| format!("{} : {}", key(one, one.guest_port), one.public_port));
    let incoming = all().map(|one| format!("{} : {}", key(one, one.public_port), one.guest_port));
    let closing = all().filter(|one| one.closing).map(|one| key(one, one.guest_port));
    fill("map bridge", &format!("out-{name}"), outgoing)
        + &fill("map bridge", &format!("in-{name}"), incoming)
        + &fill("set bridge", &format!("closing-{name}"), closing)
}

/// Copies a raw field of 16 bits byte by byte. `nft` gives the first two of a transport header the
/// type of a port, and version 1.1 does not mix that with other raw fields.
fn copy(to: &str, from: &str) -> String {
    let byte = |field: &str, bit: u32| {
        let (base, rest) = field.split_at("@th,".len());
        let offset = rest.split(',').next().and_then(|bits| bits.parse::<u32>().ok());
        format!("{base}{},8", offset.expect("a raw field has an offset") + bit)
    };
    [0, 8].map(|bit| format!("{} set {}", byte(to, bit), byte(from, bit))).join(" ")
}

fn element(verb: &str, set: &str, tap: &str) -> String {
    format!("{verb} element bridge {TABLE} {set} {{ \"{tap}\" }}\n")
}

/// Creates or replaces a chain. Each line is a rule.
fn chain(name: &str, rules: &str) -> String {
    let chain = format!("bridge {TABLE} {name}");
    let mut text = format!("add chain {chain}\nflush chain {chain}\n");
    rules.lines().for_each(|rule| _ = writeln!(text, "add rule {chain} {}", rule.trim_start()));
    text
}
