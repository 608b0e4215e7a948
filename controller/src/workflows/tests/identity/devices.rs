//! The kinds of disks and network cards: when they change, and the content that they follow.

use drover_proto::agent::v1::Hello;
use drover_proto::store::v1::PendingSystem;
use drover_proto::v1::DiskBus::{self, Sata, Scsi};
use drover_proto::v1::InterfaceModel::{self, E1000};
use drover_proto::v1::{
    ClusterPolicy, Disk, GuestSystem, NetworkInterface, Platform, RestoredSystem, SystemSettings,
};
use drover_types::{NodeId, VolumeId};

use super::*;
use crate::model::ResourceKind;
use crate::version::ClusterVersion;
use crate::workflows::account::volume;
use crate::workflows::domain::attach::{AttachOptions, attach_volume};
use crate::workflows::domain::create::create_domain;
use crate::workflows::domain::hot_add::add_interface;
use crate::workflows::domain::reinstall::reinstall_domain;
use crate::workflows::domain::resize::{Resize, resize_domain};
use crate::workflows::domain::restart::restart_domain;
use crate::workflows::domain::save::save_domain;
use crate::workflows::domain::set_system::{self, set_system};
use crate::workflows::domain::start::start_domain;
use crate::workflows::domain::stop::stop_domain;
use crate::workflows::node::{policy, registry};
use crate::workflows::storage::volumes::NewVolume;
use crate::workflows::tests::harness::hello;

const BLK: DiskBus = DiskBus::Unspecified;
const NET: InterfaceModel = InterfaceModel::Unspecified;
const UUID: &str = "324e6eaf-d1d1-4bf6-bf41-b9bb6c91fb87";

type Kinds = (Vec<DiskBus>, Vec<InterfaceModel>);

fn kinds(spec: &DomainSpec) -> Kinds {
    let buses = spec.disks.iter().filter(|disk| disk.has_bus()).map(Disk::bus);
    (buses.collect(), spec.interfaces.iter().map(NetworkInterface::model).collect())
}

fn compatible(spec: &mut DomainSpec) {
    spec.disks[0].set_bus(Sata);
    spec.interfaces[0].set_model(E1000);
}

impl Shop {
    /// The nodes `a` and `b` support machine version 7, and `old` version 6. `vm` runs on `a` with this
    /// version, a disk and an interface.
    fn with_version(version: u32, change: impl FnOnce(&mut DomainSpec)) -> Self {
        let mut shop = Self(Obedient::new(&["a", "b", "old"]));
        for (node, machine_version) in [("a", 7), ("b", 7), ("old", 6)] {
            let hello = Hello {
                machine_version,
                supports_failover: true,
                import_version: 1,
                ..hello(node, "boot-1")
            };
            let register =
                |cx: &Context<'_>| registry::register(cx, &NodeId::trusted(node), &hello);
            shop.0.sim.with(|cx| Ok((register(cx)?.unwrap_or_default(), ()))).unwrap();
        }
        shop.set_version(version);
        shop.add_image("linux", "linux", Firmware::Bios);
        shop.add_tenant("acme");
        shop.0.domain("vm", "a", "ssd", |spec| {
            (spec.disks[0].image, spec.boot) = ("images/linux".into(), Some(Default::default()));
            spec.interfaces =
                vec![NetworkInterface { mac: "52:54:00:00:00:01".into(), ..<_>::default() }];
            spec.labels.insert(TENANT_LABEL.into(), "acme".into());
            change(spec);
        });
        shop
    }

    fn set_version(&mut self, machine_version: u32) {
        let policy = ClusterPolicy { machine_version, ..ClusterPolicy::default() };
        self.0.sim.with(|cx| Ok((policy::set_policy(cx, &policy, "")?, ()))).unwrap();
    }

    /// The kinds in the assignment of the domain's node.
    fn assigned(&self) -> Kinds {
        let assignment = self.0.sim.assignment(&self.vm().node, "vm").unwrap();
        let buses = assignment.disks.iter().filter(|disk| !disk.uefi_variables).map(|it| it.bus());
        (buses.collect(), kinds(assignment.spec.as_ref().unwrap()).1)
    }

    /// Updates all devices.
    fn request(&mut self, bus: DiskBus, model: InterfaceModel) -> Result<(), String> {
        let mut spec = self.spec();
        spec.disks.iter_mut().for_each(|disk| disk.set_bus(bus));
        spec.interfaces.iter_mut().for_each(|nic| nic.set_model(model));
        let fields = Fields { disk_buses: true, interface_models: true, ..Fields::default() };
        let updated = self.0.sim.with(|cx| Ok((update_domain(cx, &vm(), &spec, fields, "")?, ())));
        updated.map_err(|refusal| refusal.to_string())
    }

    fn switch(&mut self, bus: DiskBus, model: InterfaceModel) {
        let (disk_bus, interface_model) = (bus.into(), model.into());
        let system =
            SystemSettings { disk_bus, interface_model, ..set_system::settings(&self.spec()) };
        let pending = PendingSystem { system: Some(system), ..PendingSystem::default() };
        assert_eq!(
            set_system::changes_only_devices(&self.vm(), &pending),
            (bus, model) != (BLK, NET)
        );
        self.run(|cx| Ok(set_system(cx, &vm(), pending)?.accepted)).unwrap();
    }

    fn restart(&mut self) {
        self.run(|cx| restart_domain(cx, &vm(), 0, false)).unwrap();
    }

    /// Attaches a new volume of the tenant, which is created on this node.
    fn attach(&mut self, id: &str, node: &str, bus: DiskBus) -> Result<(), String> {
        let (id, node) = (VolumeId::trusted(id), Some(NodeId::trusted(node)));
        let (pool, image) = ("ssd".into(), String::new());
        let new =
            NewVolume { id: id.clone(), pool, size_bytes: 1 << 30, image, node, domain: None };
        let (view, acme) = (self.0.sim.view(), TenantId::trusted("acme"));
        self.run(|cx| volume::create(cx, &view, &acme, new, "")).unwrap();
        let how = AttachOptions { bus, ..AttachOptions::default() };
        let attached = self.0.sim.with(|cx| Ok((attach_volume(cx, &id, &vm(), &how, "")?, ())));
        self.0.work();
        attached.map_err(|refusal| refusal.to_string())
    }

    /// Creates `data`, a volume of the tenant that prefers virtio-scsi, and attaches it.
    fn attach_preferring_scsi(&mut self, node: &str) {
        let (id, node) = (VolumeId::trusted("data"), Some(NodeId::trusted(node)));
        let (pool, image) = ("ssd".into(), String::new());
        let new =
            NewVolume { id: id.clone(), pool, size_bytes: 1 << 30, image, node, domain: None };
        let (view, acme) = (self.0.sim.view(), TenantId::trusted("acme"));
        self.run(|cx| volume::create(cx, &view, &acme, new, "")).unwrap();
        let mut record = self.0.volume("data");
        record.owner.as_mut().unwrap().prefer_scsi = true;
        self.commit(&Txn::new().put(&record));
        let how = AttachOptions::default();
        self.0.sim.with(|cx| Ok((attach_volume(cx, &id, &vm(), &how, "")?, ()))).unwrap();
        (0..4).for_each(|_| self.0.wait(100));
    }

    fn create(&mut self, node: &str, change: impl FnOnce(&mut DomainSpec)) -> Result<(), String> {
        let mut new = new_domain("new", Some(node));
        new.spec.disks = vec![Disk { size_bytes: MIB, ..Disk::default() }];
        new.spec.interfaces = vec![NetworkInterface::default()];
        change(&mut new.spec);
        let created = self.0.sim.with(|cx| create_domain(cx, &new).map(split));
        created.map(drop).map_err(|refusal| refusal.to_string())
    }
}

#[track_caller]
fn assert_refused(result: Result<(), String>, reason: &str) {
    let refusal = result.unwrap_err();
    assert!(refusal.contains(reason), "{refusal}");
}

#[test]
fn each_setting_needs_machine_version_7_and_a_node_with_it() {
    type Change = fn(&mut DomainSpec);
    let settings: [(Change, &str); 5] = [
        (|spec| spec.disks[0].set_bus(Scsi), "disks[0].bus"),
        (|spec| spec.disks[0].serial = "WD-1".into(), "disks[0].serial"),
        (|spec| spec.interfaces[0].set_model(E1000), "interfaces[0].model"),
        (|spec| spec.interfaces[0].pci_bus = 1, "interfaces[0].pci_bus"),
        (|spec| spec.smbios_uuid = UUID.into(), "smbios_uuid"),
    ];
    let mut shop = Shop::with_version(6, |_| {});
    for (change, field) in settings {
        assert_refused(shop.create("a", change), &format!("domain.spec.{field}: "));
    }
    assert_refused(shop.request(Sata, NET), "machine-version=7");
    shop.request(DiskBus::Virtio, InterfaceModel::Virtio).unwrap();
    shop.attach("data", "b", DiskBus::Virtio).unwrap();
    assert_eq!(shop.0.sim.world().version(), ClusterVersion::Cloud);
    shop.set_version(7);
    assert_eq!(shop.0.sim.world().version(), ClusterVersion::Devices);
    for (change, _) in settings {
        assert_refused(shop.create("old", change), "does not support machine version 7");
    }
    for (change, _) in &settings[..4] {
        let on_xen = |spec: &mut DomainSpec| {
            spec.set_platform(Platform::Xen);
            change(spec);
        };
        assert_refused(shop.create("a", on_xen), "a Xen guest");
    }
    assert_refused(shop.attach("more", "a", Sata), "restart it first");
    shop.request(Sata, NET).unwrap();
    assert_refused(
        shop.0.sim.migrate("vm", "old").map(drop).map_err(|it| it.to_string()),
        "version 7",
    );
    shop.set_version(6);
    shop.restart();
    assert_eq!((shop.vm().machine_version, shop.assigned().0), (7, vec![Sata, Sata]));
}

#[test]
fn a_guest_keeps_its_devices_until_it_boots_again() {
    let mut shop = Shop::with_version(7, compatible);
    let seed_bus = |shop: &Shop| shop.0.sim.assignment(&shop.vm().node, "vm").unwrap().seed_bus();
    shop.request(DiskBus::Virtio, NET).unwrap();
    assert_eq!(shop.spec().disks[0].next_bus(), DiskBus::Virtio);
    shop.0.sim.migrate("vm", "b").unwrap();
    shop.0.work();
    shop.run(|cx| save_domain(cx, &vm())).unwrap();
    shop.request(BLK, NET).unwrap();
    shop.run(|cx| start_domain(cx, &vm(), false)).unwrap();
    assert_eq!((shop.vm().node.as_str(), seed_bus(&shop)), ("b", Sata));
    assert_eq!(shop.assigned(), (vec![Sata], vec![E1000]));
    shop.restart();
    assert_eq!((shop.assigned(), seed_bus(&shop)), ((vec![BLK], vec![NET]), BLK));

    let before = shop.spec();
    shop.request(Scsi, E1000).unwrap();
    shop.request(BLK, NET).unwrap();
    assert_eq!(shop.spec(), before, "the present kinds cancel a change");
    shop.run(|cx| stop_domain(cx, &vm(), 0)).unwrap();
    shop.request(Scsi, E1000).unwrap();
    assert_eq!(kinds(&shop.spec()), (vec![Scsi], vec![E1000]));
}

#[test]
fn the_seed_is_no_scsi_disk_in_linux() {
    for (system, bus) in [(GuestSystem::Unspecified, BLK), (GuestSystem::Windows, Scsi)] {
        let shop = Shop::with_version(7, |spec| {
            spec.set_guest_system(system);
            spec.disks[0].set_bus(Scsi);
        });
        assert_eq!(shop.0.sim.assignment("a", "vm").unwrap().seed_bus(), bus);
    }
}

#[test]
fn later_devices_follow_the_first() {
    let mut shop = Shop::with_version(7, compatible);
    shop.attach("here", "a", BLK).unwrap();
    shop.attach("fast", "a", DiskBus::Virtio).unwrap();
    shop.attach("moved", "b", Scsi).unwrap();
    let add =
        |shop: &mut Shop, nic: NetworkInterface| shop.begin(|cx| add_interface(cx, &vm(), &nic));
    let on_bus = || NetworkInterface { pci_bus: 6, slot: 18, ..NetworkInterface::default() };
    assert_eq!(add(&mut shop, on_bus()).err(), Some(Reason::InvalidField));
    shop.run(|cx| stop_domain(cx, &vm(), 0)).unwrap();
    add(&mut shop, on_bus()).unwrap();
    assert_eq!(add(&mut shop, on_bus()).err(), Some(Reason::InvalidField));
    assert_eq!(shop.assigned(), (vec![Sata, Sata, BLK, Scsi], vec![E1000, E1000]));
    let added = &shop.spec().interfaces[1];
    assert_eq!((added.pci_bus, added.slot, shop.0.volume("fast").slot), (6, 18, 18));
}

#[test]
fn the_kinds_return_with_the_first_disk() {
    let mut shop = Shop::with_version(7, |spec| {
        compatible(spec);
        spec.disks[0].serial = "WD-1".into();
        spec.disks.push(Disk {
            pool: "ssd".into(),
            size_bytes: MIB,
            bus: Scsi.into(),
            ..<_>::default()
        });
    });
    let all = shop.save();
    shop.switch(BLK, NET);
    assert_eq!(shop.assigned(), (vec![Sata, Scsi], vec![E1000]), "unspecified keeps them");
    shop.attach("later", "a", DiskBus::Virtio).unwrap();
    for saved in &all {
        shop.switch(DiskBus::Virtio, InterfaceModel::Virtio);
        assert_eq!(shop.assigned(), (vec![BLK; 3], vec![NET]));
        shop.request(Scsi, NET).unwrap();
        shop.restore(saved).unwrap();
        assert_eq!(shop.assigned(), (vec![Sata, Scsi, Sata], vec![E1000]));
    }
    shop.reinstall(Some("linux"), Reinstall { disk: 1, ..Reinstall::default() }).unwrap();
    assert_eq!(shop.assigned(), (vec![Sata, Scsi, Sata], vec![E1000]));
    shop.reinstall(None, Reinstall::default()).unwrap();
    assert_eq!(shop.assigned(), (vec![BLK; 3], vec![NET]));
    assert_eq!(shop.0.sim.assignment("a", "vm").unwrap().disks[0].guest_serial, "WD-1");

    shop.run(|cx| stop_domain(cx, &vm(), 0)).unwrap();
    let (disk_buses, interface_models) = (vec![Scsi.into(), 0], vec![E1000.into()]);
    let system = Some(RestoredSystem { disk_buses, interface_models, ..<_>::default() });
    let how = Reinstall { keep_image: true, system, ..Reinstall::default() };
    shop.run(|cx| reinstall_domain(cx, &vm(), &how)).unwrap();
    assert_eq!(shop.assigned(), (vec![Scsi, BLK, Scsi], vec![E1000]));
}

#[test]
fn an_image_names_the_kinds_for_a_reinstall_and_for_its_installer() {
    let mut shop = Shop::with_version(7, |_| {});
    let mut image = shop.0.sim.world().images.get("linux").unwrap().value.clone();
    image.details.iter_mut().for_each(|details| details.set_disk_bus(Sata));
    shop.commit(&Txn::new().put(&image));
    let mut with_iso = shop.vm();
    let iso = Disk { image: "images/linux".into(), cdrom: true, ..Disk::default() };
    with_iso.spec.iter_mut().for_each(|spec| spec.disks.push(iso.clone()));
    let suggested = set_system::suggestion(&shop.0.sim.world(), &with_iso);
    assert_eq!(suggested, Some(SystemSettings { disk_bus: Sata.into(), ..<_>::default() }));
    shop.reinstall(None, Reinstall::default()).unwrap();
    assert_eq!(shop.assigned(), (vec![Sata], vec![NET]));
}

#[test]
fn a_copy_has_the_kinds_but_not_the_smbios_uuid() {
    let mut shop = Shop::with_version(7, |spec| {
        compatible(spec);
        (spec.smbios_uuid, spec.interfaces[0].pci_bus) = (UUID.into(), 1);
    });
    shop.request(Scsi, NET).unwrap();
    let backup = shop.back_up();
    for (new_identity, uuid) in [(false, UUID), (true, "")] {
        let how = RestoreAsDomain { new_identity, ..RestoreAsDomain::default() };
        let spec = shop.recreate(&backup, &how).unwrap().spec.unwrap();
        assert_eq!((kinds(&spec), spec.disks[0].next_bus), ((vec![Sata], vec![E1000]), 0));
        assert_eq!((spec.smbios_uuid.as_str(), spec.interfaces[0].pci_bus), (uuid, 1));
    }
}

#[test]
fn only_linux_is_resized_while_it_runs() {
    for system in [GuestSystem::Unspecified, GuestSystem::Freebsd, GuestSystem::Other] {
        let mut shop = Shop::with_version(7, |spec| spec.set_guest_system(system));
        let resize = Resize { memory_bytes: 512 * MIB, ..Resize::default() };
        shop.begin(|cx| resize_domain(cx, &vm(), &resize)).unwrap();
        let pending = if system == GuestSystem::Unspecified { 0 } else { 512 * MIB };
        assert_eq!(shop.vm().next_memory_bytes, pending, "{system:?}");
    }
}

#[test]
fn a_resize_names_only_a_device_that_is_known() {
    let mut shop = Shop::with_version(7, compatible);
    shop.attach("fast", "a", DiskBus::Virtio).unwrap();
    shop.attach("other", "a", DiskBus::Scsi).unwrap();
    for (disk, command) in [
        (0, "a SATA disk after a restart"),
        (1, "growpart /dev/vda 1"),
        (2, "from lsblk: growpart /dev/sdX 1"),
    ] {
        let size_bytes = 1100 * MIB;
        let disks = vec![drover_proto::v1::DiskResize { disk, size_bytes, limits: None }];
        let begun = shop.begin(|cx| resize_domain(cx, &vm(), &Resize { disks, ..<_>::default() }));
        shop.0.work();
        let message = shop.0.sim.operation(&begun.unwrap().id).status_message;
        assert!(message.contains(command), "{message}");
    }
}

#[test]
fn a_volume_that_prefers_scsi_has_its_number_as_its_serial() {
    for node in ["a", "b"] {
        let mut shop = Shop::with_version(7, |_| ());
        shop.0.sim.raise_version();
        shop.attach_preferring_scsi(node);
        let number = shop.0.sim.world().resource(ResourceKind::Volume, "data").unwrap().number();
        let assignment = shop.0.sim.assignment("a", "vm").unwrap();
        assert_eq!(assignment.disks[1].guest_serial, number.to_string());
        assert_eq!(shop.assigned().0, [BLK, Scsi]);
        shop.reinstall(None, Reinstall::default()).unwrap();
        assert_eq!(shop.assigned().0, [BLK, Scsi]);
    }
}

#[test]
fn such_a_volume_stays_on_scsi_when_an_earlier_system_is_restored() {
    let mut shop = Shop::with_version(7, |_| ());
    shop.0.sim.raise_version();
    let earlier = shop.0.sim.domain("vm");
    shop.attach_preferring_scsi("a");
    let mut domain = shop.0.sim.domain("vm");
    crate::workflows::domain::system::restore(&mut domain, &earlier);
    assert_eq!(domain.spec.unwrap().disks[1].bus(), Scsi);
}

#[test]
fn a_guest_that_may_lack_scsi_gets_such_a_volume_like_its_first_disk() {
    for (version, bus) in [(6, BLK), (7, Sata)] {
        let mut shop = Shop::with_version(version, |spec| spec.disks[0].set_bus(bus));
        shop.0.sim.raise_version();
        shop.attach_preferring_scsi("a");
        assert_eq!((shop.assigned().0, shop.spec().disks[1].serial.as_str()), (vec![bus; 2], ""));
    }
}
