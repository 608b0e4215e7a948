//! Reconciles the taps of running domains. Deleting a bridge, as `systemctl restart networking`
//! does, detaches its taps, and the host's network tools do not attach them to the new one.
//!
//! Bridges belong to the operator: the monitor neither creates them nor brings them up, which would
//! race with those tools. It reports such faults instead.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use drover_proto::agent::v1::Assignment;
use drover_proto::v1::Finding;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

use super::{bridge_for, bridge_of, ioctl, is_bridge, is_up, read_attribute, tap_name};
use crate::domain::DomainView;

/// Short enough to reattach taps within 2 s.
const INTERVAL: Duration = Duration::from_secs(1);
/// A fault is reported after this many passes in a row, so that a quick restart of the host's
/// network does not cause two events for each domain.
const PASSES_BEFORE_REPORT: u32 = 3;

/// The monitored domains, by uid. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct TapMonitor(Arc<Mutex<BTreeMap<String, MonitoredDomain>>>);

#[derive(Debug)]
struct MonitoredDomain {
    name: String,
    /// The bridge of each interface.
    bridges: Vec<String>,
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
        let bridges = interfaces.map(|interface| bridge_for(interface, default_bridge));
        let mut domains = self.lock();
        let known = domains.get(&assignment.uid);
        if known.is_some_and(|known| {
            known.view.same_channel(view) && bridges.clone().eq(&known.bridges)
        }) {
            return;
        }
        let domain = MonitoredDomain {
            name: assignment.name.clone(),
            bridges: bridges.map(str::to_owned).collect(),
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

    /// The bridges of running domains.
    pub(super) fn bridges(&self) -> BTreeSet<String> {
        self.running().into_iter().flat_map(|(_, bridges)| bridges).collect()
    }

    fn running(&self) -> Vec<(String, Vec<String>)> {
        let domains = self.lock();
        let running = domains.iter().filter(|(_, domain)| domain.view.borrow().pid.is_some());
        running.map(|(uid, domain)| (uid.clone(), domain.bridges.clone())).collect()
    }

    /// One pass; returns whether the reported faults changed. The lock is free during system calls.
    fn reconcile(&self) -> bool {
        self.lock().retain(|_, domain| domain.view.has_changed().is_ok());
        let mut faults = BTreeMap::new();
        for (uid, bridges) in self.running() {
            for (index, bridge) in bridges.iter().enumerate() {
                if let Err(fault) = repair(&uid, &tap_name(&uid, index), bridge) {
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
fn repair(uid: &str, tap: &str, wanted_bridge: &str) -> Result<(), Fault> {
    if read_attribute(tap, "ifalias") != uid {
        return Err(Fault::TapMissing(tap.to_owned()));
    }
    let failed = |error: std::io::Error| Fault::Attach(tap.to_owned(), error.to_string());
    let bridge = match bridge_of(tap) {
        // This may differ from `wanted_bridge`: a new default applies only at the domain's next
        // start.
        Some(current) => current,
        None if is_bridge(wanted_bridge) => {
            ioctl::join_bridge(wanted_bridge, tap).map_err(failed)?;
            tracing::info!(uid, tap, bridge = wanted_bridge, "reattached the tap");
            wanted_bridge.to_owned()
        }
        None => return Err(Fault::BridgeMissing(wanted_bridge.to_owned())),
    };
    if !is_up(tap) {
        ioctl::set_up(tap).map_err(failed)?;
    }
    if is_up(&bridge) { Ok(()) } else { Err(Fault::BridgeDown(bridge)) }
}

#[cfg(test)]
mod tests;
