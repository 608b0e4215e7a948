//! Nodes that were recently refused because they belong to another cluster.

use std::collections::BTreeMap;

use drover_types::NodeId;

const NODES_MAX: usize = 20;
/// Agents retry much more often than this.
const KEEP_MS: u64 = 5 * 60_000;

/// When each entry expires, on the monotonic clock.
#[derive(Default)]
pub(super) struct ForeignNodes(BTreeMap<NodeId, u64>);

impl ForeignNodes {
    pub(super) fn record(&mut self, node: &NodeId, is_foreign: bool, now_ms: u64) {
        self.0.retain(|id, until_ms| id != node && now_ms < *until_ms);
        if is_foreign && self.0.len() < NODES_MAX {
            self.0.insert(node.clone(), now_ms + KEEP_MS);
        }
    }

    pub(super) fn names(&self, now_ms: u64) -> Vec<String> {
        self.0.iter().filter(|(_, until_ms)| now_ms < **until_ms).map(|(id, _)| id.name()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_are_bounded_and_expire() {
        let mut nodes = ForeignNodes::default();
        for number in 0..2 * NODES_MAX {
            nodes.record(&NodeId::trusted(&format!("host{number}")), true, 0);
        }
        nodes.record(&NodeId::trusted("host0"), false, 1);
        assert_eq!(nodes.names(1).len(), NODES_MAX - 1);
        assert!(nodes.names(KEEP_MS).is_empty());
    }
}
