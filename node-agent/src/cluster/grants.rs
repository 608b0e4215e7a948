//! Permissions of other nodes to read this node's volumes. When the leader instructs a node to copy
//! a domain's volumes, it sends a matching grant to the source node. A copy ends when its grant is
//! withdrawn, because the reader may be cut off from the leader, and keeps the volume locked.

use std::collections::BTreeSet;
use std::time::Duration;

use drover_identity::{Machine, Peer};
use drover_proto::agent::v1::{Readers, VolumeSource};
use tokio::sync::watch;
use tokio::time::timeout;
use tonic::Status;

/// Both nodes are notified concurrently, so the reader may call before its grant arrives.
const GRANT_WAIT: Duration = Duration::from_secs(10);

/// A volume's uid, and the id of the node that may read it.
type GrantSet = BTreeSet<(String, String)>;

/// The latest grants from the leader. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct Grants(watch::Sender<GrantSet>);

/// The permission of one transfer. The default is that of a controller, which is never withdrawn.
#[derive(Debug, Default)]
pub struct Grant(Option<(Grants, (String, String))>);

impl Grant {
    /// Runs a step of the transfer.
    ///
    /// # Errors
    /// ABORTED if the grant is withdrawn before the step has ended.
    pub(crate) async fn while_held<T>(&self, step: impl Future<Output = T>) -> Result<T, Status> {
        let Some((grants, held)) = &self.0 else { return Ok(step.await) };
        let mut granted = grants.0.subscribe();
        let withdrawn = async { drop(granted.wait_for(|all| !all.contains(held)).await) };
        tokio::select! {
            biased;
            () = withdrawn => Err(Status::aborted(format!(
                "volume_uid: {}: the leader has ended the copy to node {}",
                held.0, held.1
            ))),
            done = step => Ok(done),
        }
    }
}

impl Grants {
    /// Replaces all grants.
    pub fn set(&self, readers: Readers) {
        let granted = readers.readers.into_iter().map(|reader| (reader.volume_uid, reader.node));
        self.0.send_replace(granted.collect());
    }

    /// Checks that the caller may read `source`. A volume's grant covers its snapshots. Controllers
    /// need no grant.
    ///
    /// # Errors
    /// PERMISSION_DENIED if the caller is a node without a grant for the volume.
    pub async fn check(&self, peer: Option<&Peer>, source: &VolumeSource) -> Result<Grant, Status> {
        self.check_within(GRANT_WAIT, peer, source).await
    }

    async fn check_within(
        &self,
        wait: Duration,
        peer: Option<&Peer>,
        source: &VolumeSource,
    ) -> Result<Grant, Status> {
        let Some(Machine::Node { node, .. }) = peer.and_then(Peer::machine) else {
            return Ok(Grant::default());
        };
        let wanted = (source.volume_uid.clone(), node.clone());
        let mut granted = self.0.subscribe();
        if timeout(wait, granted.wait_for(|granted| granted.contains(&wanted))).await.is_ok() {
            return Ok(Grant(Some((self.clone(), wanted))));
        }
        Err(Status::permission_denied(format!(
            "volume_uid: {}: node {node} is not authorised to copy this volume",
            source.volume_uid
        )))
    }
}

#[cfg(test)]
mod tests {
    use drover_identity::{Identity, PeerIdentity, Verified};
    use drover_proto::agent::v1::Reader;

    use super::*;

    #[tokio::test]
    async fn a_node_reads_only_what_it_was_told_to_copy() {
        let peer = |identity| Peer { address: "127.0.0.1:9".parse().unwrap(), identity };
        let machine = |identity| {
            peer(PeerIdentity::Machine(Verified { identity, key: String::new(), not_after: 0 }))
        };
        let source = VolumeSource { volume_uid: "v".into(), ..VolumeSource::default() };
        let (a, b) =
            (machine(Identity::node("c", "a", "u")), machine(Identity::node("c", "b", "u")));
        let grants = Grants::default();
        let early = tokio::spawn({
            let (grants, a, source) = (grants.clone(), a.clone(), source.clone());
            async move { grants.check(Some(&a), &source).await }
        });
        tokio::task::yield_now().await;
        let reader = Reader { volume_uid: "v".into(), node: "a".into() };
        grants.set(Readers { readers: vec![reader] });
        early.await.unwrap().unwrap();
        let refused = grants.check_within(Duration::ZERO, Some(&b), &source).await.unwrap_err();
        assert!(
            refused.message().contains("node b is not authorised to copy this volume"),
            "{refused}"
        );
        let snapshot = VolumeSource { snapshot_uid: "s".into(), ..source.clone() };
        grants.check_within(Duration::ZERO, Some(&a), &snapshot).await.unwrap();
        grants.check_within(Duration::ZERO, Some(&b), &snapshot).await.unwrap_err();
        grants.set(Readers::default());
        grants.check_within(Duration::ZERO, Some(&a), &source).await.unwrap_err();
        for other in [machine(Identity::controller("c", 1)), peer(PeerIdentity::Plain)] {
            grants.check_within(Duration::ZERO, Some(&other), &snapshot).await.unwrap();
        }
    }
}
