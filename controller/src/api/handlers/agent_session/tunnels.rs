//! Decides when a session sends `Peers` and `Overlays`.

use std::hash::{BuildHasher, RandomState};

use drover_proto::agent::v1::{Overlays, controller_message::Message};
use drover_types::NodeId;
use prost::Message as _;

use crate::model::World;

/// The tunnel settings that a session sent last.
#[derive(Default)]
pub(super) struct SentTunnels {
    /// The revision and digest of the peers. A copy in each of a thousand sessions would hold a
    /// million entries.
    peers: Option<(u64, u64)>,
    digests: RandomState,
    overlays: Option<Overlays>,
}

impl SentTunnels {
    /// The messages that have changed. The first call returns both, even if they are empty, so that
    /// the agent removes what an earlier session left.
    pub(super) fn changes(&mut self, world: &World, node: &NodeId) -> Vec<Message> {
        let mut messages = Vec::new();
        let revision = world.desired_revisions().peers();
        if self.peers.is_none_or(|(sent, _)| sent != revision) {
            let peers = world.peers(node);
            let digest = self.digests.hash_one(peers.encode_to_vec());
            if self.peers.replace((revision, digest)).is_none_or(|(_, sent)| sent != digest) {
                messages.push(Message::Peers(peers));
            }
        }
        let overlays = world.overlays(node);
        if self.overlays.as_ref() != Some(&overlays) {
            self.overlays = Some(overlays.clone());
            messages.push(Message::Overlays(overlays));
        }
        messages
    }
}

#[cfg(test)]
mod tests {
    use drover_proto::agent::v1::Peers;

    use super::*;

    #[test]
    fn empty_settings_are_sent_once() {
        let (mut sent, world, node) =
            (SentTunnels::default(), World::default(), NodeId::trusted("a"));
        let empty = [Message::Peers(Peers::default()), Message::Overlays(Overlays::default())];
        assert_eq!(sent.changes(&world, &node), empty);
        assert_eq!(sent.changes(&world, &node), []);
    }
}
