//! Detects that the store was rolled back, from the newest state that an agent has seen.
//!
//! A term has one leader, which begins with everything that earlier leaders have committed. A rollback
//! can go unnoticed only if the store has passed the lost revisions, and elected another leader, before
//! the agent connects.

use std::collections::BTreeSet;

use drover_proto::agent::v1::SeenState;
use drover_types::NodeId;

/// The start of the last term that this process has led, for detecting a rollback.
#[derive(Default)]
pub(super) struct TermStart {
    term: u64,
    /// The store's revision at the term's start.
    revision: u64,
    /// The nodes that have had a session in the term.
    pub(super) served: BTreeSet<NodeId>,
}

impl TermStart {
    /// A leader that was blocked continues in the same term.
    pub(super) fn begin(&mut self, term: u64, revision: u64) {
        if term != self.term {
            *self = Self { term, revision, served: BTreeSet::new() };
        }
    }

    /// Whether the node has seen a state of this Raft group that the store lacks. `None` if `term` has
    /// not begun here.
    pub(super) fn is_behind(&self, term: u64, node: &NodeId, seen: &SeenState) -> Option<bool> {
        (term == self.term).then(|| match seen.term.cmp(&term) {
            std::cmp::Ordering::Less => seen.revision > self.revision,
            std::cmp::Ordering::Equal => !self.served.contains(node),
            std::cmp::Ordering::Greater => true,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_state_that_this_history_cannot_have_sent_is_a_rollback() {
        let (mut start, node) = (TermStart::default(), NodeId::trusted("a"));
        let check = |start: &TermStart, term, revision| {
            start.is_behind(5, &node, &SeenState { term, revision, group: String::new() })
        };
        assert_eq!(check(&start, 4, 1), None);
        start.begin(5, 100);
        for (term, revision, is_behind) in
            [(4, 100, false), (4, 101, true), (5, 100, true), (6, 1, true)]
        {
            assert_eq!(check(&start, term, revision), Some(is_behind), "{term} {revision}");
        }
        start.served.insert(node.clone());
        start.begin(5, 200);
        assert_eq!([check(&start, 5, 150), check(&start, 4, 150)], [Some(false), Some(true)]);
    }
}
