//! Reconciles the taps of running domains. Deleting a bridge, as `systemctl restart networking`
//! does, detaches its taps, and the host's network tools do not attach them to the new one.
//!
//! Bridges belong to the operator: the monitor neither creates them nor brings them up, which would
//! race with those tools. It reports such faults instead.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use drover_proto::agent::v1::Assignment;
use drover_proto::v1::Finding;
use drover_types::Vlan;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

use super::vlan::{self, Membership};
use super::{
    attach, bridge_for, bridge_of, filters_vlans, ioctl, is_bridge, is_up, read_attribute, tap_name,
};
use crate::domain::DomainView;

/// Short enough to reattach taps within 2 s.
const INTERVAL: Duration = Duration::from_secs(1);
/// A fault is reported after this many passes in a row, so that a quick restart of the host's
/// network does not cause two events for each domain.
const PASSES_BEFORE_REPORT: u32 = 3;

/// The monitored domains, by uid. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct TapMonitor(Arc<Mutex<BTreeMap<String, MonitoredDomain>>>);

/// A bridge, and a VLAN on it.
type Segment = (String, Option<Vlan>);

#[derive(Debug)]
struct MonitoredDomain {
    name: String,
    /// One for each interface, unless it was removed.
    segments: Vec<Option<Segment>>,
    view: watch::Receiver<DomainView>,
    failed_passes: u32,
    fault: Option<Fault>,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum Fault {
    #[error("bridge {0} does not exist")]
    BridgeMissing(String),
    #[error("bridge {0} is down")]
    BridgeDown(String),
    #[error("bridge {0} does not filter VLANs")]
    NoVlanFilter(String),
    #[error("tap {0} was deleted or replaced")]
    TapMissing(String),
    #[error("tap {0} cannot be attached: {1}")]
    Attach(String, String),
}

impl Fault {
    fn advice(&self) -> String {
        match self {
            Self::BridgeMissing(name) => {
                format!("create {name}: the agent then reattaches the domain")
            }
            Self::BridgeDown(name) => format!("ip link set {name} up"),
            Self::NoVlanFilter(name) => format!("ip link set {name} type bridge vlan_filtering 1"),
            Self::TapMissing(_) => "stop and start the domain".to_owned(),
            Self::Attach(tap, _) => format!("check ip -d link show {tap}, or migrate the domain"),
        }
    }
}

impl TapMonitor {
    /// Monitors a domain's taps whenever it has a VMM, until its task ends. Idempotent.
    pub(crate) fn watch(
        &self,
        assignment: &Assignment,
        default_bridge: &str,
        view: &watch::Receiver<DomainView>,
    ) {
        let interfaces = assignment.spec.iter().flat_map(|spec| &spec.interfaces);
        let segments = interfaces.map(|nic| {
            let vlan = Vlan::optional(nic.vlan).unwrap_or_default();
            (!nic.is_removed()).then_some((bridge_for(nic, default_bridge), vlan))
        });
        let mut domains = self.lock();
        let known = domains.get(&assignment.uid);
        if known.is_some_and(|known| {
            let current = known
                .segments
                .iter()
                .map(|it| it.as_ref().map(|(bridge, vlan)| (bridge.as_str(), *vlan)));
            known.view.same_channel(view) && segments.clone().eq(current)
        }) {
            return;
        }
        let domain = MonitoredDomain {
            name: assignment.name.clone(),
            segments: segments
                .map(|it| it.map(|(bridge, vlan)| (bridge.to_owned(), vlan)))
                .collect(),
            view: view.clone(),
            failed_passes: 0,
            fault: None,
        };
        domains.insert(assignment.uid.clone(), domain);
    }

    /// Reconciles for as long as the agent runs; increments `changed` when a fault begins or ends.
    pub(crate) async fn run(self, changed: watch::Sender<u64>) {
        loop {
            tokio::time::sleep(INTERVAL).await;
            let monitor = self.clone();
            if tokio::task::spawn_blocking(move || monitor.reconcile()).await.unwrap_or(false) {
                changed.send_modify(|count| *count += 1);
            }
        }
    }

    /// Why the domain is disconnected; empty if it is not.
    pub(crate) fn error_of(&self, uid: &str) -> String {
        self.lock()
            .get(uid)
            .and_then(|domain| domain.fault.as_ref())
            .map(Fault::to_string)
            .unwrap_or_default()
    }

    /// An error for each disconnected domain.
    pub(super) fn findings(&self) -> Vec<Finding> {
        let finding = |domain: &MonitoredDomain| {
            let fault = domain.fault.as_ref()?;
            Some(
                Finding::new("tap", format!("{} is disconnected: {fault}", domain.name))
                    .fail(&fault.advice()),
            )
        };
        self.lock().values().filter_map(finding).collect()
    }

    /// The bridges and VLANs of running domains.
    pub(super) fn segments(&self) -> BTreeSet<Segment> {
        self.running().into_iter().flat_map(|(_, segments)| segments).flatten().collect()
    }

    fn running(&self) -> Vec<(String, Vec<Option<Segment>>)> {
        let domains = self.lock();
        let running = domains.iter().filter(|(_, domain)| domain.view.borrow().pid.is_some());
        running.map(|(uid, domain)| (uid.clone(), domain.segments.clone())).collect()
    }

    /// One pass; returns whether the reported faults changed. The lock is free during system calls.
    fn reconcile(&self) -> bool {
        self.lock().retain(|_, domain| domain.view.has_changed().is_ok());
        let mut faults = BTreeMap::new();
        // Read at most once in a pass, and only if a domain has a VLAN.
        let ports = LazyCell::new(vlan::memberships);
        for (uid, segments) in self.running() {
            for (index, segment) in segments.iter().enumerate() {
                if let Err(fault) =
                    repair(&uid, &tap_name(&uid, index), segment.as_ref(), || (*ports).as_ref())
                {
                    faults.entry(uid.clone()).or_insert(fault);
                }
            }
        }
        let mut changed = false;
        for (uid, domain) in self.lock().iter_mut() {
            let fault = faults.remove(uid);
            domain.failed_passes =
                if fault.is_some() { domain.failed_passes.saturating_add(1) } else { 0 };
            let fault = fault.filter(|_| domain.failed_passes >= PASSES_BEFORE_REPORT);
            if fault != domain.fault {
                if let Some(fault) = &fault {
                    tracing::error!(uid, %fault, "the domain is disconnected");
                }
                (domain.fault, changed) = (fault, true);
            }
        }
        changed
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, MonitoredDomain>> {
        self.0.lock()
    }
}

/// The tap keeps its MTU: the guest still uses it, and a new bridge may not have its final one yet.
fn repair<'a>(
    uid: &str,
    tap: &str,
    segment: Option<&Segment>,
    ports: impl FnOnce() -> Result<&'a BTreeMap<String, Membership>, &'a io::Error>,
) -> Result<(), Fault> {
    if read_attribute(tap, "ifalias") != uid {
        return Err(Fault::TapMissing(tap.to_owned()));
    }
    let failed = |error: &io::Error| Fault::Attach(tap.to_owned(), error.to_string());
    let Some((wanted_bridge, vlan)) = segment else {
        return super::disconnect(tap).map_err(|error| failed(&error));
    };
    // This may differ from `wanted_bridge`: a new default applies only at the domain's next start.
    let current = bridge_of(tap);
    let bridge = current.clone().unwrap_or_else(|| wanted_bridge.clone());
    if current.is_none() && !is_bridge(&bridge) {
        return Err(Fault::BridgeMissing(bridge));
    }
    if vlan.is_some() && !filters_vlans(&bridge) {
        // The guest would reach every VLAN.
        ioctl::set_down(tap).map_err(|error| failed(&error))?;
        return Err(Fault::NoVlanFilter(bridge));
    }
    if current.is_none() {
        attach(tap, &bridge, *vlan).map_err(|error| failed(&error))?;
        tracing::info!(uid, tap, bridge, "reattached the tap");
    } else if let Some(vlan) = *vlan {
        let existing = ports().map_err(failed)?.get(tap).cloned().unwrap_or_default();
        if !existing.is_only(vlan) {
            vlan::isolate(tap, &existing, vlan).map_err(|error| failed(&error))?;
            tracing::info!(uid, tap, vlan = vlan.id(), "restored the tap's VLAN");
        }
    }
    if !is_up(tap) {
        ioctl::set_up(tap).map_err(|error| failed(&error))?;
    }
    if is_up(&bridge) { Ok(()) } else { Err(Fault::BridgeDown(bridge)) }
}

#[cfg(test)]
mod tests;
