//! Paravirtual nodes: the domains that they accept, and the kernel that their guests boot.
//!
//! The kernel belongs to the cluster's policy, not to a plan. It must match the nodes' own kernels,
//! and a security update must reach all guests, also those of old plan versions and backups.

use drover_proto::agent::v1::KernelImage;
use drover_proto::v1::{CpuFeatures, DomainSpec, Finding, Firmware, Platform};
use drover_types::{ImageId, NodeId};

use super::hardware::has_other_devices;
use super::{DomainRecord, NodeRecord, World, boots_cd_first};

/// An agent tries no more sources than these.
const SOURCES_MAX: usize = 4;

/// Whether the node runs guests without hardware virtualization.
pub(crate) fn is_paravirtual(node: &NodeRecord) -> bool {
    node.cpu_model.as_ref().is_some_and(CpuFeatures::is_paravirtual)
}

/// Why no paravirtual node can run a domain with this specification and detected firmware.
pub(crate) fn obstacle(spec: &DomainSpec, detected: Firmware) -> Option<&'static str> {
    let chosen = spec.boot.as_ref().map_or(0, |boot| boot.firmware);
    let obstacles = [
        (
            !spec.paravirtual,
            "is paravirtual, and takes only domains that opt in with --paravirtual",
        ),
        (spec.platform() == Platform::Xen, "is paravirtual, and cannot run Xen guests"),
        (spec.guest_system != 0, "is paravirtual, and runs only Linux guests"),
        (
            chosen != 0 || detected != Firmware::Unspecified,
            "is paravirtual, and has no BIOS or UEFI",
        ),
        (boots_cd_first(spec), "is paravirtual, and cannot boot from a CD"),
        (has_other_devices(spec), "is paravirtual, and has only virtio devices on PCI bus 0"),
    ];
    obstacles.into_iter().find_map(|(applies, why)| applies.then_some(why))
}

/// The domain's [`obstacle`], if this node is paravirtual.
pub(crate) fn obstacle_on(node: &NodeRecord, domain: &DomainRecord) -> Option<&'static str> {
    obstacle(domain.spec.as_ref().filter(|_| is_paravirtual(node))?, domain.firmware())
}

impl World {
    /// The id of the image with the kernel of paravirtual guests.
    pub(crate) fn paravirtual_kernel_id(&self) -> Option<&str> {
        let policy = self.cluster.as_ref()?.value.policy.as_ref()?;
        ImageId::in_name(policy.paravirtual_kernel.as_ref()?)
    }

    /// That image, with the agents that have a copy.
    pub(crate) fn paravirtual_kernel(&self) -> Option<KernelImage> {
        let image = &self.images.get(self.paravirtual_kernel_id()?)?.value;
        let holders = image.nodes.iter().map(|node| NodeId::trusted(node));
        let holders =
            holders.filter_map(|id| self.nodes.get(&id).filter(|_| self.is_reachable(&id)));
        Some(KernelImage {
            digest: image.digest.clone(),
            size_bytes: image.size_bytes,
            sources: holders.take(SOURCES_MAX).map(|row| row.value.address.clone()).collect(),
        })
    }

    /// For `vpsctl doctor`: whether a paravirtual node has its guests' kernel.
    pub(crate) fn paravirtual_kernel_finding(&self, node: &NodeRecord) -> Option<Finding> {
        let finding = |message: String| Finding::new("guest-kernel", message);
        let image = self.paravirtual_kernel_id().and_then(|id| self.images.get(id));
        is_paravirtual(node).then(|| match image.map(|row| &row.value) {
            None => finding("no kernel is selected, so no guest can start".into())
                .fail("vpsctl cluster policy set paravirtual-kernel=IMAGE"),
            Some(image) if !image.nodes.contains(&node.id) => finding(format!(
                "the node has no copy of images/{} yet",
                image.id
            ))
            .warn_if(true, "it needs a usable pool, and a reachable node that has the image"),
            Some(image) => finding(format!("guests boot images/{}", image.id)),
        })
    }
}
