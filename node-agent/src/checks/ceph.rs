//! Checks of the node's access to Ceph. They start several programs and may wait for an unreachable
//! cluster, so they run in the background, and a slow one answers the next call.

use std::time::Duration;

use drover_proto::v1::Finding;
use drover_storage::pool::RbdSpec;
use drover_storage::{PoolSpec, rbd};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use super::WAIT_MAX;
use crate::storage::PoolFlag;

/// Older findings are not shown in place of a check that is still running.
const AGE_MAX: Duration = Duration::from_secs(600);

/// The checks of all RBD pools.
#[derive(Debug)]
pub struct CephChecks(Vec<PoolCheck>);

#[derive(Debug)]
struct PoolCheck {
    id: String,
    spec: RbdSpec,
    state: watch::Sender<CheckState>,
}

#[derive(Debug, Default)]
struct CheckState {
    is_running: bool,
    /// The last findings, and when they were complete.
    last: Option<(Vec<rbd::Finding>, Instant)>,
}

impl CephChecks {
    /// Selects the RBD pools.
    pub fn new(pools: &[PoolFlag]) -> Self {
        let check = |pool: &PoolFlag| match &pool.spec {
            PoolSpec::Rbd(spec) => Some(PoolCheck {
                id: pool.id.clone(),
                spec: spec.clone(),
                state: Default::default(),
            }),
            _ => None,
        };
        Self(pools.iter().filter_map(check).collect())
    }

    /// Checks all pools concurrently.
    pub(super) async fn run(&self) -> Vec<Finding> {
        let (deadline, mut findings) = (Instant::now() + WAIT_MAX, Vec::new());
        self.0.iter().for_each(PoolCheck::start);
        for pool in &self.0 {
            let mut state = pool.state.subscribe();
            // After a timeout, the previous findings are used.
            let _ = timeout_at(deadline, state.wait_for(|state| !state.is_running)).await;
            findings.extend(pool.findings());
        }
        findings
    }
}

impl PoolCheck {
    fn start(&self) {
        if !self.state.send_if_modified(|state| !std::mem::replace(&mut state.is_running, true)) {
            return;
        }
        let (spec, state) = (self.spec.clone(), self.state.clone());
        tokio::task::spawn_blocking(move || {
            let last = Some((rbd::check(&spec), Instant::now()));
            state.send_replace(CheckState { is_running: false, last });
        });
    }

    fn findings(&self) -> Vec<Finding> {
        let state = self.state.borrow();
        let Some((found, _)) = state.last.as_ref().filter(|(_, at)| at.elapsed() < AGE_MAX) else {
            let message = format!("pool {}: the checks of Ceph have not finished", self.id);
            return vec![Finding::new("ceph", message).warn_if(true, "run vpsctl doctor again")];
        };
        let convert = |found: &rbd::Finding| {
            let check = found.check.replace(' ', "-");
            Finding::new(&check, format!("pool {}: {}", self.id, found.detail))
                .fail_if(found.remedy.is_some(), found.remedy.as_deref().unwrap_or_default())
        };
        found.iter().map(convert).collect()
    }
}
