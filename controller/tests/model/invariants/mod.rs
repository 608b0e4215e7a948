//! The rules that hold after every step. They compare the model with the API's responses, with the
//! nodes, and with the target.

pub(super) mod accounts;
pub(super) mod backups;
pub(super) mod bases;
pub(super) mod content;
pub(super) mod isolation;
pub(super) mod marks;
pub(super) mod ports;
pub(super) mod replicas;
pub(super) mod statements;

use std::collections::BTreeMap;
use std::fmt;

use drover_proto::Method;
use serde_json::Value;

use super::cluster::Cluster;
use super::sim::{Guest, Node};
use crate::billing::text;

#[derive(Clone, Copy, Debug)]
pub(super) enum Invariant {
    Content,
    Isolation,
    Backups,
    Replicas,
    Bases,
    Accounts,
    Keys,
    Settings,
    Marks,
    Drains,
}

impl fmt::Display for Invariant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Content => "every disk has the expected content, and boots with its firmware",
            Self::Isolation => "no tenant receives another's data, keys, addresses or exceptions",
            Self::Backups => "every protected domain has its backups, or a reported reason",
            Self::Replicas => "exactly the domains with a replica policy have a current replica",
            Self::Bases => {
                "a base belongs to a current disk, and to the tenant that it was made for"
            }
            Self::Accounts => "allocation, quota, usage, contracts and statements agree",
            Self::Settings => "metadata, shared firewalls and placement groups apply as requested",
            Self::Marks => "no grant, lock or home outlives its operation",
            Self::Drains => "a drained node outside maintenance holds no data",
            Self::Keys => "a node receives the backup keys of only its own domains",
        })
    }
}

/// Like `assert!`, and names the invariant.
macro_rules! ensure {
    ($invariant:expr, $holds:expr, $($message:tt)+) => {
        assert!($holds, "violated: {}: {}", $invariant, format_args!($($message)+))
    };
}
pub(super) use ensure;

/// Resources by name.
pub(super) type Listing = BTreeMap<String, Value>;

/// A list as an administrator sees it.
pub(super) async fn listing(cluster: &Cluster, method: Method) -> Listing {
    let items = cluster.list("admin", method).await;
    items.into_iter().map(|item| (text(&item["name"]), item)).collect()
}

/// The domain with this uid, if a node that is on has it.
pub(super) fn find_guest<'a>(cluster: &'a Cluster, uid: &str) -> Option<(&'a Node, &'a Guest)> {
    let mut nodes = cluster.nodes.iter().filter(|node| !node.is_off);
    nodes.find_map(|node| Some((node, node.guests.get(uid)?)))
}

/// Whether a floating address is a primary one that a VPS has.
fn is_in_plan(address: &Value) -> bool {
    address["primary"] == true && address["domain"].is_string()
}
