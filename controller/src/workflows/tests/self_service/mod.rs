//! The changes that an owner makes with one call: restarts, rescue, media and the host name.

mod media;
mod rescue;
mod restarts;
mod tpm;

use drover_proto::agent::v1::{Assignment, ObservedState};
use drover_proto::v1::{
    CloudInit, DomainState, GuestSystem, ImageKind, OperationState, VolumeState,
};
use drover_types::{DomainId, HostName, ImageId, Reason};

use super::harness::{MIB, ended, split};
use super::obedient::Obedient;
use crate::model::{DomainRecord, ImageRecord, OperationRecord, VolumeRecord};
use crate::store::Txn;
use crate::workflows::domain::host_name::set_host_name;
use crate::workflows::domain::stop::stop_domain;
use crate::workflows::{AcceptedOperation, Context, Refusal};

const SUCCEEDED: (OperationState, &str) = (OperationState::Succeeded, "");

fn own_seed() -> CloudInit {
    CloudInit {
        host_name: "www".into(),
        ssh_authorized_keys: vec!["ssh-ed25519 AAAA me".into()],
        user_data: "#!/bin/sh\nmkfs.ext4 /dev/vdb\n".into(),
    }
}

/// `vm` runs on `a` with a disk of 8 MiB.
fn cluster() -> Obedient {
    let mut cluster = Obedient::new(&["a", "b"]);
    for (id, kind, mib) in [
        ("debian", ImageKind::Disk, 1),
        ("large", ImageKind::Disk, 16),
        ("huge", ImageKind::Disk, 8192),
        ("installer", ImageKind::Iso, 1),
        ("drivers", ImageKind::Iso, 1),
    ] {
        let (digest, size_bytes) = (format!("{:0>64}", hex::encode(id)), mib * MIB);
        let image =
            ImageRecord { id: id.into(), kind: kind.into(), digest, size_bytes, ..<_>::default() };
        assert!(cluster.sim.commit(&Txn::new().put(&image)));
    }
    cluster.domain("vm", "a", "ssd", |spec| {
        spec.disks[0].image = "images/debian".into();
        (spec.boot, spec.cloud_init) = (None, Some(own_seed()));
    });
    cluster
}

fn image(id: &str) -> ImageId {
    ImageId::trusted(id)
}

fn reason(refusal: Refusal) -> Reason {
    match refusal {
        Refusal::Precondition { reason, .. } => reason,
        Refusal::NotFound { .. } => Reason::NotFound,
        Refusal::Invalid { .. } => Reason::InvalidField,
        Refusal::NoRoomThere { .. } => Reason::NoRoom,
        Refusal::Busy { .. } => Reason::OperationRunning,
        other => panic!("{other:?}"),
    }
}

impl Obedient {
    fn vm(&self) -> DomainRecord {
        self.sim.domain("vm")
    }

    fn assigned(&self) -> Assignment {
        self.sim.assignment(&self.vm().node, "vm").unwrap()
    }

    fn begin(
        &mut self,
        call: impl FnOnce(&Context<'_>, &DomainId) -> Result<AcceptedOperation, Refusal>,
    ) -> Result<OperationRecord, Reason> {
        self.sim.with(|cx| call(cx, &DomainId::trusted("vm")).map(split)).map_err(reason)
    }

    /// Runs the operation to its end, with a new leader before every round of reports.
    #[track_caller]
    fn assert_ends(&mut self, operation: &OperationRecord, expected: (OperationState, &str)) {
        for _ in 0..10 {
            self.sim.another_leader(0);
            self.round();
        }
        let operation = self.sim.operation(&operation.id);
        assert_eq!(ended(&operation), (expected.0, expected.1.to_owned()), "{operation:?}");
        assert_eq!(operation.after_stop, None, "no user data or hash stays in the history");
    }

    #[track_caller]
    fn run(
        &mut self,
        call: impl FnOnce(&Context<'_>, &DomainId) -> Result<AcceptedOperation, Refusal>,
    ) {
        let operation = self.begin(call).unwrap();
        self.assert_ends(&operation, SUCCEEDED);
    }

    fn stop(&mut self) {
        self.run(|cx, id| stop_domain(cx, id, 0));
    }

    fn edit(&mut self, change: impl FnOnce(&mut DomainRecord)) {
        let mut domain = self.vm();
        change(&mut domain);
        self.sim.raise_version();
        assert!(self.sim.commit(&Txn::new().put(&domain)));
    }

    fn volume_ids(&self) -> Vec<String> {
        self.sim.view().all::<VolumeRecord>().map(|row| row.value.id).collect()
    }

    /// Reports the domain in this state, and the volumes that are being created as failed.
    fn fail_new_volumes(&mut self, state: ObservedState) {
        let reports = self.sim.level("a").volumes.into_iter().map(|wanted| {
            let state = if wanted.create { VolumeState::Failed } else { VolumeState::Ready };
            drover_proto::agent::v1::ObservedVolume {
                uid: wanted.uid,
                state: state.into(),
                ..Default::default()
            }
        });
        self.sim.volumes.insert("a".into(), reports.collect());
        self.sim.report("a", vec![self.sim.observed("vm", self.vm().epoch, state)]);
        self.sim.settle();
    }
}

#[test]
fn a_host_name_reaches_the_same_instance_or_is_refused() {
    let mut cluster = cluster();
    let set = |cluster: &mut Obedient| {
        let (id, name) = (DomainId::trusted("vm"), HostName::normalize("Mail.example").unwrap());
        cluster.sim.with(|cx| Ok((set_host_name(cx, &id, &name)?, ()))).map_err(reason)
    };
    let before = cluster.assigned();
    set(&mut cluster).unwrap();
    let after = cluster.assigned();
    assert_eq!((after.instance_id, after.epoch), (before.instance_id, before.epoch));
    let seed = CloudInit { host_name: "mail.example".into(), ..own_seed() };
    assert_eq!(after.spec.unwrap().cloud_init, Some(seed));

    let refused = Err(Reason::NoCloudInit);
    for (body, expected) in [
        ("hostname: other", refused),
        ("packages: [a]\nfqdn: other.example", refused),
        ("preserve_hostname: yes", refused),
        ("preserve_hostname: false\nrsyslog: {hostname: log}", Ok(())),
    ] {
        let seed = CloudInit { user_data: format!("#cloud-config\n{body}\n"), ..own_seed() };
        cluster.edit(|vm| vm.spec.as_mut().unwrap().cloud_init = Some(seed));
        assert_eq!(set(&mut cluster), expected, "{body}");
    }
    cluster.edit(|vm| vm.spec.as_mut().unwrap().set_guest_system(GuestSystem::Windows));
    assert_eq!(set(&mut cluster), refused);
    cluster.edit(|vm| {
        let spec = vm.spec.as_mut().unwrap();
        (spec.guest_system, spec.cloud_init) = (0, None);
    });
    assert_eq!(set(&mut cluster), refused);
}
