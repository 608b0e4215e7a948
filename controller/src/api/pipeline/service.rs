//! The state shared by all API handlers.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::group_commit::GroupCommit;
use crate::api::access::audit_buffer::Audit;
use crate::api::access::{RateLimits, ResponseBudget, StreamLimits, admin_token};
use crate::api::errors::Fault;
use crate::api::oidc::SignIns;
use crate::mtls::Mtls;
use crate::session::{ClusterSnapshot, Hub};
use crate::store::{MemberId, Store};
use crate::workflows::{Context, RandomIds, Settings};
use drover_types::NodeId;
use parking_lot::Mutex;
use tonic_health::server::HealthReporter;

/// The deadline of a call.
pub(in crate::api) const CALL_WAIT: Duration = Duration::from_secs(10);

/// The default of `--history-max`. See docs/capacity.md for its memory use.
pub const HISTORY_MAX: u32 = 2_000_000;

/// The files that a joining controller receives.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SecretFiles {
    /// `--tls-dir`.
    pub tls_dir: PathBuf,
    /// `--admin-token-file`.
    pub admin_token_file: PathBuf,
}

/// The stock that this member last computed or fetched: see `handlers/account/stock.rs`.
#[derive(Default)]
pub(in crate::api) struct KnownStock {
    pub(in crate::api) refreshed: Option<Instant>,
    /// The revision of the newest plan at that time.
    pub(in crate::api) plans_revision: u64,
    /// The locations with stock, by the name of the plan.
    pub(in crate::api) locations: Arc<BTreeMap<String, Vec<String>>>,
}

/// Shared by all calls; cheap to clone.
#[derive(Clone)]
pub struct Service {
    /// The replicated rows.
    pub store: Store,
    /// The agents' sessions and reports.
    pub hub: Arc<Hub>,
    /// Leases and intervals.
    pub settings: Settings,
    /// The cluster's id.
    pub cluster_id: String,
    /// This controller's id in the Raft group.
    pub member: MemberId,
    /// Certificates and connections. Defaults to plaintext.
    pub mtls: Mtls,
    /// Maximum number of stored operations and request ids.
    pub history_max: u32,
    /// The files that joining controllers receive; `None` without `--allow-controller-join`.
    pub secret_files: Option<SecretFiles>,
    /// The addresses on which this controller's ports listen.
    pub listen_addresses: Vec<std::net::IpAddr>,
    /// The status in gRPC health checks.
    pub health: HealthReporter,
    pub(super) group_commit: Arc<GroupCommit>,
    /// SHA-256 of the token from `--admin-token-file`.
    pub(in crate::api) admin_token: Option<String>,
    pub(in crate::api) audit: Arc<Audit>,
    pub(in crate::api) rate_limits: Arc<RateLimits>,
    pub(in crate::api) response_budget: ResponseBudget,
    pub(in crate::api) sign_ins: Arc<SignIns>,
    pub(in crate::api) stock: Arc<Mutex<KnownStock>>,
    pub(in crate::api) stream_limits: StreamLimits,
}

/// The settings of the API service.
#[derive(Clone, Debug)]
pub struct ServiceOptions {
    /// The cluster's id; agents of another cluster are refused.
    pub cluster_id: String,
    /// This controller's id in the Raft group.
    pub member: MemberId,
    /// Leases and intervals.
    pub settings: Settings,
}

impl Service {
    /// Creates the service, which [`routes`](crate::api::routes()) exposes over gRPC.
    #[must_use]
    pub fn new(store: Store, hub: Arc<Hub>, options: ServiceOptions) -> Self {
        let ServiceOptions { cluster_id, member, settings } = options;
        let (mtls, group_commit, audit) = (Mtls::default(), Arc::default(), Arc::default());
        let admin_token = admin_token();
        Self {
            store,
            hub,
            settings,
            cluster_id,
            member,
            mtls,
            history_max: HISTORY_MAX,
            secret_files: None,
            listen_addresses: Vec::new(),
            health: HealthReporter::new(),
            group_commit,
            admin_token,
            audit,
            rate_limits: Arc::default(),
            response_budget: ResponseBudget::default(),
            sign_ins: Arc::default(),
            stock: Arc::default(),
            stream_limits: StreamLimits::default(),
        }
    }

    /// The context for a decision on this snapshot.
    pub(in crate::api) fn context<'a>(&'a self, cluster: &'a ClusterSnapshot) -> Context<'a> {
        Context {
            world: &cluster.world,
            observed: &cluster.observed,
            cached_view: None,
            now: self.hub.now(),
            term: self.store.term(),
            leader_since_ms: 0,
            settings: &self.settings,
            ids: &RandomIds,
        }
    }

    /// The rows, if this member may act on them.
    pub(in crate::api) fn snapshot_to_act_on(&self) -> Option<ClusterSnapshot> {
        let cluster = self.leads().then(|| self.hub.cluster_snapshot(&self.store).ok())??;
        let is_recovering = cluster.world.awaited().next().is_some()
            || crate::workflows::node::recovery::prepare::is_pending(&cluster.world);
        (!is_recovering).then_some(cluster)
    }

    pub(in crate::api) fn leads(&self) -> bool {
        self.store.is_leader()
    }

    /// Whether the node has yet to report its domains after a restore.
    pub(crate) fn is_awaited(&self, node: &NodeId) -> Result<bool, Fault> {
        let world = self.hub.cluster_snapshot(&self.store)?.world;
        Ok(world.nodes.get(node).is_some_and(|row| row.value.awaited))
    }
}
