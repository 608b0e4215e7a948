//! A bounded set of nodes whose entries expire, for what controllers remember of refused agents.

use std::collections::BTreeMap;

use drover_types::NodeId;

/// When each entry expires, on the monotonic clock.
#[derive(Default)]
pub(super) struct RecentNodes<const MAX: usize, const KEEP_MS: u64>(BTreeMap<NodeId, u64>);

impl<const MAX: usize, const KEEP_MS: u64> RecentNodes<MAX, KEEP_MS> {
    pub(super) fn set(&mut self, node: &NodeId, is_member: bool, now_ms: u64) {
        self.0.retain(|id, until_ms| id != node && now_ms < *until_ms);
        if is_member && self.0.len() < MAX {
            self.0.insert(node.clone(), now_ms + KEEP_MS);
        }
    }

    pub(super) fn list(&self, now_ms: u64) -> Vec<NodeId> {
        self.0
            .iter()
            .filter(|(_, until_ms)| now_ms < **until_ms)
            .map(|(id, _)| id.clone())
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_are_bounded_and_expire() {
        let mut nodes = RecentNodes::<20, 1000>::default();
        for number in 0..40 {
            nodes.set(&NodeId::trusted(&format!("host{number}")), true, 0);
        }
        nodes.set(&NodeId::trusted("host0"), false, 1);
        assert_eq!(nodes.list(1).len(), 19);
        assert!(nodes.list(1000).is_empty());
    }
}
