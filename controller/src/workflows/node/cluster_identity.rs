//! The cluster's random identity, which agents pin.
//!
//! A controller that starts on an empty data directory creates a new cluster with the old name,
//! certificate authority and address. It must not take over the nodes of the old one.

use drover_proto::agent::v1::Hello;
use drover_proto::raft::v1::ClusterIdentityRecord;
use drover_types::{NodeId, Reason};

use crate::model::machines;
use crate::store::{Record, Table, Txn, View};
use crate::workflows::base::context::Context;
use crate::workflows::base::refusal::Refusal;

const KEY: &str = "identity";

impl Record for ClusterIdentityRecord {
    const TABLE: Table = Table::ClusterIdentity;
    fn key(&self) -> String {
        KEY.to_owned()
    }
}

/// Checks that a connecting agent belongs to this cluster. Returns the identity, and the
/// transaction that stores it if it has changed.
///
/// # Errors
/// The node belongs to another cluster of the same name.
pub(crate) fn admit(
    cx: &Context<'_>,
    view: &View,
    node: &NodeId,
    hello: &Hello,
    has_certificate: bool,
) -> Result<(Txn, ClusterIdentityRecord), Refusal> {
    let is_restored = cx.world.cluster.as_ref().is_some_and(|row| row.value.restored);
    let row = view.get::<ClusterIdentityRecord>(KEY);
    let mut identity = row.as_ref().map_or_else(
        || ClusterIdentityRecord {
            uid: cx.ids.uuid(),
            after_restore: is_restored,
            previous_uid: String::new(),
        },
        |row| row.value.clone(),
    );
    let belongs = if hello.cluster_uid.is_empty() {
        // Nothing is pinned yet. Still, a certificate or a domain must have come from this cluster.
        let is_known =
            cx.world.nodes.contains_key(node) || !machines(view, node.as_str()).is_empty();
        is_known || is_restored || !(has_certificate || hello.has_domains)
    } else if hello.cluster_uid != identity.uid && identity.after_restore {
        // Only one earlier identity is accepted. The one reported by nodes in the backup takes
        // precedence.
        let is_in_backup = cx
            .world
            .nodes
            .get(node)
            .is_some_and(|row| row.value.awaited && row.value.uid == hello.node_uid);
        if is_in_backup || identity.previous_uid.is_empty() {
            identity.previous_uid.clone_from(&hello.cluster_uid);
        }
        hello.cluster_uid == identity.previous_uid
    } else {
        hello.cluster_uid == identity.uid
    };
    if belongs {
        let guard = match &row {
            Some(row) if row.value == identity => return Ok((Txn::new(), identity)),
            Some(row) => Txn::new().unchanged(row),
            None => Txn::new().absent::<ClusterIdentityRecord>(KEY),
        };
        return Ok((guard.term_is(cx.term).put(&identity), identity));
    }
    Err(Refusal::precondition(
        node.name(),
        Reason::ClusterUidMismatch,
        format!(
            "{} belongs to another cluster of the same name; its domains keep running. This controller was \
             probably started on an empty data directory: stop it, then restore a backup (drover-controller \
             restore --help) or let it join the remaining members (vpsctl cluster member replace --help). Without \
             a backup, see \"Moving a node to a new cluster\" in the manual",
            node.name()
        ),
    ))
}
