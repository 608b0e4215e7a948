//! The settings that return with the first disk of a local backup. The cluster's own restores follow
//! `controller/src/workflows/domain/fields.rs`.

use drover_proto::v1::{
    CloudInit, Domain, DomainSpec, GetImageRequest, RestoredSystem,
    image_service_client::ImageServiceClient,
};
use drover_types::UserData;

use super::{Context, identity};
use crate::{
    backup::{Manifest, specification},
    commands::call,
    error::Error,
};

/// cloud-init treats a new instance as a new machine and would regenerate its host keys, causing SSH
/// clients to warn of an attack.
pub(super) const KEEP_HOST_KEYS: &str = "#cloud-config\nssh_deletekeys: false\n";

/// The changes that make a domain fit its restored first disk. `None` changes nothing.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct SystemChanges {
    pub(super) system: Option<RestoredSystem>,
    pub(super) seed: Option<CloudInit>,
}

impl SystemChanges {
    /// Compares the domain with the specification in the backup.
    pub(super) async fn find(
        context: &Context,
        manifest: &Manifest,
        stored: &DomainSpec,
        domain: &Domain,
    ) -> Result<Self, Error> {
        let now = specification::to_json(domain)?.filter(|_| manifest.specification.is_some());
        let Some(now) = now else { return Ok(Self::default()) };
        let mut changes = Self::between(&specification::from_json(&now)?, stored);
        // Another domain's seed is its own.
        changes.seed.take_if(|_| domain.uid != manifest.domain_uid);
        if let Some(system) = changes.system.as_mut().filter(|system| !system.image.is_empty()) {
            let request = GetImageRequest { name: system.image.clone() };
            let image = identity::found(call!(context, ImageServiceClient::get_image, request))?;
            if image.is_some_and(|image| identity::is_later(image.create_time, manifest)) {
                system.image.clear();
            }
        }
        Ok(changes)
    }

    /// A local backup has no instance id. If the domain has a later installation's seed, it gets a new
    /// instance without user data, because that would run on the restored disk.
    fn between(now: &DomainSpec, stored: &DomainSpec) -> Self {
        let system = |spec: &DomainSpec| RestoredSystem {
            guest_system: spec.guest_system,
            firmware: spec.boot.as_ref().map_or(0, |boot| boot.firmware),
            image: spec.disks.first().map(|disk| disk.image.clone()).unwrap_or_default(),
            disk_buses: kinds(spec.disks.iter().filter(|disk| disk.has_bus()).map(|disk| disk.bus)),
            interface_models: kinds(spec.interfaces.iter().map(|nic| nic.model)),
        };
        let [seed, old] = [now, stored].map(|spec| spec.cloud_init.clone().unwrap_or_default());
        let cleaned = UserData::read(old.user_data.as_bytes()).ok();
        let cleaned = cleaned.and_then(|data| data.without_passwords()).unwrap_or_default();
        let harmless = ["", KEEP_HOST_KEYS, old.user_data.as_str(), cleaned.as_str()];
        let is_later = !harmless.contains(&seed.user_data.as_str())
            || seed.ssh_authorized_keys != old.ssh_authorized_keys;
        Self {
            system: Some(system(stored)).filter(|stored| *stored != system(now)),
            seed: is_later.then(|| CloudInit { user_data: KEEP_HOST_KEYS.to_owned(), ..old }),
        }
    }
}

/// Nothing if all are virtio, so that a device that was added since is no change.
fn kinds(all: impl Iterator<Item = i32>) -> Vec<i32> {
    let all: Vec<_> = all.collect();
    if all.iter().all(|kind| *kind == 0) { Vec::new() } else { all }
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::{Disk, DiskBus, GuestSystem};

    use super::*;

    fn with_seed(key: &str, user_data: &str) -> DomainSpec {
        let seed = CloudInit {
            ssh_authorized_keys: vec![key.to_owned()],
            user_data: user_data.to_owned(),
            ..CloudInit::default()
        };
        DomainSpec { cloud_init: Some(seed), ..DomainSpec::default() }
    }

    #[test]
    fn the_disks_buses_return_with_the_backup() {
        let with = |buses: &[DiskBus]| DomainSpec {
            disks: buses.iter().map(|bus| Disk { bus: (*bus).into(), ..Disk::default() }).collect(),
            ..DomainSpec::default()
        };
        let virtio = DiskBus::Unspecified;
        assert_eq!(SystemChanges::between(&with(&[virtio; 2]), &with(&[virtio])).system, None);
        let changes = SystemChanges::between(&with(&[virtio; 2]), &with(&[DiskBus::Sata, virtio]));
        assert_eq!(Vec::from_iter(changes.system.unwrap().disk_buses()), [DiskBus::Sata, virtio]);
    }

    #[test]
    fn only_a_later_installation_changes_the_settings() {
        let stored = with_seed("old", "#cloud-config\npassword: secret\npackages: [a]\n");
        let after_password_change = with_seed("old", "#cloud-config\npackages: [a]\n");
        for now in [&stored, &after_password_change] {
            assert_eq!(SystemChanges::between(now, &stored), SystemChanges::default());
        }
        let mut later = with_seed("new", "#!/bin/sh\nmkfs /dev/vdb\n");
        later.set_guest_system(GuestSystem::Windows);
        let seed = with_seed("old", KEEP_HOST_KEYS).cloud_init;
        let expected = SystemChanges { system: Some(RestoredSystem::default()), seed };
        assert_eq!(SystemChanges::between(&later, &stored), expected);
    }
}
