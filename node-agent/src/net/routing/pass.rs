//! One pass over the kernel's links and entries, which changes those that differ from the plan.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;

use drover_types::ManagedBridge;

use super::entries::Tables;
use super::plan::{DesiredRouting, Entry};
use super::{RoutingConfig, links, wireguard};
use crate::net::{bridge_of, exists, ioctl, ports_of, tap_name};

/// The results of one comparison with the kernel. It continues after an error, so that one faulty
/// route does not hold up the others.
#[derive(Debug, Default)]
pub(super) struct Pass {
    /// The first error.
    pub(super) error: Option<String>,
    pub(super) underlay_mtu: u32,
    pub(super) has_bridges: bool,
    /// `None` if there is no WireGuard device.
    pub(super) wireguard_is_new: Option<bool>,
    pub(super) added_proxies: Vec<(String, IpAddr)>,
    pub(super) removed_proxies: Vec<(String, IpAddr)>,
}

impl Pass {
    /// Blocks.
    pub(super) fn run(config: &RoutingConfig, desired: &DesiredRouting) -> Self {
        let mut pass = Self { underlay_mtu: config.underlay_mtu(), ..Self::default() };
        let devices = pass.links(config, desired);
        let result = pass.entries(config, desired, devices);
        pass.check("read the routing tables", result);
        let names = ioctl::interfaces().unwrap_or_default();
        pass.has_bridges = names.iter().any(|name| ManagedBridge::from_name(name).is_some());
        pass
    }

    /// Only adds the entries of these routes. Blocks.
    pub(super) fn add(config: &RoutingConfig, routes: &DesiredRouting) -> io::Result<()> {
        let tables = Tables::open(&BTreeSet::new())?;
        let taps =
            routes.routes.iter().map(|route| tap_name(&route.domain_uid, route.interface as usize));
        let taps = taps.filter(|tap| bridge_of(tap).is_some()).collect();
        let plan = routes.plan(&config.uplinks, &taps, &BTreeSet::new());
        plan.entries.iter().try_for_each(|entry| tables.add(entry))
    }

    fn check<T>(&mut self, action: &str, result: io::Result<T>) -> Option<T> {
        result.inspect_err(|error| self.fail(format!("cannot {action}: {error}"))).ok()
    }

    fn fail(&mut self, error: String) {
        self.error.get_or_insert(error);
    }

    /// Returns the names of the wanted links.
    fn links(&mut self, config: &RoutingConfig, desired: &DesiredRouting) -> BTreeSet<String> {
        let mut wanted = BTreeSet::new();
        if let Some(uplink) = config.uplinks.iter().find(|uplink| !exists(uplink)) {
            self.fail(format!("uplink {uplink} does not exist"));
        }
        if !config.uplinks.is_empty() {
            wanted.extend([ManagedBridge::Routed.to_string(), links::ROUTED_TUNNEL.to_owned()]);
            self.check(
                "set up routing",
                links::ensure_routed(&config.uplinks, config.tunnel_address),
            );
        } else if !desired.routes.is_empty() {
            self.fail("the node has routed domains, but its agent has no --uplink".to_owned());
        }
        let inner = config.wireguard_key.as_ref().and_then(|key| wireguard::address(&key.public));
        let overlays = &desired.overlays.overlays;
        if let Some(address) = inner.filter(|_| overlays.iter().any(|overlay| overlay.encrypted)) {
            wanted.insert(links::WIREGUARD.to_owned());
            let mtu = config.wireguard_mtu(self.underlay_mtu, desired);
            let made = links::ensure_wireguard(address, wireguard::PREFIX_LENGTH, mtu);
            self.wireguard_is_new = self.check("create the WireGuard device", made);
        }
        for overlay in overlays {
            let bridge = ManagedBridge::Private(overlay.vni).to_string();
            match if overlay.encrypted { inner } else { Some(config.tunnel_address) } {
                Some(local) => drop(
                    self.check(&format!("set up {bridge}"), links::ensure_private(overlay, local)),
                ),
                None => self.fail(format!(
                    "{bridge} is encrypted: install wireguard-tools, and restart the agent"
                )),
            }
            wanted.extend([bridge, links::tunnel_name(overlay.vni)]);
        }
        self.check("remove an unused device", links::remove_others(&wanted));
        wanted
    }

    fn entries(
        &mut self,
        config: &RoutingConfig,
        desired: &DesiredRouting,
        mut devices: BTreeSet<String>,
    ) -> io::Result<()> {
        let ports = BTreeSet::from_iter(ports_of(&ManagedBridge::Routed.to_string()));
        devices.extend(ports.iter().chain(&config.uplinks).cloned());
        let tables = Tables::open(&devices)?;
        let current = tables.list()?;
        let plan = desired.plan(&config.uplinks, &ports, &current);
        plan.error.into_iter().for_each(|error| self.fail(error));
        for entry in plan.entries.difference(&current) {
            let result = tables.add(entry);
            // A tap may have been removed since it was listed.
            if matches!(entry, Entry::Port { port, .. } if result.is_err() && !exists(port)) {
                continue;
            }
            if let (Some(()), Entry::Proxy { uplink, address }) =
                (self.check(&format!("add {entry}"), result), entry)
            {
                self.added_proxies.push((uplink.clone(), *address));
            }
        }
        let obsolete: Vec<_> = current.difference(&plan.entries).collect();
        let keys = plan.entries.iter().take_while(|_| !obsolete.is_empty()).map(Entry::key);
        let keys = BTreeSet::from_iter(keys);
        for entry in obsolete.into_iter().rev().filter(|entry| !keys.contains(&entry.key())) {
            if let Err(error) = tables.remove(entry)
                && !matches!(entry, Entry::Port { port, .. } if !exists(port))
            {
                self.fail(format!("cannot remove {entry}: {error}"));
            }
            if let Entry::Proxy { uplink, address } = entry {
                self.removed_proxies.push((uplink.clone(), *address));
            }
        }
        Ok(())
    }
}
