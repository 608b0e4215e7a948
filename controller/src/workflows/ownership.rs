//! Which node may run a domain: the only place that changes its owner and its epochs.
//!
//! **I1: a domain never runs on two nodes at the same time.** Its owner is the pair of `node` and
//! `epoch`. An agent runs a domain only under an epoch that its node was given, and refuses a lower
//! one than it has seen; a VMM that has handed its guest over goes on only under a greater one.
//! That is enough as long as the rows keep three rules:
//!
//! 1. No epoch is given twice: a new one is `epoch_max + 1`, and `epoch_max` never shrinks.
//! 2. The owner changes only together with its epoch, which becomes greater.
//! 3. A migration's destination is promised an epoch ([`promise_epoch`]) before it hears of the
//!    domain. It becomes the owner under a promised epoch ([`hand_over`]), or never.
//!
//! When an epoch may be given to whom is [`migration`](super::migration)'s to decide. No other
//! module writes `node`, `epoch` or `epoch_max` of a domain's row: a test below reads the sources.

use crate::model::DomainRecord;
use drover_types::NodeId;

/// The first owner of a new domain.
pub(super) fn assign(domain: &mut DomainRecord, node: &NodeId) {
    node.as_str().clone_into(&mut domain.node);
    domain.epoch = promise_epoch(domain);
}

/// The same owner under a new epoch. For a start: what the owner reports under it is about this
/// start and none before. For a guest that waits after a hand-over: its node may run it on.
pub(super) fn renew(domain: &mut DomainRecord) {
    domain.epoch = promise_epoch(domain);
}

/// An epoch for the destination of a migration, greater than any before. The owner stays.
pub(super) fn promise_epoch(domain: &mut DomainRecord) -> u64 {
    domain.epoch_max += 1;
    domain.epoch_max
}

/// The destination becomes the owner, under an epoch that it was promised.
pub(super) fn hand_over(domain: &mut DomainRecord, to: &str, promised_epoch: u64) {
    debug_assert!(domain.epoch < promised_epoch && promised_epoch <= domain.epoch_max);
    to.clone_into(&mut domain.node);
    domain.epoch = promised_epoch;
}

/// After a restore: the node that has the domain, under the epoch that it says. `greatest` is the greatest that
/// any node knows.
pub(super) fn found(domain: &mut DomainRecord, node: &NodeId, epoch: u64, greatest: u64) {
    node.as_str().clone_into(&mut domain.node);
    domain.epoch = epoch.max(1);
    domain.epoch_max = domain.epoch_max.max(greatest).max(domain.epoch);
}

/// The rule that a change of a domain's row breaks, if any.
#[cfg(test)]
pub(super) fn broken_rule(before: &DomainRecord, after: &DomainRecord) -> Option<&'static str> {
    let promised = after.migration.iter().flat_map(|m| [m.to_epoch, m.granted_epoch]);
    let greatest = promised.chain([after.epoch]).max().unwrap_or(0);
    if after.epoch_max < before.epoch_max || after.epoch_max < greatest {
        return Some("epoch_max is the greatest epoch that was ever given");
    }
    if after.epoch < before.epoch {
        return Some("the owner's epoch never shrinks");
    }
    if after.node != before.node && after.epoch == before.epoch {
        return Some("another owner has another epoch");
    }
    None
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    /// What would change an owner or an epoch of a domain's row past the functions above.
    const WRITES: [&str; 8] = [
        ".epoch = ",
        ".epoch += ",
        ".epoch_max = ",
        ".epoch_max += ",
        "epoch_max: ",
        "domain.node = ",
        "domain.node.clone_from(",
        "&mut domain.node",
    ];

    #[test]
    fn no_other_module_changes_an_owner_or_an_epoch() {
        fn search(dir: &Path, found: &mut Vec<String>) {
            for entry in std::fs::read_dir(dir).unwrap() {
                let path = entry.unwrap().path();
                if path.is_dir() {
                    // Simulated agents have epochs of their own.
                    if !path.ends_with("workflows/tests") {
                        search(&path, found);
                    }
                } else if !path.ends_with("workflows/ownership.rs") {
                    let text = std::fs::read_to_string(&path).unwrap();
                    let lines = text.lines().enumerate();
                    let writes = lines.filter(|(_, line)| WRITES.iter().any(|w| line.contains(w)));
                    found.extend(
                        writes.map(|(n, line)| format!("{}:{}:{line}", path.display(), n + 1)),
                    );
                }
            }
        }
        let mut found = Vec::new();
        search(&Path::new("src").canonicalize().expect("the crate's sources"), &mut found);
        assert!(found.is_empty(), "use workflows::ownership:\n{}", found.join("\n"));
    }
}
