//! Etags that hash the settings of a resource.
//!
//! Staff get a row's revision as its etag. That counts the changes of all tenants, so tenants get a
//! hash of the settings that they read, change and write back.

use drover_proto::v1::{Firewall, Network};
use prost::Message;
use sha2::{Digest, Sha256};

use super::{ResourceRow, shared_firewall};

/// No revision begins with this.
pub(crate) const HASHED_ETAG_PREFIX: &str = "h-";

impl ResourceRow<'_> {
    /// The etag that tenants get.
    pub(crate) fn hashed_etag(&self) -> String {
        let mut parts = vec![self.reference().encode_to_vec(), self.metadata().encode_to_vec()];
        match self {
            Self::Domain(row) => {
                let spec = row.value.spec.iter();
                let own = spec.clone().find_map(|spec| spec.firewall.clone()).unwrap_or_default();
                let Firewall { incoming, outgoing, rules, .. } = own;
                parts.push(
                    Firewall { incoming, outgoing, rules, ..Firewall::default() }.encode_to_vec(),
                );
                let addresses = spec.flat_map(|spec| &spec.interfaces).map(|nic| &nic.addresses);
                parts.extend(addresses.map(|all| all.join(",").into_bytes()));
            }
            Self::Network(row) => {
                // A tenant could otherwise guess the hidden fields from the hash.
                let visible = Network {
                    bridge: String::new(),
                    node_labels: Vec::new(),
                    provider_rules: None,
                    ..row.value.network.clone().unwrap_or_default()
                };
                parts.push(visible.encode_to_vec());
            }
            Self::SharedFirewall(row) => {
                parts.extend(shared_firewall(&row.value).rules.iter().map(Message::encode_to_vec));
            }
            _ => {}
        }
        let mut hash = Sha256::new();
        for part in parts {
            hash.update((part.len() as u64).to_le_bytes());
            hash.update(part);
        }
        format!("{HASHED_ETAG_PREFIX}{}", hex::encode(&hash.finalize()[..12]))
    }

    /// The revision of the row's last change.
    pub(crate) fn mod_revision(&self) -> u64 {
        match self {
            Self::Domain(row) => row.mod_revision,
            Self::Volume(row) => row.mod_revision,
            Self::Network(row) => row.mod_revision,
            Self::FloatingAddress(row) => row.mod_revision,
            Self::Image(row) => row.mod_revision,
            Self::SshKey(row) => row.mod_revision,
            Self::SharedFirewall(row) => row.mod_revision,
            Self::PlacementGroup(row) => row.mod_revision,
            Self::Plan(row) => row.mod_revision,
            Self::Location(row) => row.mod_revision,
        }
    }
}
