//! Domain ownership: the only module that changes a domain's owner or epochs.
//!
//! **I1: a domain never runs on two nodes at the same time.** Its owner is the pair of `node` and
//! `epoch`. An agent runs a domain only under an epoch issued to its node, and rejects one lower
//! than it has seen. A VMM that has handed its guest over resumes only under a greater epoch. This
//! is sufficient if the rows follow three rules:
//!
//! 1. No epoch is issued twice: a new one is `epoch_max + 1`, and `epoch_max` never decreases.
//! 2. The owner changes only together with an increase of the epoch.
//! 3. An epoch is reserved for a migration's destination ([`reserve_epoch`]) before it receives the
//!    assignment. It can become the owner only under a reserved epoch ([`hand_over`]).
//!
//! [`migration`](crate::workflows::migration) decides when to grant an epoch. A test below scans
//! the sources to check that no other module writes `node`, `epoch` or `epoch_max`.

use drover_types::NodeId;

use crate::model::DomainRecord;

/// Assigns the first owner of a new domain.
pub(crate) fn assign(domain: &mut DomainRecord, node: &NodeId) {
    node.as_str().clone_into(&mut domain.node);
    domain.epoch = reserve_epoch(domain);
}

/// Issues a new epoch to the current owner. This separates the reports of a new start from earlier
/// ones, and lets a source resume its guest after a handover.
pub(crate) fn renew(domain: &mut DomainRecord) {
    domain.epoch = reserve_epoch(domain);
}

/// Reserves a new highest epoch for a migration's destination, without changing the owner.
pub(crate) fn reserve_epoch(domain: &mut DomainRecord) -> u64 {
    domain.epoch_max += 1;
    domain.epoch_max
}

/// Makes the destination the owner, under its reserved epoch.
pub(crate) fn hand_over(domain: &mut DomainRecord, to: &str, reserved_epoch: u64) {
    debug_assert!(domain.epoch < reserved_epoch && reserved_epoch <= domain.epoch_max);
    to.clone_into(&mut domain.node);
    domain.epoch = reserved_epoch;
}

/// After a restore, sets the owner and epoch from a node's report. `greatest` is the greatest epoch
/// that any node reports.
pub(crate) fn found(domain: &mut DomainRecord, node: &NodeId, epoch: u64, greatest: u64) {
    node.as_str().clone_into(&mut domain.node);
    domain.epoch = epoch.max(1);
    domain.epoch_max = domain.epoch_max.max(greatest).max(domain.epoch);
}

/// The rule that a change of a domain's row breaks, if any.
#[cfg(test)]
pub(crate) fn broken_rule(before: &DomainRecord, after: &DomainRecord) -> Option<&'static str> {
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

    /// Source patterns that would change an owner or epoch without the functions above.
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
                } else if !path.ends_with("workflows/base/ownership.rs") {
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
        assert!(found.is_empty(), "use workflows::base::ownership:\n{}", found.join("\n"));
    }
}
