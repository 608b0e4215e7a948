//! Opens the state directories that the releases' agents have written.

use super::assignment_cache::AssignmentCache;
use super::identity::StateDir;
use super::records::{AgentDirs, DomainRecord};
use super::state_entry::StateEntry;

#[test]
fn the_state_directory_of_each_release_opens() {
    let dir = tempfile::tempdir().unwrap();
    for (minor, data) in drover_test_skip::released::unpack(dir.path()) {
        let dirs = AgentDirs { state: data.join("host/var/lib/drover"), run: data.join("run") };
        let node = std::fs::read_to_string(StateEntry::Node.path(&dirs.state)).unwrap();
        let home = StateDir::open(&dirs.state, "host1", "lab").unwrap();
        assert!(node.contains(&home.identity.uid), "0.{minor}.0: {node}");

        let uids = dirs.domains().unwrap();
        assert_eq!(uids.len(), if minor == 1 { 1 } else { 2 }, "0.{minor}.0");
        let assignments = AssignmentCache::open(StateEntry::Assignments.path(&dirs.state)).unwrap();
        for uid in uids {
            assert!(DomainRecord::load(&dirs.domain(&uid)).unwrap().is_some(), "0.{minor}.0");
            assert!(minor == 1 || assignments.of(&uid).is_some(), "0.{minor}.0");
        }
    }
}
