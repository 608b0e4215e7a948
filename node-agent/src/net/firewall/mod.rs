//! The nftables firewall. It filters the traffic of domain interfaces, and blocks guest access to
//! the cluster's machines except on the configured ports.
//!
//! - `script`: the tables, and each interface's own rules
//! - `shared`: anti-spoofing, rate limits and counters
//! - `boundaries`: the addresses of machines and segments
//! - `destinations`: the rules for machines and private address ranges
//! - `kernel_shares`: each interface's share of neighbour tables and reassembly memory
//!
//! A domain's rules are installed before its interfaces are created and removed after them. If the
//! ruleset is flushed, as a restart of the host firewall does, [`Firewalls::refresh`] reinstalls
//! it, and the [guard](super::flush_guard) stops traffic until then.
//!
//! Domain firewalls track connections themselves instead of using conntrack: the kernel's table
//! does not migrate, and one guest could fill it for all.

mod boundaries;
mod destinations;
mod kernel_shares;
mod script;
mod shared;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use drover_proto::agent::v1::Hosts;
use drover_types::ManagedBridge;
use serde_json::Value;

use self::boundaries::Boundaries;
use super::tools::{NFT, nft, run, set_elements};
use super::{kernel_tables, tap_name};
pub use script::{AllowedPort, DomainFirewall, parse_allowed_port};
pub(super) use shared::{BROADCAST_RATE, MARK};

/// Frames that a domain's firewall has dropped.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DropCounters {
    /// Dropped for a spoofed source address.
    pub foreign: u64,
    /// Dropped by a rule.
    pub denied: u64,
    /// Dropped by a rate limit.
    pub over: u64,
}

/// The rules of this host and its domains.
#[derive(Debug, Default)]
pub struct Firewalls {
    bridges: BTreeSet<String>,
    ports: BTreeSet<AllowedPort>,
    /// Traffic from a guest network may reach only the node's addresses on that network.
    strict: bool,
    /// The interfaces through which the node routes its guests' traffic.
    uplinks: Vec<String>,
    boundaries: Boundaries,
    /// The script of [`Boundaries::chains`] that is in force.
    boundary_chains: String,
    /// The ports of `bridges` that are not taps.
    bridge_uplinks: BTreeSet<String>,
    guards: BTreeMap<String, DomainFirewall>,
    dropped: BTreeMap<String, DropCounters>,
    /// The kernel's tables match this state.
    is_made: bool,
    /// The desired rules have been received since the agent started.
    has_desired_rules: bool,
}

impl Firewalls {
    /// Opens `ports` of the node to guests. With `strict`, traffic from a guest network may reach
    /// only the node's addresses on that network.
    pub fn new(bridge: &str, ports: &[AllowedPort], strict: bool) -> Self {
        let bridges = BTreeSet::from([bridge.to_owned()]);
        let boundaries = Boundaries { default_bridge: bridge.to_owned(), ..Boundaries::default() };
        let ports = ports.iter().copied().collect();
        let mut firewalls = Self { bridges, ports, strict, boundaries, ..Self::default() };
        firewalls.read_own_addresses();
        firewalls
    }

    /// Limits the neighbours that routed guests make the node resolve on these uplinks.
    #[must_use]
    pub fn with_uplinks(self, uplinks: &[String]) -> Self {
        Self { uplinks: uplinks.to_vec(), ..self }
    }

    /// Notes the domains that were isolated when the agent last ran. They stay isolated if the tables
    /// must be rebuilt before a controller is reached.
    pub fn keep_isolated(&mut self, uids: impl Iterator<Item = String>) {
        self.guards.extend(uids.map(|uid| (uid, DomainFirewall::isolated())));
    }

    /// Applies the rules of these domains and leaves those of other domains unchanged.
    ///
    /// # Errors
    /// Returns the error from `nft`. The previous rules stay in force.
    pub async fn apply(&mut self, wanted: &BTreeMap<String, DomainFirewall>) -> Result<(), String> {
        self.has_desired_rules = true;
        let is_new =
            |(uid, guard): &(&String, &DomainFirewall)| self.guards.get(*uid) != Some(*guard);
        let changed: Vec<(&String, &DomainFirewall)> = wanted.iter().filter(is_new).collect();
        if changed.is_empty() && self.is_made {
            return Ok(());
        }
        let named = |guard: &DomainFirewall| {
            let bridges =
                guard.interfaces.iter().filter(|it| !it.is_removed()).map(|it| it.bridge.clone());
            bridges.filter(|bridge| !bridge.is_empty()).collect::<Vec<_>>()
        };
        let bridges: BTreeSet<String> =
            changed.iter().flat_map(|(_, guard)| named(guard)).collect();
        let mut text: String =
            bridges.difference(&self.bridges).map(|bridge| script::add_bridge(bridge)).collect();
        for (uid, guard) in &changed {
            if let Some(before) = self.guards.get(*uid) {
                text.push_str(&script::remove(uid, before));
            }
            text.push_str(&script::add(uid, guard));
        }
        let kept = self.guards.iter().filter(|(uid, _)| !wanted.contains_key(*uid));
        let boundary_chains = self.boundaries.chains(kept.chain(wanted));
        if boundary_chains != self.boundary_chains {
            text.push_str(&boundary_chains);
        }
        let all_bridges: BTreeSet<String> = self.bridges.union(&bridges).cloned().collect();
        let changed = Vec::from_iter(changed.iter().map(|&(uid, it)| (uid.clone(), it.clone())));
        let done = match self.is_made {
            true => nft(&text).await.is_ok(),
            false => false,
        };
        if !done {
            // The tables are missing or were modified externally: rebuild them atomically.
            let mut guards = self.guards.clone();
            guards.extend(changed.clone());
            self.rebuild(&all_bridges, &guards).await?;
        }
        self.guards.extend(changed);
        (self.bridges, self.boundary_chains, self.is_made) = (all_bridges, boundary_chains, true);
        Ok(())
    }

    /// Removes the bridges of private networks that have left this node.
    async fn forget_deleted_bridges(&mut self) {
        let interfaces = self.guards.values().flat_map(|guard| &guard.interfaces);
        let used =
            BTreeSet::from_iter(interfaces.filter(|it| !it.is_removed()).map(|it| &it.bridge));
        let is_deleted = |name: &&String| {
            ManagedBridge::is_private(name) && !used.contains(name) && !super::exists(name)
        };
        let deleted = BTreeSet::from_iter(self.bridges.iter().filter(is_deleted).cloned());
        let text: String = deleted.iter().map(|name| script::remove_bridge(name)).collect();
        self.bridges.retain(|name| !deleted.contains(name));
        if !text.is_empty() && nft(&text).await.is_err() {
            self.is_made = false;
        }
    }

    /// Exempts the frames that arrive for guests from conntrack.
    async fn follow_bridge_uplinks(&mut self) {
        let found = bridge_uplinks(&self.bridges);
        if found != self.bridge_uplinks && nft(&script::set_bridge_uplinks(&found)).await.is_ok() {
            self.bridge_uplinks = found;
        }
    }

    /// The tables, once they have all desired rules.
    pub(super) fn installed_tables(&self) -> Option<&'static [&'static str]> {
        (self.is_made && self.has_desired_rules).then_some(&["bridge drover", "inet drover"])
    }

    /// Keeps guests from the ports of these machines, and from using the addresses of others.
    pub async fn set_hosts(&mut self, hosts: &Hosts) {
        if self.boundaries.hosts != *hosts {
            self.boundaries.hosts.clone_from(hosts);
            self.update_boundaries(self.boundaries.sets()).await;
        }
    }

    /// Applies a script together with the changes of the boundaries' chains.
    async fn update_boundaries(&mut self, mut text: String) {
        let chains = self.boundaries.chains(self.guards.iter());
        if chains != self.boundary_chains {
            text.push_str(&chains);
        }
        self.boundary_chains = chains;
        if self.is_made && nft(&text).await.is_err() {
            self.is_made = false;
        }
    }

    /// The addresses at which guests could reach this node, as of the last [`refresh`](Self::refresh).
    pub fn own_addresses(&self) -> &[IpAddr] {
        &self.boundaries.own
    }

    /// Returns whether they have changed. After an error, the known ones stay.
    fn read_own_addresses(&mut self) -> bool {
        let all = drover_host_addresses::by_interface();
        let (Ok(own), Ok(all)) = (drover_host_addresses::reachable(), all) else { return false };
        let links = all.into_iter().filter(|(name, _)| self.uplinks.contains(name));
        let links: Vec<_> = links.map(|(_, address)| address).collect();
        let has_changed = own != self.boundaries.own || links != self.boundaries.links;
        (self.boundaries.own, self.boundaries.links) = (own, links);
        has_changed
    }

    /// Replaces the tables in one transaction, so that no frame meets incomplete rules.
    async fn rebuild(
        &mut self,
        bridges: &BTreeSet<String>,
        guards: &BTreeMap<String, DomainFirewall>,
    ) -> Result<(), String> {
        let uplinks = bridge_uplinks(bridges);
        kernel_tables::size();
        self.read_own_addresses();
        let boundary_chains = self.boundaries.chains(guards.iter());
        let mut text = script::tables(bridges, &self.ports, self.strict);
        text.push_str(&self.boundaries.sets());
        text.push_str(&boundary_chains);
        text.push_str(&script::set_bridge_uplinks(&uplinks));
        text.extend(guards.iter().map(|(uid, guard)| script::add(uid, guard)));
        nft(&text).await?;
        (self.bridge_uplinks, self.boundary_chains) = (uplinks, boundary_chains);
        Ok(())
    }

    /// Whether these rules are in force.
    pub fn holds(&self, uid: &str, guard: &DomainFirewall) -> bool {
        self.guards.get(uid) == Some(guard)
    }

    /// Removes a domain's rules after its interfaces have been removed.
    pub async fn forget(&mut self, uid: &str) {
        self.dropped.remove(uid);
        let Some(guard) = self.guards.remove(uid) else { return };
        self.update_boundaries(script::remove(uid, &guard)).await;
    }

    /// Reads the counters, and recreates the tables if they are missing. Called periodically.
    pub async fn refresh(&mut self) {
        kernel_tables::size();
        if self.read_own_addresses() {
            self.update_boundaries(self.boundaries.sets()).await;
        }
        // Unlike `counters`, this also finds the table of an earlier release.
        let any_table = ["list", "counters", "table", "bridge", "drover"];
        if !self.has_desired_rules && run(NFT, &any_table, "").await.is_ok() {
            // Keep the tables that a previous agent process installed for running domains.
            return;
        }
        if self.is_made {
            match counters().await {
                Ok(counters) => {
                    self.count(&counters);
                    self.forget_deleted_bridges().await;
                    return self.follow_bridge_uplinks().await;
                }
                Err(why) => {
                    tracing::warn!(why, "the firewall tables were removed; recreating them");
                    self.is_made = false;
                }
            }
        }
        match self.rebuild(&self.bridges.clone(), &self.guards.clone()).await {
            Ok(()) => self.is_made = true,
            Err(why) => tracing::error!(why, "cannot install the firewall"),
        }
    }

    /// Frames of a domain that were dropped.
    pub fn dropped(&self, uid: &str) -> DropCounters {
        self.dropped.get(uid).copied().unwrap_or_default()
    }

    fn count(&mut self, counters: &BTreeMap<(String, u32), u64>) {
        for (uid, guard) in &self.guards {
            let [foreign, denied, over] =
                [shared::FOREIGN, shared::DENIED, shared::OVER].map(|cause| {
                    let taps = (0..guard.interfaces.len()).map(|index| tap_name(uid, index));
                    taps.filter_map(|tap| counters.get(&(tap, cause))).sum()
                });
            self.dropped.insert(uid.clone(), DropCounters { foreign, denied, over });
        }
    }
}

/// The ports through which the operator's bridges reach the network.
fn bridge_uplinks(bridges: &BTreeSet<String>) -> BTreeSet<String> {
    let own = bridges.iter().filter(|name| ManagedBridge::from_name(name).is_none());
    own.flat_map(|bridge| super::uplinks_of(bridge)).collect()
}

/// The dropped frames by tap and cause. Fails when the table is not there.
async fn counters() -> Result<BTreeMap<(String, u32), u64>, String> {
    let counter = |element: &mut Value| {
        let key = serde_json::from_value(element.pointer_mut("/val/concat")?.take()).ok()?;
        Some((key, element["counter"]["packets"].as_u64()?))
    };
    Ok(set_elements("drover", "drops").await?.iter_mut().filter_map(counter).collect())
}

#[cfg(test)]
mod tests;
