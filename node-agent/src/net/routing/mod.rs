//! Routed and private networks on this node.
//!
//! The taps of routed interfaces are isolated ports of one bridge without an uplink, on which the node
//! is the gateway. Each address has a route and a permanent neighbour there, also on the nodes that
//! only forward it: the bridge's entry for the guest's MAC address then points into a VXLAN tunnel
//! instead of at a tap. During a migration both nodes let the guest's announcement move that entry, so
//! traffic follows the guest without either agent.
//!
//! A private network is a bridge with a VXLAN device, which floods to the other members' nodes and
//! learns like a switch.
//!
//! All of this is kernel state, and outlives the agent (I4). [`Router`] compares it with the desired
//! state on every change and at each [`INTERVAL`].
//!
//! - `plan`: the wanted entries, without I/O
//! - `pass`: applies the difference
//! - `entries`, `links`, `filter`, `fragments`, `wireguard`: the kernel's objects
//! - `nat`: shared public addresses
//! - `checks`: findings for `vpsctl doctor`
//!
//! Because routed taps are bridge ports, one firewall serves all modes. A migrated guest's packets
//! return through its previous node until one arrives on the new node's uplink: hosting providers
//! check source addresses, and only the traffic shows when they switch.
//!
//! Private networks flood and learn so that a migration's announcement updates all members at once.
//! EVPN implementations report gaps of 20 to 30 s (FRR issues 2129 and 4904).

pub(crate) mod checks;
mod entries;
mod filter;
mod fragments;
pub(super) mod links;
mod nat;
mod pass;
mod plan;
mod wireguard;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use drover_atomic_file::AtomicFile;
use drover_identity::Dialer;
use drover_proto::agent::v1::nat_service_server::NatServiceServer;
use drover_proto::agent::v1::{Assignment, Overlays, Peers, Route, RoutePlace};
use drover_proto::v1::Upstream;
use drover_types::{MacAddress, ManagedBridge};
use drover_vmm_api::announce::address_frame;
use ipnet::IpNet;
use prost::Message;
use tokio::sync::watch;

pub(crate) use self::nat::BootCounter;
use self::nat::Nat;
pub use self::nat::NatExports;
use self::pass::Pass;
use self::plan::DesiredRouting;
pub use self::wireguard::WireGuardKey;
use super::tools::nft;
use super::{addresses, packet, read_attribute};

/// The time between two comparisons with the kernel.
pub const INTERVAL: Duration = Duration::from_secs(2);
/// The time between two checks that the nftables tables exist, each of which starts a process.
const FILTER_INTERVAL: Duration = Duration::from_secs(5);
/// Not VXLAN's usual port, which a node in an EVPN fabric uses itself.
const VXLAN_PORT: u16 = 7410;
/// Open only inside the WireGuard mesh.
const ENCRYPTED_VXLAN_PORT: u16 = 7411;
const WIREGUARD_PORT: u16 = 7412;
/// UDP, VXLAN and the inner Ethernet header.
const VXLAN_BYTES: u32 = 30;
/// UDP and WireGuard's header and tag.
const WIREGUARD_BYTES: u32 = 40;
const IPV6_BYTES: u32 = 40;
/// How often a new proxy entry is announced, an [`INTERVAL`] apart.
const ANNOUNCEMENTS: u32 = 3;

/// The node's own routing settings.
#[derive(Clone, Debug)]
pub struct RoutingConfig {
    /// The interfaces through which guests' traffic is routed. Empty if the node does not route.
    pub uplinks: Vec<String>,
    /// The destinations that routed guests cannot reach.
    pub management_networks: Vec<IpNet>,
    /// The node's end of all tunnels.
    pub tunnel_address: IpAddr,
    /// `None` if `wg` is not installed.
    pub wireguard_key: Option<WireGuardKey>,
    /// Keeps the desired state across restarts of the agent. A reboot must remove it, or the node would
    /// announce addresses that have moved since.
    pub state_file: PathBuf,
}

/// The state of routing, for reports, metrics and checks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RoutingStatus {
    /// Why the desired state is not in force; empty if it is.
    pub error: String,
    /// The uids of the domains whose forwarding has been idle for their `quiet_seconds`.
    pub quiet_domains: Vec<String>,
    /// The uids of the domains for which NAT has recently dropped a new connection.
    pub nat_limited_domains: Vec<String>,
    pub(crate) uplinks: Vec<String>,
    announces_by_bgp: bool,
    underlay_mtu: u32,
    /// The underlay MTU for the largest frame of a private network; 0 without any.
    needed_mtu: u32,
    /// The ids of the nodes with which WireGuard has no recent handshake.
    silent_peers: Vec<String>,
}

/// Reconciles the node's routed and private networks.
#[derive(Debug)]
pub struct Router {
    config: Arc<RoutingConfig>,
    desired: Arc<DesiredRouting>,
    /// The kernel has none of the agent's objects, and needs none.
    is_idle: bool,
    /// The routes that wait for a quiet period, by domain, and since when they have been unchanged.
    waiting: BTreeMap<String, (Vec<Route>, Instant)>,
    /// The script that is in force; `None` if that is unknown.
    filter: Option<String>,
    /// When to check next that the tables exist.
    filter_check: Instant,
    wireguard: String,
    nat: Nat,
    /// The remaining announcements of each new proxy entry.
    announcements: BTreeMap<(String, IpAddr), u32>,
    status: watch::Sender<RoutingStatus>,
}

impl Router {
    /// Continues with the desired state of the previous agent process.
    #[must_use]
    pub fn new(config: RoutingConfig) -> Self {
        let stored = std::fs::read(&config.state_file).ok();
        let stored = stored.and_then(|bytes| DesiredRouting::decode(&bytes[..]).ok());
        let status = RoutingStatus { uplinks: config.uplinks.clone(), ..RoutingStatus::default() };
        let is_idle = stored.is_none() && config.uplinks.is_empty();
        let mut desired = stored.unwrap_or_default();
        desired.forwarding_interfaces.retain(|name| !config.uplinks.contains(name));
        desired.forwarding_interfaces.extend_from_slice(&config.uplinks);
        let mut router = Self {
            config: Arc::new(config),
            is_idle,
            desired: Arc::new(desired),
            waiting: BTreeMap::new(),
            filter: None,
            filter_check: Instant::now(),
            wireguard: String::new(),
            nat: Nat::new(),
            announcements: BTreeMap::new(),
            status: watch::Sender::new(status),
        };
        if !is_idle {
            router.store();
        }
        router.note_waiting_routes();
        router
    }

    /// The current state, and its changes.
    #[must_use]
    pub fn status(&self) -> watch::Receiver<RoutingStatus> {
        self.status.subscribe()
    }

    /// Lets NAT connections migrate: other agents call the returned service, and `dialer` calls theirs.
    pub fn serve_nat(&mut self, dialer: Dialer) -> NatServiceServer<NatExports> {
        self.nat.dialer = dialer;
        NatServiceServer::new(self.nat.exports.clone())
    }

    pub(crate) async fn set_peers(&mut self, peers: Peers) {
        self.desire(DesiredRouting { peers, ..(*self.desired).clone() }).await;
    }

    /// An omitted network stays for as long as it has taps: a restored controller may not know it (I4).
    pub(crate) async fn set_overlays(&mut self, mut overlays: Overlays) {
        let is_omitted = |vni| overlays.overlays.iter().all(|listed| listed.vni != vni);
        let kept = self.desired.overlays.overlays.iter();
        let kept: Vec<_> =
            kept.filter(|kept| is_omitted(kept.vni) && has_taps(kept.vni)).cloned().collect();
        let unlisted = kept.iter().map(|kept| kept.vni).collect();
        overlays.overlays.extend(kept);
        self.desire(DesiredRouting { overlays, unlisted, ..(*self.desired).clone() }).await;
    }

    /// Replaces the routes, except those of `unassigned` domains, which are left untouched (I4).
    pub async fn set_routes(&mut self, mut routes: Vec<Route>, unassigned: &BTreeSet<String>) {
        let is_kept = |current: &&Route| {
            unassigned.contains(&current.domain_uid)
                && routes.iter().all(|new| new.domain_uid != current.domain_uid)
        };
        let kept: Vec<_> = self.desired.routes.iter().filter(is_kept).cloned().collect();
        routes.extend(kept);
        if routes != self.desired.routes {
            self.desire(DesiredRouting { routes, ..(*self.desired).clone() }).await;
        }
    }

    /// Removes the NAT connections of the domains whose counter has risen. The keys are uids.
    pub(crate) async fn note_boots(&mut self, counter: BootCounter, counts: BTreeMap<String, u64>) {
        self.nat.note_boots(counter, counts).await;
    }

    /// Notes the MTUs of these domains in private networks. That of a network stays for as long as it has
    /// taps, which may belong to a domain that the controller no longer lists (I4).
    pub(crate) async fn set_interfaces(&mut self, domains: &[Assignment]) {
        let mut guest_mtus = BTreeMap::new();
        let nics = domains.iter().flat_map(|domain| &domain.spec).flat_map(|spec| &spec.interfaces);
        for nic in nics {
            if let Some(ManagedBridge::Private(vni)) = ManagedBridge::from_name(&nic.bridge) {
                let largest: &mut u32 = guest_mtus.entry(vni).or_default();
                *largest = nic.mtu.max(*largest);
            }
        }
        for (vni, mtu) in &self.desired.guest_mtus {
            if !guest_mtus.contains_key(vni) && has_taps(*vni) {
                guest_mtus.insert(*vni, *mtu);
            }
        }
        if guest_mtus != self.desired.guest_mtus {
            self.desire(DesiredRouting { guest_mtus, ..(*self.desired).clone() }).await;
        }
    }

    async fn desire(&mut self, desired: DesiredRouting) {
        if desired == *self.desired {
            return;
        }
        let additions = desired
            .additions_to(&self.desired)
            .filter(|_| !self.config.uplinks.is_empty() && self.filter.is_some());
        (self.desired, self.is_idle) = (Arc::new(desired), false);
        self.store();
        self.note_waiting_routes();
        // A new domain does not wait for a comparison of all entries.
        let config = self.config.clone();
        let add = |additions| tokio::task::spawn_blocking(move || Pass::add(&config, &additions));
        let is_added = match additions {
            Some(additions) => add(additions).await.is_ok_and(|added| added.is_ok()),
            None => false,
        };
        if !is_added {
            self.reconcile().await;
        }
    }

    fn store(&self) {
        let file = &self.config.state_file;
        let created = file.parent().map_or(Ok(()), drover_atomic_file::private::create_dir);
        let write = |()| AtomicFile::new(file).volatile().write(self.desired.encode_to_vec());
        if let Err(error) = created.and_then(write) {
            tracing::warn!(%error, file = %file.display(), "cannot store the routes");
        }
    }

    fn note_waiting_routes(&mut self) {
        let mut waiting: BTreeMap<String, Vec<Route>> = BTreeMap::new();
        let is_waiting =
            |route: &&Route| route.place() == RoutePlace::Remote && route.quiet_seconds > 0;
        for route in self.desired.routes.iter().filter(is_waiting) {
            waiting.entry(route.domain_uid.clone()).or_default().push(route.clone());
        }
        self.waiting.retain(|uid, (routes, _)| waiting.get(uid) == Some(routes));
        self.status.send_modify(|status| {
            status.quiet_domains.retain(|uid| self.waiting.contains_key(uid))
        });
        for (uid, routes) in waiting {
            self.waiting.entry(uid).or_insert_with(|| (routes, Instant::now()));
        }
    }

    /// The nftables tables that the node needs, once they are in force.
    pub(super) fn installed_tables(&self) -> Option<&'static [&'static str]> {
        if !self.needs_filter() {
            return Some(&[]);
        }
        self.filter.is_some().then_some(&["bridge drover_routing", "inet drover_routing"])
    }

    /// The interfaces on which the agent has enabled forwarding.
    pub(super) fn forwarding_interfaces(&self) -> &[String] {
        &self.desired.forwarding_interfaces
    }

    fn needs_filter(&self) -> bool {
        !self.forwarding_interfaces().is_empty() || !self.desired.overlays.overlays.is_empty()
    }

    /// Makes the next [`tick`](Self::tick) check that the tables exist.
    pub(crate) fn doubt_tables(&mut self) {
        self.filter_check = Instant::now();
    }

    /// Repairs what was changed from outside, and finds the quiet domains. Returns whether there is
    /// something new to report.
    pub async fn tick(&mut self) -> bool {
        if self.is_idle {
            return false;
        }
        let before = self.status.borrow().clone();
        if !self.desired.unlisted.iter().all(|vni| has_taps(*vni)) {
            let mut listed = self.desired.overlays.clone();
            listed.overlays.retain(|overlay| !self.desired.unlisted.contains(&overlay.vni));
            self.set_overlays(listed).await;
        }
        if !self.waiting.is_empty() || self.filter_check <= Instant::now() {
            self.filter_check = Instant::now() + FILTER_INTERVAL;
            let limited = self.nat.check().await;
            let silent = wireguard::silent_peers(&self.desired).await;
            self.status.send_modify(|status| {
                (status.nat_limited_domains, status.silent_peers) = (limited, silent);
            });
            match filter::idle_times().await {
                Ok(idle) => self.note_quiet_domains(&idle),
                Err(_) => {
                    self.filter = None;
                    // The record of forwarded packets is lost.
                    self.waiting.values_mut().for_each(|(_, since)| *since = Instant::now());
                }
            }
        }
        self.reconcile().await;
        for ((uplink, address), left) in &mut self.announcements {
            announce(uplink, *address);
            *left -= 1;
        }
        self.announcements.retain(|_, left| *left > 0);
        *self.status.borrow() != before
    }

    fn note_quiet_domains(&self, idle: &BTreeMap<String, Duration>) {
        let quiet = self.waiting.iter().filter(|(_, (routes, since))| {
            routes.iter().all(|route| {
                let period = Duration::from_secs(route.quiet_seconds.into());
                since.elapsed() >= period && idle.get(&route.mac).is_none_or(|idle| *idle >= period)
            })
        });
        let quiet = quiet.map(|(uid, _)| uid.clone()).collect();
        self.status.send_modify(|status| status.quiet_domains = quiet);
    }

    async fn reconcile(&mut self) {
        let error = self.apply().await.err().unwrap_or_default();
        let mut prefixes = self.desired.routes.iter().flat_map(|route| &route.prefixes);
        let announces_by_bgp = prefixes.any(|prefix| prefix.announce() == Upstream::Bgp);
        let needed_mtu = self.config.needed_mtu(&self.desired);
        self.status.send_modify(|status| {
            status.needed_mtu = needed_mtu;
            if !error.is_empty() && status.error != error {
                tracing::error!(error, "routed or private networks are not fully configured");
            }
            (status.error, status.announces_by_bgp) = (error, announces_by_bgp);
        });
    }

    /// The filter comes first: without it, neither forwarding nor a tunnel is safe.
    async fn apply(&mut self) -> Result<(), String> {
        let (config, desired) = (self.config.clone(), self.desired.clone());
        let is_needed = self.needs_filter();
        if is_needed {
            let script = filter::script(&config, &desired, &addresses(|_| true));
            if self.filter.as_ref() != Some(&script) {
                nft(&script).await?;
                self.filter = Some(script);
            }
        }
        let pass = tokio::task::spawn_blocking(move || Pass::run(&config, &desired)).await;
        let pass = pass.map_err(|error| error.to_string())?;
        self.status.send_modify(|status| status.underlay_mtu = pass.underlay_mtu);
        // NAT needs the routed bridge. No packet of a shared address passes without it.
        let translated = self.nat.apply(&self.desired, self.config.tunnel_mtu()).await;
        self.announcements.retain(|entry, _| !pass.removed_proxies.contains(entry));
        for (uplink, address) in pass.added_proxies {
            announce(&uplink, address);
            self.announcements.insert((uplink, address), ANNOUNCEMENTS - 1);
        }
        if let (Some(is_new), Some(key)) = (pass.wireguard_is_new, &self.config.wireguard_key) {
            let configuration = key.configuration(&self.desired);
            if is_new || configuration != self.wireguard {
                self.wireguard.clear();
                wireguard::configure(&configuration).await?;
                self.wireguard = configuration;
            }
        }
        pass.error.map_or(translated, Err)?;
        // A private bridge that still has taps is removed in a later pass.
        if !is_needed && !pass.has_bridges {
            if self.filter.take().is_some() {
                nft(filter::REMOVAL).await?;
            }
            self.is_idle = true;
        }
        Ok(())
    }
}

impl RoutingConfig {
    fn ip_header_bytes(&self) -> u32 {
        if self.tunnel_address.is_ipv4() { 20 } else { IPV6_BYTES }
    }

    /// The underlay MTU with which no frame of a private network is fragmented; 0 without any.
    fn needed_mtu(&self, desired: &DesiredRouting) -> u32 {
        let overheads = [(false, 0), (true, IPV6_BYTES + WIREGUARD_BYTES)];
        let needed = overheads.into_iter().filter_map(|(is_encrypted, encryption)| {
            Some(
                desired.guest_mtu(is_encrypted)?
                    + VXLAN_BYTES
                    + encryption
                    + self.ip_header_bytes(),
            )
        });
        needed.max().unwrap_or_default()
    }

    /// The MTU of the WireGuard device, which takes every frame of the guests.
    ///
    /// The guests of a network that was encrypted later have an MTU that leaves no room for WireGuard.
    /// VXLAN over IPv6 drops what exceeds the device's MTU, whereas WireGuard fragments its packets. The
    /// MTU is no larger than necessary, because WireGuard pads packets up to it.
    fn wireguard_mtu(&self, underlay_mtu: u32, desired: &DesiredRouting) -> u32 {
        let unfragmented = underlay_mtu.saturating_sub(WIREGUARD_BYTES + self.ip_header_bytes());
        let largest = desired.guest_mtu(true).map_or(0, |mtu| mtu + VXLAN_BYTES + IPV6_BYTES);
        // The kernel turns IPv6 off below an MTU of 1280.
        unfragmented.max(largest).max(1280)
    }

    /// The largest IP packet that passes between nodes without fragments.
    fn tunnel_mtu(&self) -> u32 {
        self.underlay_mtu().saturating_sub(VXLAN_BYTES + self.ip_header_bytes())
    }

    /// The MTU of the interface with the tunnel address, or of the uplinks if that is a loopback.
    fn underlay_mtu(&self) -> u32 {
        let mut names = super::interfaces_with(self.tunnel_address).unwrap_or_default();
        names.retain(|name| name != "lo");
        links::smallest_mtu(&names).or_else(|| links::smallest_mtu(&self.uplinks)).unwrap_or(1500)
    }
}

fn has_taps(vni: u32) -> bool {
    links::has_taps(&ManagedBridge::Private(vni).to_string())
}

/// Makes the upstream router send an address's packets to this node.
fn announce(uplink: &str, address: IpAddr) {
    let Ok(mac) = read_attribute(uplink, "address").parse::<MacAddress>() else { return };
    if let Err(error) = packet::send(uplink, &address_frame(mac, address)) {
        tracing::warn!(uplink, %address, %error, "cannot announce an address");
    }
}

#[cfg(test)]
mod tests;
