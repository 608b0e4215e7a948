//! The host devices that a VMM uses: KVM, the taps, vhost-net and a TPM's emulator. They are not visible in the jail,
//! so they are opened once at startup and reused when the guest reboots, even if the node agent is
//! down.

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;

use drover_vmm_api::config::{DomainConfig, InterfaceModel};
use drover_vmm_api::lease::Lease;
use drover_vmm_api::tap;
use kvm_ioctls::Kvm;
use parking_lot::Mutex;

use super::MachineError;
use super::error::kvm;
use crate::net::{HostLink, NetCounters, Tap, TapStatistics};
use crate::tpm::Emulator;
use crate::virtio::net::{Vhost, VhostQueuePair};
use drover_types::FieldError;

/// Open handles to KVM and to one domain's taps and lease.
#[derive(Debug)]
pub struct HostDevices {
    pub(super) kvm: Kvm,
    pub(super) lease: Lease,
    pub(super) tpm: Option<Arc<Mutex<Emulator>>>,
    /// In the order of the domain's interfaces.
    interfaces: Vec<HostInterface>,
    has_udp_segmentation: bool,
    /// The memory file and the volumes of the previous VMM process, until the machine takes them.
    inherited: Mutex<VecDeque<OwnedFd>>,
}

#[derive(Debug)]
struct HostInterface {
    /// The tap's queues.
    queues: Vec<Tap>,
    is_inherited: bool,
    /// One instance for each queue, if the host provides vhost-net.
    vhost: Option<(Vec<VhostQueuePair>, TapStatistics)>,
}

impl HostDevices {
    /// Opens `/dev/kvm` and the domain's taps, except for the first `inherited_taps`.
    ///
    /// # Errors
    /// Fails if KVM or a tap is unavailable.
    pub fn open(
        config: &DomainConfig,
        inherited_taps: usize,
        lease: Lease,
    ) -> Result<Self, MachineError> {
        let mut interfaces = Vec::new();
        for (index, interface) in config.interfaces.iter().enumerate() {
            let (is_inherited, pairs) = (index < inherited_taps, config.queue_pairs(interface));
            let queues =
                if is_inherited { Ok(Vec::new()) } else { Tap::open(&interface.tap, pairs) };
            let queues = queues.map_err(|error| {
                let field = format!("interfaces[{index}].tap");
                FieldError::new(field, error, "an existing tap device that is not in use")
            })?;
            let is_virtio = interface.model == InterfaceModel::Virtio && !config.xen;
            let vhost = (config.vhost_net && is_virtio).then(|| open_vhost(&interface.tap, pairs));
            let vhost = vhost.transpose().unwrap_or_else(|error| {
                tracing::warn!(%error, "vhost-net is unavailable: the network will be slower");
                None
            });
            interfaces.push(HostInterface { queues, is_inherited, vhost });
        }
        let has_udp_segmentation = has_udp_segmentation(config, &interfaces);
        let kvm = kvm("opening /dev/kvm", Kvm::new())?;
        Ok(Self {
            kvm,
            lease,
            tpm: None,
            interfaces,
            has_udp_segmentation,
            inherited: Mutex::default(),
        })
    }

    /// Adds the emulator for the domain's TPM.
    pub fn add_tpm(&mut self, emulator: Emulator) {
        self.tpm = Some(Arc::new(Mutex::new(emulator)));
    }

    /// All queues of all taps, for the next VMM process.
    pub(crate) fn taps(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        self.interfaces.iter().flat_map(|interface| &interface.queues).map(AsFd::as_fd)
    }

    /// Adopts the previous VMM process's [taps](Self::taps), and its `files`: guest memory followed
    /// by the volumes.
    pub(crate) fn inherit(
        &mut self,
        config: &DomainConfig,
        taps: Vec<OwnedFd>,
        files: Vec<OwnedFd>,
    ) -> Result<(), FieldError> {
        let pairs = config.interfaces.iter().map(|interface| config.queue_pairs(interface));
        let inherited = self.interfaces.iter_mut().zip(pairs).filter(|(it, _)| it.is_inherited);
        let inherited: Vec<_> = inherited.collect();
        let expected: usize = inherited.iter().map(|(_, pairs)| pairs).sum();
        if taps.len() != expected {
            return Err(FieldError::new("tap queues", taps.len(), expected.to_string()));
        }
        let mut taps = taps.into_iter().map(Tap::from);
        for (interface, pairs) in inherited {
            interface.queues = taps.by_ref().take(pairs).collect();
        }
        *self.inherited.get_mut() = files.into();
        Ok(())
    }

    /// Takes the next inherited file, for the configuration field `at`.
    pub(super) fn take_inherited(&self, at: &str) -> Result<File, FieldError> {
        let file = self.inherited.lock().pop_front().map(File::from);
        file.ok_or_else(|| FieldError::new(at, "not received", "a file of the previous VMM"))
    }

    /// Whether the previous VMM process had the interface at this index.
    pub(super) fn is_inherited(&self, index: usize) -> bool {
        self.interfaces[index].is_inherited
    }

    /// The host's side of the interface at this index.
    pub(super) fn link(&self, config: &DomainConfig, index: usize) -> HostLink {
        let (interface, host) = (&config.interfaces[index], &self.interfaces[index]);
        let mut link = HostLink::new(Arc::new(host.queues[0].clone()), interface.ip_addresses());
        link.lease = self.lease.clone();
        link.is_inherited = host.is_inherited;
        link.has_udp_segmentation = self.has_udp_segmentation;
        if interface.unmetered {
            link.counters = NetCounters::unmetered().into();
        }
        link
    }

    /// The vhost-net instances of the interface at this index, if it has any.
    pub(super) fn vhost(&self, index: usize) -> Option<Vhost> {
        let host = &self.interfaces[index];
        let (pairs, statistics) = host.vhost.clone()?;
        Some(Vhost::new(pairs.into_iter().zip(host.queues.clone()).collect(), statistics))
    }
}

/// Whether taps support UDP segmentation, if an interface offers it. The probe changes a tap's
/// offloads, so it does not use an inherited one.
fn has_udp_segmentation(config: &DomainConfig, interfaces: &[HostInterface]) -> bool {
    if !config.interfaces.iter().any(|interface| config.is_multi_queue(interface)) {
        return true;
    }
    let own = interfaces.iter().find_map(|interface| interface.queues.first());
    tap::has_udp_segmentation(own.map(Tap::file)).unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot probe UDP segmentation offload: the network may be slower");
        false
    })
}

fn open_vhost(tap: &str, pairs: usize) -> io::Result<(Vec<VhostQueuePair>, TapStatistics)> {
    let instances = (0..pairs).map(|_| VhostQueuePair::open()).collect::<io::Result<_>>()?;
    Ok((instances, TapStatistics::open(tap)?))
}

#[cfg(test)]
impl HostDevices {
    /// A placeholder for tests that do not create a machine.
    pub(crate) fn unusable() -> Self {
        let file = std::fs::File::open("/dev/null").unwrap();
        // SAFETY: the descriptor is valid, and ownership is transferred. It is not a KVM
        // descriptor, so every ioctl on it fails.
        let kvm = unsafe {
            std::os::fd::FromRawFd::from_raw_fd(std::os::fd::IntoRawFd::into_raw_fd(file))
        };
        Self {
            kvm,
            lease: Lease::default(),
            tpm: None,
            interfaces: Vec::new(),
            has_udp_segmentation: true,
            inherited: Mutex::default(),
        }
    }
}
