//! NAT for interfaces that share a public IPv4 address, each with a fixed range of its ports.
//!
//! Packets are translated at the guest's tap, so its private address is routed nowhere. The public
//! address is routed like any other, except that the destination port chooses the guest's MAC address.
//! Tunnels, return paths and a migration's announcement therefore work unchanged.
//!
//! Forwarded ports have no state. Outgoing connections are in nftables maps that belong to the
//! interface and have a fixed size (I6). Conntrack has one table for all guests and the host, and
//! could not translate the ICMP errors of stateless forwards.
//!
//! - `mapping`: an interface's validated settings
//! - `steering`: the table that chooses the guest
//! - `rules`: the table that translates
//! - `transfer`: moves the connections with a live migration

mod mapping;
mod rules;
mod steering;
mod transfer;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use drover_identity::Dialer;
use drover_proto::agent::v1::RoutePlace;
use drover_types::ManagedBridge;
use serde_json::Value;

use self::mapping::Mapping;
pub(super) use self::steering::UNSTEERED_MAC;
pub use self::transfer::NatExports;
use self::transfer::{Export, Transfer};
use super::plan::DesiredRouting;
use crate::net::tools::{NFT, nft, run, set_elements};
use crate::net::{index_of, read_attribute};

/// The name of both tables.
const TABLE: &str = "drover_nat";
/// How long the connections of an interface that has migrated away stay available to its new node.
const RETENTION: Duration = Duration::from_secs(60);
/// More than one, because a tap may be closed for a moment while its VMM is replaced.
const STOPPED_CHECKS: u32 = 3;

/// A count that rises when a guest boots.
#[derive(Clone, Copy, Debug)]
pub(crate) enum BootCounter {
    /// The controller's start generation.
    Starts,
    /// The guest's reboots in its VMM.
    Reboots,
}

/// Reconciles the node's NAT tables, which exist only while a route needs them.
#[derive(Debug)]
pub(super) struct Nat {
    /// `None` if the kernel's state is unknown.
    installed: Option<Installed>,
    /// The interfaces that have connections here, by [`Mapping::name`].
    interfaces: BTreeMap<String, Interface>,
    /// The desired state is still that of the previous agent process.
    is_resuming: bool,
    /// The last value of each [`BootCounter`], by domain uid.
    boots: [BTreeMap<String, u64>; 2],
    pub(super) exports: NatExports,
    pub(super) dialer: Dialer,
}

/// The contents of the kernel's tables.
#[derive(Debug, Default)]
struct Installed {
    /// The index of the routed bridge, to which the steering chain is bound.
    bridge: u32,
    tunnel_mtu: u32,
    /// The script that has filled the maps that all interfaces share.
    elements: String,
    /// The interfaces that have chains and maps, with their settings if those are known.
    interfaces: BTreeMap<String, Option<Mapping>>,
}

#[derive(Debug, Default)]
struct Interface {
    /// The number of checks in a row at which no VMM had the tap open.
    stopped_checks: u32,
    transfer: Option<Transfer>,
    /// Set by an outgoing migration, with the last time that it was in the desired state.
    export: Option<(Export, Instant)>,
}

impl Nat {
    pub(super) fn new() -> Self {
        Self {
            installed: None,
            interfaces: BTreeMap::new(),
            is_resuming: true,
            boots: Default::default(),
            exports: NatExports::default(),
            dialer: Dialer::plain(),
        }
    }

    /// Starts no process if nothing has changed. An invalid mapping does not hold up the others.
    pub(super) async fn apply(
        &mut self,
        desired: &DesiredRouting,
        tunnel_mtu: u32,
    ) -> Result<(), String> {
        let (mappings, error) = Mapping::all(desired);
        let local = mappings.iter().filter(|mapping| mapping.is_local());
        let local: BTreeMap<_, _> = local.map(|mapping| (mapping.name(), mapping)).collect();
        self.note_interfaces(&local);
        if !mappings.is_empty() || !self.interfaces.is_empty() {
            let installed = self.install(&mappings, &local, tunnel_mtu).await;
            installed.map_err(|why| format!("cannot set up NAT: {why}"))?;
        } else if self.installed.is_some() {
            nft(&["bridge", "netdev", "ip"].map(removal).concat()).await?;
            self.installed = None;
        }
        self.is_resuming = false;
        error.map_or(Ok(()), Err)
    }

    fn note_interfaces(&mut self, local: &BTreeMap<String, &Mapping>) {
        for (name, mapping) in local {
            self.interfaces.entry(name.clone()).or_default().export =
                Export::of(mapping).map(|export| (export, Instant::now()));
        }
        self.interfaces.retain(|name, interface| {
            local.contains_key(name)
                || interface.export.as_ref().is_some_and(|(_, time)| time.elapsed() < RETENTION)
        });
        let exports = self.interfaces.values().flat_map(|interface| &interface.export);
        self.exports.set(exports.map(|(export, _)| export.clone()).collect());
    }

    async fn install(
        &mut self,
        mappings: &[Mapping],
        local: &BTreeMap<String, &Mapping>,
        tunnel_mtu: u32,
    ) -> Result<(), String> {
        let bridge = index_of(&ManagedBridge::Routed.to_string()).map_err(|why| why.to_string())?;
        let (before, mut script) = match self.installed.take() {
            Some(installed) if (installed.bridge, installed.tunnel_mtu) == (bridge, tunnel_mtu) => {
                (installed, String::new())
            }
            _ => (Installed::read().await?, rules::table(tunnel_mtu) + &steering::table()),
        };
        let has_new_tables = !script.is_empty();
        for (name, mapping) in local {
            script += &self.changes(name, mapping, &before);
        }
        let elements = steering::elements(mappings) + &rules::dispatch(local);
        if elements != before.elements {
            script += &elements;
        }
        let mut interfaces = BTreeMap::new();
        for name in before.interfaces.into_keys() {
            match self.interfaces.contains_key(&name) {
                true => drop(interfaces.insert(name, None)),
                false => script += &rules::remove(&name),
            }
        }
        if !script.is_empty() {
            nft(&script).await?;
        }
        for (name, &mapping) in local {
            interfaces.insert(name.clone(), Some(mapping.clone()));
            self.interfaces.entry(name.clone()).or_default().follow(mapping, &self.dialer);
        }
        let [in_bridge, in_netdev] = rules::icmp_errors();
        if has_new_tables
            && nft(&in_bridge).await.is_err()
            && let Err(why) = nft(&in_netdev).await
        {
            tracing::warn!(why, "NAT cannot send ICMP errors when a guest has no free port");
        }
        self.installed = Some(Installed { bridge, tunnel_mtu, elements, interfaces });
        Ok(())
    }

    /// The commands that bring one interface up to date.
    fn changes(&mut self, name: &str, mapping: &Mapping, before: &Installed) -> String {
        let interface = self.interfaces.entry(name.to_owned()).or_default();
        let (known, mut script) = (before.interfaces.get(name), String::new());
        if known.is_none() {
            interface.transfer = None;
            script += &rules::create(mapping);
        }
        if !known.and_then(Option::as_ref).is_some_and(|known| known.has_rules_of(mapping)) {
            script += &rules::update(mapping);
        }
        // The previous process may have finished the transfer.
        if interface.needs_transfer(mapping) && !(self.is_resuming && known.is_some()) {
            interface.transfer = None;
            script += &rules::hold(&mapping.tap);
        }
        script
    }

    /// Returns the uids of the domains that have recently reached a limit. If a table is missing, the
    /// next [`apply`](Self::apply) restores it.
    pub(super) async fn check(&mut self) -> Vec<String> {
        self.forget_stopped().await;
        let Some(installed) = &self.installed else { return Vec::new() };
        let steering = run(NFT, &["list", "map", "netdev", TABLE, "ingresses"], "").await;
        let Ok(limited) = steering.and(set_elements(TABLE, "limited").await) else {
            self.installed = None;
            return Vec::new();
        };
        let taps: BTreeSet<_> = limited.iter().filter_map(|tap| tap["val"].as_str()).collect();
        let mappings = installed.interfaces.values().flatten();
        let mappings = mappings.filter(|mapping| taps.contains(mapping.tap.as_str()));
        mappings.map(|mapping| mapping.domain_uid.clone()).collect()
    }

    /// A guest that has stopped leaves connections that would count against it for hours.
    async fn forget_stopped(&mut self) {
        let mut script = String::new();
        for (name, mapping) in self.installed.iter().flat_map(|installed| &installed.interfaces) {
            let Some(interface) = self.interfaces.get_mut(name) else { continue };
            let is_stopped = mapping.as_ref().is_some_and(|mapping| {
                mapping.place == RoutePlace::Local && read_attribute(&mapping.tap, "carrier") == "0"
            });
            interface.stopped_checks = if is_stopped { interface.stopped_checks + 1 } else { 0 };
            if interface.stopped_checks == STOPPED_CHECKS {
                script += &rules::set_connections(name, &[]);
            }
        }
        forget_connections(&script).await;
    }

    /// A guest that boots has no connections, even if its tap never lost its carrier.
    pub(super) async fn note_boots(&mut self, counter: BootCounter, counts: BTreeMap<String, u64>) {
        let before = std::mem::replace(&mut self.boots[counter as usize], counts);
        let now = &self.boots[counter as usize];
        let has_booted =
            |uid: &String| before.get(uid).zip(now.get(uid)).is_some_and(|(old, new)| new > old);
        let interfaces = self.installed.iter().flat_map(|installed| &installed.interfaces);
        let booted = interfaces
            .filter(|(_, mapping)| mapping.as_ref().is_some_and(|it| has_booted(&it.domain_uid)));
        let script: String = booted.map(|(name, _)| rules::set_connections(name, &[])).collect();
        forget_connections(&script).await;
    }
}

async fn forget_connections(script: &str) {
    if !script.is_empty()
        && let Err(why) = nft(script).await
    {
        tracing::warn!(why, "cannot remove the NAT connections of a guest that has stopped");
    }
}

impl Installed {
    /// Finds the interfaces whose connections the kernel already has.
    async fn read() -> Result<Self, String> {
        let text = run(NFT, &["--json", "list", "chains", "bridge"], "").await?;
        let answer: Value = serde_json::from_slice(&text).map_err(|error| error.to_string())?;
        let chains = answer["nftables"].as_array().into_iter().flatten().map(|item| &item["chain"]);
        let chains = chains.filter(|chain| chain["table"] == TABLE);
        let names = chains.filter_map(|chain| chain["name"].as_str()?.strip_prefix("from-"));
        let interfaces = names.map(|name| (name.to_owned(), None)).collect();
        Ok(Self { interfaces, ..Self::default() })
    }
}

impl Interface {
    fn needs_transfer(&self, mapping: &Mapping) -> bool {
        mapping.place == RoutePlace::Arriving
            && self.transfer.as_ref().is_none_or(|transfer| !transfer.is_for(mapping))
    }

    /// Starts or completes the transfer, as the interface's place requires.
    fn follow(&mut self, mapping: &Mapping, dialer: &Dialer) {
        if self.needs_transfer(mapping) {
            self.transfer = Some(Transfer::start(mapping.clone(), dialer.clone()));
        } else if mapping.place != RoutePlace::Arriving {
            self.transfer.iter().for_each(Transfer::complete);
        }
    }
}

/// Removes a table, whether or not it exists.
fn removal(family: &str) -> String {
    format!("add table {family} {TABLE}\ndelete table {family} {TABLE}\n")
}

/// Replaces the contents of a set or map. `kind` is `set` or `map`, and the family.
fn fill(kind: &str, name: &str, elements: impl IntoIterator<Item = String>) -> String {
    let (family, elements) = (&kind[4..], Vec::from_iter(elements).join(", "));
    let flush = format!("flush {kind} {TABLE} {name}\n");
    match elements.is_empty() {
        true => flush,
        false => format!("{flush}add element {family} {TABLE} {name} {{ {elements} }}\n"),
    }
}
