//! The effect of each successful call on the model.

use drover_proto::Method as M;
use drover_proto::v1::{DiskBus, InterfaceModel};
use serde_json::Value;

use super::{Customer, Disk, Image, Model, Product, System, Vps};
use crate::billing::{items, text};
use crate::model::sim::BLANK;
use crate::model::{DAY, number};

pub(super) const TRAFFIC: &str = "SUSPENSION_CAUSE_TRAFFIC";
const ABUSE: &str = "SUSPENSION_CAUSE_ABUSE";
const BILLING: &str = "SUSPENSION_CAUSE_BILLING";

impl Model {
    /// `answer` is the response, or the finished operation. Most calls change nothing that the
    /// model knows, and the invariants then check exactly that.
    pub(in crate::model) fn apply(&mut self, caller: &str, method: M, r: &Value, answer: &Value) {
        let name = text(&r["name"]);
        match method {
            M::OrderDomain => self.order(caller, r),
            M::CreateDomain | M::RecreateDomain => self.create(&r["domain"]),
            M::UpdateDomain => self.update(&r["domain"], &text(&r["updateMask"])),
            M::ReinstallDomain => self.reinstall(r),
            M::ChangePlan => self.change_plan(r),
            M::CreateSnapshot => drop(self.snapshots.insert(name, self.vps(&r["domain"]).clone())),
            M::DeleteSnapshot => drop(self.snapshots.remove(&name)),
            M::RestoreSnapshot => {
                let then = self.restored_part(&self.snapshots[&name], r);
                self.same_vps(&then).restore(&then);
            }
            M::CreateBackup if self.tenants.contains_key(caller) => {
                self.vps_mut(&r["domain"]).backups_made += 1;
                self.usage.entry(caller.into()).or_default()[1] += 1;
            }
            M::RestoreBackup => self.restore_backup(r),
            // A failed backup has a name, but no content.
            M::DeleteBackup if self.backups.contains_key(&name) => {
                self.backups.get_mut(&name).unwrap().is_deleted = true;
            }
            M::RebuildNode => {
                for rebuilt in items(&answer["domains"]) {
                    self.vps_mut(&rebuilt["domain"]).is_rebuild_requested = true;
                }
            }
            _ if self.vpses.contains_key(&name) => self.change_vps(method, r),
            _ => self.change_account(caller, method, r, answer),
        }
        self.apply_settings(method, r, answer);
        caller.clone_into(&mut self.last_caller);
    }

    fn change_vps(&mut self, method: M, r: &Value) {
        let (now, vps) = (self.now, self.vps_mut(&r["name"]));
        vps.was_running = false;
        match method {
            M::DeleteDomain => vps.deletion = Some(now),
            M::TerminateDomain => {
                let period = text(&r["undoPeriod"]).trim_end_matches('s').parse().ok();
                let due = now + period.unwrap_or(7 * DAY);
                vps.deletion = Some(vps.deletion.map_or(due, |earlier| earlier.min(due)));
            }
            M::UndoTermination => vps.deletion = None,
            M::SuspendDomain => {
                let cause = r["cause"].as_str().unwrap_or(BILLING);
                vps.suspensions.retain(|other| other != cause);
                vps.suspensions.push(cause.into());
            }
            M::UnsuspendDomain => {
                let default = if vps.suspensions == [TRAFFIC] { TRAFFIC } else { BILLING };
                vps.suspensions.retain(|cause| cause != r["cause"].as_str().unwrap_or(default));
            }
            M::IsolateDomain | M::EndIsolation => vps.is_isolated = method == M::IsolateDomain,
            M::ResizeDomain => {
                vps.size = (number(&r["vcpus"]), number(&r["memoryBytes"]));
                vps.disks[0].size_bytes = number(&r["disks"][0]["sizeBytes"]);
            }
            M::SetScheduledBackups => vps.has_bought_backups = r["enabled"] == true,
            M::AddAddress
            | M::RemoveAddress
            | M::AddInterface
            | M::RemoveInterface
            | M::SetAliasAddresses => vps.addresses = None,
            M::SetSystem => {
                vps.system.firmware = text(&r["system"]["firmware"]);
                vps.system.is_windows = r["system"]["guestSystem"] == "GUEST_SYSTEM_WINDOWS";
                let (bus, model) = &mut vps.system.kinds;
                *bus =
                    DiskBus::from_str_name(&text(&r["system"]["diskBus"])).unwrap_or(*bus).stored();
                let given = InterfaceModel::from_str_name(&text(&r["system"]["interfaceModel"]));
                *model = given.unwrap_or(*model).stored();
            }
            M::EjectBackup => vps.extra_disk = None,
            _ => {}
        }
    }

    /// The calls that do not name a VPS.
    fn change_account(&mut self, caller: &str, method: M, r: &Value, answer: &Value) {
        let (name, customer) = (text(&r["name"]), self.tenants.get(caller).cloned());
        let tenant = |name: &Value| text(name).replace("tenants/", "");
        match method {
            M::CreateTenant => {
                let (tenant, serial) = (tenant(&answer["name"]), self.next_serial());
                self.customers.push(Customer { tenant: tenant.clone(), serial });
                self.tenants.insert(tenant.clone(), Customer { tenant, serial });
            }
            M::UpdateTenant if r["updateMask"] == "spendingLimit" => {
                let limit = r["tenant"]["spendingLimit"].clone();
                self.spending_limits.insert(tenant(&answer["name"]), limit);
            }
            M::UpdateTenant => {
                self.quotas.insert(tenant(&answer["name"]), r["tenant"]["quota"].clone());
            }
            M::DeleteTenant => {
                self.quotas.remove(&tenant(&r["name"]));
                let gone = self.tenants.remove(&tenant(&r["name"])).unwrap();
                self.owners.retain(|name, owner| *owner != gone || name.starts_with("operations/"));
            }
            M::CreatePlan | M::UpdatePlan => {
                let new = (self.next_serial(), Vec::new());
                self.plans.entry(text(&answer["name"])).or_insert(new).1.push(r["plan"].clone());
            }
            M::TakeOverCluster => self.awaits_takeover = false,
            M::DeletePlan => drop(self.plans.remove(&name)),
            M::ImportImage | M::DownloadImage | M::CreateImage | M::CaptureImage => {
                let image = if answer["image"].is_object() { &answer["image"] } else { answer };
                let serial = self.next_serial();
                let then = self.snapshots.get(&text(&r["snapshot"]));
                let then = then.or_else(|| self.vpses.get(&text(&r["domain"])));
                let image = Image {
                    serial,
                    owner: customer,
                    content: then.map_or_else(
                        || text(&image["digest"]),
                        |then| then.disks[0].content.clone(),
                    ),
                    size_bytes: number(
                        image.get("allocatedBytes").unwrap_or_else(|| &image["sizeBytes"]),
                    ),
                    system: then.map(|then| then.system.clone()).unwrap_or_default(),
                };
                self.images.insert(name, image);
            }
            M::DeleteImage => drop(self.images.remove(&name)),
            M::CreateVolume => {
                let volume = text(&r["volume"]["name"]);
                let disk = Disk { volume: volume.clone(), ..self.new_disk(&r["volume"]) };
                self.owners.extend(customer.map(|customer| (volume.clone(), customer)));
                self.detached.insert(volume, disk);
            }
            M::ResizeVolume => {
                let disk = self.disks_mut().find(|disk| disk.volume == name).unwrap();
                disk.size_bytes = number(&r["sizeBytes"]);
            }
            M::DeleteVolume => drop(self.detached.remove(&name)),
            M::AttachVolume => {
                let disk = self.detached.remove(&name).unwrap();
                self.vps_mut(&r["domain"]).disks.push(disk);
            }
            M::DetachVolume => {
                for vps in self.vpses.values_mut() {
                    for disk in vps.disks.extract_if(.., |disk| disk.volume == name) {
                        let last_owner = Some(vps.owner.clone());
                        self.detached.insert(name.clone(), Disk { last_owner, ..disk });
                    }
                }
            }
            M::CreateNetwork
            | M::CreateFloatingAddress
            | M::CreateSshKey
            | M::CreateSharedFirewall
            | M::CreatePlacementGroup => {
                self.owners.extend(customer.map(|customer| (text(&answer["name"]), customer)));
            }
            M::DeleteNetwork | M::DeleteFloatingAddress | M::DeleteSshKey => {
                self.owners.remove(&name);
            }
            _ => {}
        }
    }

    pub(super) fn vps(&self, name: &Value) -> &Vps {
        &self.vpses[&text(name)]
    }

    fn vps_mut(&mut self, name: &Value) -> &mut Vps {
        self.vpses.get_mut(&text(name)).unwrap()
    }

    fn same_vps(&mut self, then: &Vps) -> &mut Vps {
        self.vpses.values_mut().find(|vps| vps.uid == then.uid).unwrap()
    }

    /// A disk with the `image` and `sizeBytes` of a request.
    fn new_disk(&mut self, given: &Value) -> Disk {
        let image = self.images.get(&text(&given["image"]));
        let content = image.map_or(BLANK, |image| &image.content).to_owned();
        let size_bytes = number(&given["sizeBytes"]);
        Disk { serial: self.next_serial(), size_bytes, content, ..Disk::default() }
    }

    fn new_system(&self, image: &Value) -> System {
        let system = self.images.get(&text(image)).map(|image| image.system.clone());
        System { image: text(image), instance: None, ..system.unwrap_or_default() }
    }

    /// The newest version of a plan.
    fn product(&self, plan: &Value) -> (Product, Value) {
        let (serial, versions) = &self.plans[&text(plan)];
        let product = Product { plan: text(plan), serial: *serial, version: versions.len() - 1 };
        (product, versions[versions.len() - 1].clone())
    }

    fn order(&mut self, caller: &str, r: &Value) {
        let (product, plan) = self.product(&r["plan"]);
        let mut vps = Vps {
            owner: self.owner_of(&text(&r["tenant"])).unwrap().clone(),
            disks: vec![Disk { size_bytes: number(&plan["diskBytes"]), ..self.new_disk(r) }],
            system: self.new_system(&r["image"]),
            product,
            is_ordered_by_tenant: self.tenants.contains_key(caller),
            size: (number(&plan["vcpus"]), number(&plan["memoryBytes"])),
            ..Vps::default()
        };
        let volumes = items(&r["volumes"]).iter();
        vps.disks.extend(volumes.map(|name| self.detached.remove(&text(name)).unwrap()));
        self.vpses.insert(text(&r["name"]), vps);
    }

    fn create(&mut self, domain: &Value) {
        let spec = &domain["spec"];
        let vps = Vps {
            owner: self.tenants[&text(&spec["labels"]["tenant"])].clone(),
            disks: items(&spec["disks"]).iter().map(|disk| self.new_disk(disk)).collect(),
            system: self.new_system(&spec["disks"][0]["image"]),
            size: (number(&spec["vcpus"]), number(&spec["memoryBytes"])),
            ..Vps::default()
        };
        self.vpses.insert(text(&domain["name"]), vps);
    }

    fn update(&mut self, domain: &Value, mask: &str) {
        let spec = &domain["spec"];
        let buyer = self.tenants.get(&text(&spec["labels"]["tenant"])).cloned();
        let vps = self.vps_mut(&domain["name"]);
        match mask {
            "spec.backup" => vps.policy = spec["backup"].clone(),
            "spec.providerRules" => vps.has_exception = !spec["providerRules"].is_null(),
            _ => {}
        }
        // The buyer gets the disks and the contract, and nothing else of the seller's.
        if let Some(buyer) = buyer.filter(|buyer| *buyer != vps.owner) {
            vps.owner = buyer;
            vps.transfers += 1;
            (vps.has_exception, vps.extra_disk, vps.schedule) = (false, None, None);
            (vps.traffic_bytes, vps.backups_made, vps.has_bought_backups) = (0, 0, false);
            (vps.is_ordered_by_tenant, vps.group) = (false, String::new());
            self.metadata.remove(&text(&domain["name"]));
        }
    }

    fn reinstall(&mut self, r: &Value) {
        let given = r["image"].as_str().unwrap_or_else(|| &self.vps(&r["name"]).system.image);
        let image = Value::from(given);
        let (content, system) = (self.images[given].content.clone(), self.new_system(&image));
        let vps = self.vps_mut(&r["name"]);
        (vps.disks[0].content, vps.system, vps.was_running) = (content, system, false);
    }

    fn change_plan(&mut self, r: &Value) {
        let (product, plan) = self.product(&r["plan"]);
        let paid = self.price(self.vps(&r["name"]));
        let vps = self.vps_mut(&r["name"]);
        vps.size = (number(&plan["vcpus"]), number(&plan["memoryBytes"]));
        let grows = r["keepDisk"] != true && number(&plan["diskBytes"]) > vps.disks[0].size_bytes;
        // The model's prices all have the same number of digits.
        let costs_more = text(&plan["price"]["monthly"]) > text(&paid.1["monthly"]);
        let waits = vps.size != vps.guest_size && paid.1 != plan["price"] && !(grows && costs_more);
        vps.previous_price = waits.then_some(paid);
        (vps.product, vps.addresses) = (product, None);
        vps.has_bought_backups &= plan["backupPrice"].is_object();
        if r["keepDisk"] != true {
            vps.disks[0].size_bytes = number(&plan["diskBytes"]);
        }
    }

    /// A snapshot or backup without the tenant's volumes that the request does not name.
    fn restored_part(&self, then: &Vps, r: &Value) -> Vps {
        let mut part = then.clone();
        part.disks.retain(|disk| {
            !self.owners.contains_key(&disk.volume)
                || items(&r["volumes"]).iter().any(|name| text(name) == disk.volume)
        });
        part
    }

    fn restore_backup(&mut self, r: &Value) {
        let backup = self.backups[&text(&r["name"])].clone();
        let (then, how) = (backup.vps, &r["newDomain"]);
        if r["extraDisk"].is_object() {
            self.same_vps(&then).extra_disk = Some(then.disks[0].content.clone());
            return;
        }
        if how.is_null() {
            let then = self.restored_part(&then, r);
            let vps = self.same_vps(&then);
            vps.restore(&then);
            vps.was_running = false;
            return;
        }
        let is_copy = how["newIdentity"] == true;
        // The abuse desk's decisions hold, whether they were made before or after the backup.
        let last = self.vpses.values().find(|vps| vps.uid == then.uid);
        let last = last.or_else(|| self.last_states.get(&then.uid));
        let states = [&then, last.filter(|last| last.transfers == then.transfers).unwrap_or(&then)];
        let is_isolated = states.iter().any(|vps| vps.is_isolated);
        let is_suspended = states.iter().any(|vps| vps.suspensions.iter().any(|it| it == ABUSE));
        let disk = |old: &Disk| Disk {
            serial: self.next_serial(),
            size_bytes: old.size_bytes,
            content: old.content.clone(),
            has_owner: old.has_owner,
            ..Disk::default()
        };
        let disks = then.disks.iter().map(disk).collect();
        let mut vps = Vps {
            disks,
            system: System { instance: then.system.instance.filter(|_| !is_copy), ..then.system },
            has_exception: then.has_exception && !is_copy,
            owner: then.owner,
            product: then.product,
            size: then.size,
            is_isolated,
            suspensions: Vec::from_iter(is_suspended.then(|| ABUSE.to_owned())),
            policy: then.policy,
            is_ordered_by_tenant: then.is_ordered_by_tenant,
            has_bought_backups: then.has_bought_backups,
            group: then.group,
            ..Vps::default()
        };
        if self.plan(&vps).is_null() && !vps.product.plan.is_empty() {
            vps.product = self.product(&vps.product.plan.into()).0;
        }
        self.vpses.insert(how["name"].as_str().map_or(backup.domain, str::to_owned), vps);
    }
}
