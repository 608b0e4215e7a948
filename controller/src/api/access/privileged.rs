//! Values that only administrators and operators may set, because they give access to a node's
//! files and networks or to another customer's data. [`rights`](super::rights) covers whole
//! methods.

use drover_proto::v1::{CreateDomainRequest, NetworkInterface, Role, SourceCheck};

use super::caller;
use crate::model::{Collection, DomainRecord, ImageRecord, VolumeRecord, World, tenant_of};
use crate::store::Txn;
use crate::workflows::Refusal;
use crate::workflows::domain::update;
use crate::workflows::storage::image;

/// A call without a role is the controller's own, or made in a cluster that requires no tokens.
fn is_privileged() -> bool {
    matches!(caller::role(), None | Some(Role::Administrator | Role::Operator))
}

fn forbid(is_set: bool, field: &str, action: &str, instead: &str) -> Result<(), Refusal> {
    if !is_set || is_privileged() {
        return Ok(());
    }
    let message = format!("only administrators and operators may {action}: {instead}");
    Err(Refusal::Forbidden { field: field.into(), message })
}

fn forbid_spoofing(is_off: bool) -> Result<(), Refusal> {
    forbid(is_off, "domain.spec.firewall.source_check", "turn anti-spoofing off", "omit the field")
}

pub(in crate::api) fn check_node(node: &str) -> Result<(), Refusal> {
    forbid(!node.is_empty(), "node", "choose a node", "omit the field")
}

pub(in crate::api) fn check_interface(field: &str, nic: &NetworkInterface) -> Result<(), Refusal> {
    // With a network, validation accepts only that network's bridge.
    let is_raw = !nic.bridge.is_empty() && nic.network.is_empty();
    forbid(is_raw, &format!("{field}.bridge"), "name a bridge", "name a network instead")?;
    let is_raw = nic.vlan != 0 && nic.network.is_empty();
    forbid(is_raw, &format!("{field}.vlan"), "name a VLAN", "name a network instead")
}

pub(in crate::api) fn check_unencrypted(is_set: bool) -> Result<(), Refusal> {
    forbid(is_set, "unencrypted", "create an unencrypted network", "omit the field")
}

/// Only the provider knows whether the other tunnel's port is open between the nodes.
pub(in crate::api) fn check_conversion(is_changed: bool) -> Result<(), Refusal> {
    forbid(is_changed, "network.encrypted", "change a network's encryption", "ask the provider")
}

pub(in crate::api) fn check_import(is_set: bool) -> Result<(), Refusal> {
    forbid(is_set, "domain.import_source", "begin or end an import", "omit the field")
}

pub(in crate::api) fn check_new_domain(request: &CreateDomainRequest) -> Result<(), Refusal> {
    check_node(&request.node)?;
    check_import(request.domain.iter().any(|domain| !domain.import_source.is_empty()))?;
    let Some(spec) = request.domain.as_ref().and_then(|domain| domain.spec.as_ref()) else {
        return Ok(());
    };
    let paths = spec
        .boot
        .iter()
        .flat_map(|boot| [("kernel", &boot.kernel), ("initramfs", &boot.initramfs)]);
    for (name, path) in paths {
        let field = format!("domain.spec.boot.{name}");
        forbid(
            !path.is_empty(),
            &field,
            "name a file on a node",
            "boot from a disk with an image",
        )?;
    }
    for (index, nic) in spec.interfaces.iter().enumerate() {
        check_interface(&format!("domain.spec.interfaces[{index}]"), nic)?;
    }
    forbid_spoofing(
        spec.firewall.as_ref().is_some_and(|new| new.source_check() == SourceCheck::Off),
    )
}

/// Checks a transaction, whichever call made it: anti-spoofing stays on, a detached volume returns
/// only to its tenant, and a volume is filled only from an image that is offered to its tenant.
pub(in crate::api) fn check_change(world: &World, txn: &Txn) -> Result<(), Refusal> {
    if is_privileged() {
        return Ok(());
    }
    let domains: Vec<DomainRecord> = txn.records().collect();
    for after in &domains {
        let before = world.domains.get(&after.id());
        forbid_spoofing(before.is_some_and(|row| update::ends_source_check(&row.value, after)))?;
    }
    for volume in txn.records::<VolumeRecord>() {
        let domain = domains.iter().find(|domain| domain.id == volume.domain);
        let tenant = match volume.domain.as_str() {
            // InsertMedium fills its volume before it attaches it.
            "" => &volume.last_tenant,
            id => domain.map_or_else(|| world.owner(Collection::Domains, id), tenant_of),
        };
        let before = world.volume_by_uid(&volume.uid);
        if !volume.domain.is_empty() && before.is_some_and(|row| row.value.domain.is_empty()) {
            let is_foreign = !volume.last_tenant.is_empty() && volume.last_tenant != tenant;
            let action = format!("give a volume of tenant {} to anyone else", volume.last_tenant);
            forbid(is_foreign, "domain", &action, "create a new volume")?;
        }
        if volume.image_digest.is_empty() || before.is_some() {
            continue;
        }
        let named = world.images.get(&volume.image).map(|row| &row.value);
        let images = world.images.values().map(|row| &row.value);
        let is_offered = is_source_offered(&volume.image_digest, named, images, tenant);
        let action = "install a private image for anyone but its owner";
        let instead = "choose a public image, or have this one published with vpsctl image set NAME \
                       --visibility public";
        forbid(!is_offered, "image", action, instead)?;
    }
    Ok(())
}

/// Whether a tenant may install the image that a volume with this digest is filled from.
fn is_source_offered<'a>(
    digest: &str,
    named: Option<&ImageRecord>,
    mut images: impl Iterator<Item = &'a ImageRecord>,
    tenant: &str,
) -> bool {
    match named {
        Some(source) if source.digest == digest => image::is_offered(source, tenant),
        // After a reinstall with `keep_image` the volume does not name its source.
        _ => images.any(|other| other.digest == digest && image::is_offered(other, tenant)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_public_copy_does_not_unlock_a_private_image() {
        // In a row of an earlier release, the second name means private.
        let images = ["debian", "web1-xvda"].map(|id| ImageRecord {
            id: id.into(),
            digest: "same".into(),
            ..ImageRecord::default()
        });
        assert!(is_source_offered("same", Some(&images[0]), images.iter(), "b"));
        assert!(!is_source_offered("same", Some(&images[1]), images.iter(), "b"));
    }
}
