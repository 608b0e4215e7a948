//! Reused names, the settings that return with a disk, and transfers. The clock stands still unless
//! a backup is made, so no test can depend on it.

mod devices;
mod names;
mod settings;
mod transfers;

use drover_proto::v1::{
    CloudInit, DomainSpec, Firmware, ImageDetails, ImageKind, OperationState, RestoreAsDomain,
    Tenant,
};
use drover_types::{BackupId, DomainId, ImageId, Reason, SnapshotId, TenantId};

use super::harness::{MIB, ended, new_domain, split};
use super::obedient::Obedient;
use crate::model::{DomainRecord, ImageRecord, OperationRecord, TENANT_LABEL};
use crate::store::Txn;
use crate::workflows::backup::{manage, recreate, restore};
use crate::workflows::billing::{admission, tenant};
use crate::workflows::domain::create::NewDomain;
use crate::workflows::domain::reinstall::{Reinstall, reinstall_and_start};
use crate::workflows::domain::snapshot::{create_snapshot, restore_with_restart};
use crate::workflows::domain::update::{Fields, update_domain};
use crate::workflows::{AcceptedOperation, Context, Refusal, network};

fn vm() -> DomainId {
    DomainId::trusted("vm")
}

fn seed(name: &str) -> CloudInit {
    CloudInit {
        host_name: name.into(),
        ssh_authorized_keys: vec![format!("ssh-ed25519 AAAA {name}")],
        user_data: format!("#!/bin/sh\necho {name}\n"),
    }
}

fn reason(refusal: Refusal) -> Reason {
    match refusal {
        Refusal::Precondition { reason, .. } => reason,
        Refusal::NotFound { .. } => Reason::NotFound,
        Refusal::Invalid { .. } => Reason::InvalidField,
        Refusal::Busy { .. } => Reason::OperationRunning,
        other => panic!("{other:?}"),
    }
}

/// A snapshot or a backup of `vm`.
enum Saved {
    Snapshot,
    Backup(BackupId),
}

/// The tenant `acme` runs `vm`, which was installed from the image `linux`.
struct Shop(Obedient);

impl Shop {
    fn new() -> Self {
        let mut shop = Self(Obedient::new(&["a"]));
        shop.0.sim.raise_version();
        shop.add_image("linux", "linux", Firmware::Bios);
        shop.add_image("win", "windows", Firmware::Uefi);
        shop.add_tenant("acme");
        shop.0.domain("vm", "a", "ssd", |spec| {
            spec.disks[0].image = "images/linux".into();
            spec.boot = Some(Default::default());
            spec.boot.iter_mut().for_each(|boot| boot.set_firmware(Firmware::Bios));
            spec.cloud_init = Some(seed("acme"));
            spec.labels.insert(TENANT_LABEL.into(), "acme".into());
        });
        shop
    }

    fn commit(&mut self, txn: &Txn) {
        assert!(self.0.sim.commit(txn));
    }

    /// Replaces any image with this id by a new one.
    fn add_image(&mut self, id: &str, os_family: &str, firmware: Firmware) {
        self.commit(&Txn::new().delete::<ImageRecord>(id));
        let (os_family, firmware) = (os_family.to_owned(), firmware.into());
        let image = ImageRecord {
            id: id.into(),
            digest: format!("{:064}", self.0.sim.state.revision()),
            size_bytes: MIB,
            kind: if os_family.is_empty() { ImageKind::Iso } else { ImageKind::Disk }.into(),
            details: Some(ImageDetails { os_family, firmware, ..ImageDetails::default() }),
            ..ImageRecord::default()
        };
        self.commit(&Txn::new().put(&image));
    }

    fn add_tenant(&mut self, id: &str) {
        let id = TenantId::trusted(id);
        self.0.sim.with(|cx| tenant::create(cx, &id, &Tenant::default())).unwrap();
    }

    fn vm(&self) -> DomainRecord {
        self.0.sim.domain("vm")
    }

    fn spec(&self) -> DomainSpec {
        self.vm().spec.unwrap()
    }

    fn edit(&mut self, change: impl FnOnce(&mut DomainRecord)) {
        let mut domain = self.vm();
        change(&mut domain);
        self.commit(&Txn::new().put(&domain));
    }

    /// Makes a call that starts no operation, with the checks of the API.
    fn call(
        &mut self,
        call: impl FnOnce(&Context<'_>) -> Result<Txn, Refusal>,
    ) -> Result<(), Reason> {
        let admitted = |cx: &Context<'_>| network::admit(cx, admission::admit(cx, call(cx)?)?);
        self.0.sim.with(|cx| Ok((admitted(cx)?, ()))).map_err(reason)
    }

    fn begin(
        &mut self,
        call: impl FnOnce(&Context<'_>) -> Result<AcceptedOperation, Refusal>,
    ) -> Result<OperationRecord, Reason> {
        self.0.sim.with(|cx| call(cx).map(split)).map_err(reason)
    }

    /// Runs an operation, which must succeed if it is accepted.
    #[track_caller]
    fn run(
        &mut self,
        call: impl FnOnce(&Context<'_>) -> Result<AcceptedOperation, Refusal>,
    ) -> Result<(), Reason> {
        let begun = self.begin(call)?;
        self.0.work();
        assert_eq!(ended(&self.0.sim.operation(&begun.id)), (OperationState::Succeeded, "".into()));
        Ok(())
    }

    fn back_up(&mut self) -> BackupId {
        BackupId::trusted(&self.0.back_up("vm").backup)
    }

    fn save(&mut self) -> [Saved; 2] {
        self.run(|cx| create_snapshot(cx, &SnapshotId::trusted("s"), &vm())).unwrap();
        [Saved::Snapshot, Saved::Backup(self.back_up())]
    }

    fn restore(&mut self, saved: &Saved) -> Result<(), Reason> {
        self.run(|cx| match saved {
            Saved::Snapshot => restore_with_restart(cx, &SnapshotId::trusted("s"), &[]),
            Saved::Backup(id) => restore::restore_backup(cx, id, true, &[]),
        })
    }

    fn reinstall(&mut self, image: Option<&str>, how: Reinstall) -> Result<(), Reason> {
        let how = Reinstall { image: image.map(ImageId::trusted), ..how };
        self.run(|cx| Ok(reinstall_and_start(cx, &vm(), &how)?.accepted))
    }

    /// The domain that a restore would create.
    fn recreate(&self, id: &BackupId, how: &RestoreAsDomain) -> Result<DomainRecord, Reason> {
        let world = self.0.sim.world();
        let cx = self.0.sim.context(&world);
        let backup = &manage::complete(&world, id).map_err(reason)?.value;
        let (_, spec) = recreate::request(&world, backup, how).map_err(reason)?;
        let contract = recreate::chosen_plan(how);
        let new = NewDomain { spec, contract, ..new_domain("new", None) };
        let begun = recreate::recreate(&cx, backup, new, how.new_identity).map_err(reason)?;
        let domains: Vec<DomainRecord> = begun.txn.records().collect();
        Ok(domains[0].clone())
    }

    fn transfer(&mut self, tenant: &str) -> Result<(), Reason> {
        let labels = [(TENANT_LABEL.to_owned(), tenant.to_owned())].into();
        let (spec, fields) =
            (DomainSpec { labels, ..<_>::default() }, Fields { labels: true, ..<_>::default() });
        self.call(|cx| update_domain(cx, &vm(), &spec, fields, ""))
    }
}
