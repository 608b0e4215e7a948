//! The model: what customers and staff expect after the calls that have succeeded.
//!
//! It follows the manual, and shares no code with the controller. Objects have serial numbers, so a
//! reused name never matches its predecessor.

mod effects;
mod ordering;
mod verdicts;

use std::collections::BTreeMap;

use serde_json::Value;

use super::DAY;
use super::invariants::replicas::RecentWrites;
use super::sim::Content;
use crate::billing::text;

/// The content of a disk whose host was destroyed.
pub(super) const LOST: &str = "lost";

/// How long the backups stay that a new policy drops.
pub(super) const POLICY_GRACE: u64 = 7 * DAY;

/// The holder of a tenant's name.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Customer {
    pub(super) tenant: String,
    pub(super) serial: u32,
}

impl Customer {
    /// A text in the customer's keys, user data and DNS names.
    pub(super) fn secret(&self) -> String {
        format!("secret{}{}x", self.tenant, self.serial)
    }
}

/// The settings that belong to the content of a first disk.
#[derive(Clone, Debug, Default)]
pub(super) struct System {
    /// As in the API, or empty for direct boot.
    pub(super) firmware: String,
    pub(super) is_windows: bool,
    /// Of the first disk, and of all interfaces. Virtio is unspecified.
    pub(super) kinds: (drover_proto::v1::DiskBus, drover_proto::v1::InterfaceModel),
    pub(super) image: String,
    /// The cloud-init instance id; `None` until a node shows a new one.
    pub(super) instance: Option<String>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Disk {
    pub(super) serial: u32,
    pub(super) volume: String,
    pub(super) size_bytes: u64,
    pub(super) content: Content,
    pub(super) recent: RecentWrites,
    /// The node on which the content was last found.
    pub(super) node: &'static str,
    /// That node has been off since.
    pub(super) is_cut_off: bool,
    /// It is a tenant's volume, and so is its copy in a recreated VPS.
    pub(super) has_owner: bool,
    /// The customer from whose VPS it was detached.
    last_owner: Option<Customer>,
}

/// One version of a plan, as a VPS refers to it.
#[derive(Clone, Debug, Default)]
pub(super) struct Product {
    pub(super) plan: String,
    serial: u32,
    version: usize,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Vps {
    /// Empty until the cluster has listed it.
    pub(super) uid: String,
    pub(super) owner: Customer,
    pub(super) disks: Vec<Disk>,
    pub(super) system: System,
    pub(super) product: Product,
    /// The vCPUs and memory that were sold, even if they wait for a restart.
    pub(super) size: (u64, u64),
    /// The vCPUs and memory that its guest has, or would start with.
    pub(super) guest_size: (u64, u64),
    /// The plan and price that apply until `guest_size` changes.
    pub(super) previous_price: Option<(String, Value)>,
    /// `None` until the cluster has listed new ones.
    pub(super) addresses: Option<Value>,
    /// The content of an attached backup.
    pub(super) extra_disk: Option<Content>,
    /// The provider has exempted it from a rule.
    pub(super) has_exception: bool,
    pub(super) is_isolated: bool,
    /// How often its owner has changed.
    transfers: u32,
    /// The causes, as in the API.
    pub(super) suspensions: Vec<String>,
    /// When it will be deleted.
    pub(super) deletion: Option<u64>,
    /// The present owner's traffic this month, and the allowance that it has reached, if any.
    pub(super) traffic_bytes: u64,
    reached_allowance: Option<u64>,
    /// The present owner's successful backups this month.
    pub(super) backups_made: u64,
    /// Its own backup policy, or null.
    pub(super) policy: Value,
    /// The interval of its schedule, and since when it has had it.
    pub(super) schedule: Option<(u64, u64)>,
    /// How many scheduled backups it keeps, and when that has last changed.
    pub(super) keep_last: Option<u64>,
    pub(super) retention_change: Option<u64>,
    pub(super) is_running: bool,
    /// It ran when its node failed, and no call has concerned it since.
    pub(super) was_running: bool,
    pub(super) is_rebuild_requested: bool,
    pub(super) is_ordered_by_tenant: bool,
    /// Its scheduled backups were switched on.
    pub(super) has_bought_backups: bool,
    /// Its placement group, which may have been deleted, and whether it has joined in this step.
    pub(super) group: String,
    pub(super) has_joined_group: bool,
}

impl Vps {
    pub(super) fn is_in_service(&self) -> bool {
        self.suspensions.is_empty() && self.deletion.is_none()
    }

    /// The VPS in a restored state, if the node that has it `now` is lost.
    pub(super) fn after_loss(&self, now: &Self) -> Self {
        let was_running = self.is_running && now.was_running;
        Self { disks: now.disks.clone(), addresses: None, was_running, ..self.clone() }
    }

    /// Gives the disks that are in a backup or snapshot their content back.
    pub(super) fn restore(&mut self, then: &Self) {
        for (index, disk) in self.disks.iter_mut().enumerate() {
            if let Some(old) = then.disks.iter().find(|old| old.serial == disk.serial) {
                disk.content.clone_from(&old.content);
                if index == 0 {
                    self.system = then.system.clone();
                }
            }
        }
    }
}

#[derive(Clone, Debug)]
pub(super) struct Backup {
    pub(super) serial: u32,
    pub(super) domain: String,
    /// The VPS at that time.
    pub(super) vps: Vps,
    /// The true time.
    pub(super) time: u64,
    pub(super) is_scheduled: bool,
    /// The controller's clock was wrong.
    pub(super) is_misdated: bool,
    pub(super) is_damaged: bool,
    /// A new policy has dropped it, and it must stay until then.
    pub(super) kept_until: u64,
    /// A call has deleted it.
    pub(super) is_deleted: bool,
    /// It has left the target.
    pub(super) is_gone: bool,
}

impl Backup {
    /// Whether it is one of those that retention counts for a VPS.
    pub(super) fn counts_for(&self, vps: &Vps) -> bool {
        let is_good = !(self.is_gone || self.is_deleted || self.is_damaged || self.is_misdated);
        self.vps.uid == vps.uid && self.is_scheduled && is_good
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct Image {
    pub(super) serial: u32,
    /// `None` for the provider's public images.
    pub(super) owner: Option<Customer>,
    pub(super) content: Content,
    pub(super) size_bytes: u64,
    pub(super) system: System,
}

/// A VPS while one customer has it.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Sender {
    pub(super) tenant: String,
    pub(super) domain: String,
    /// The customer's serial number, and the uid.
    pub(super) identity: (u32, String),
    pub(super) earns_allowance: bool,
}

/// Objects are keyed by their names in the API, and tenants by their ids.
#[derive(Clone, Default)]
pub(super) struct Model {
    /// The true time.
    pub(super) now: u64,
    /// The last serial number.
    pub(super) serial: u32,
    pub(super) tenants: BTreeMap<String, Customer>,
    /// Also those who have left.
    pub(super) customers: Vec<Customer>,
    pub(super) quotas: BTreeMap<String, Value>,
    pub(super) spending_limits: BTreeMap<String, Value>,
    /// The caller of this step, if it has succeeded.
    pub(super) last_caller: String,
    pub(super) prices: Value,
    /// The bytes beyond a whole allowance, or all bytes of a VPS that earns its allowance.
    pub(super) charged_traffic: BTreeMap<Sender, u64>,
    /// Each with its tenant's name.
    pub(super) credits: Vec<(String, String)>,
    metadata: BTreeMap<String, Value>,
    pub(super) firewalls: BTreeMap<String, ordering::SharedFirewall>,
    /// The serial number and the versions.
    pub(super) plans: BTreeMap<String, (u32, Vec<Value>)>,
    pub(super) images: BTreeMap<String, Image>,
    pub(super) vpses: BTreeMap<String, Vps>,
    /// When each former VPS was deleted, by uid.
    pub(super) deleted: BTreeMap<String, u64>,
    /// Each of those just before its deletion.
    last_states: BTreeMap<String, Vps>,
    pub(super) detached: BTreeMap<String, Disk>,
    /// The VPS at that time.
    pub(super) snapshots: BTreeMap<String, Vps>,
    pub(super) backups: BTreeMap<String, Backup>,
    /// The owners of tenants' volumes, of operations, and of the resources that have no data.
    pub(super) owners: BTreeMap<String, Customer>,
    /// Each tenant's traffic and backups.
    pub(super) usage: BTreeMap<String, [u64; 2]>,
    pub(super) is_clock_wrong: bool,
    /// The controller's clock has jumped, so retention may pause.
    pub(super) has_clock_jumped: bool,
    /// The cluster was restored, and has not taken over its target.
    pub(super) awaits_takeover: bool,
    pub(super) was_restored: bool,
    /// A VPS was deleted while a tenant's volume in it was on a failed node.
    pub(super) has_lost_volumes_node: bool,
}

impl Model {
    pub(super) fn next_serial(&mut self) -> u32 {
        self.serial += 1;
        self.serial
    }

    /// The plan version of a VPS, or null if the cluster has lost it.
    pub(super) fn plan(&self, vps: &Vps) -> &Value {
        let versions = self.plans.get(&vps.product.plan).map_or(&[][..], |(_, all)| all);
        versions.get(vps.product.version).unwrap_or(&Value::Null)
    }

    /// The name of the plan that a VPS pays for, and its price.
    pub(super) fn price(&self, vps: &Vps) -> (String, Value) {
        let ordered = || (vps.product.plan.clone(), self.plan(vps)["price"].clone());
        vps.previous_price.clone().unwrap_or_else(ordered)
    }

    /// Like [`Self::plan`], but falls back to the newest version.
    fn nearest_plan(&self, vps: &Vps) -> &Value {
        let newest = self.plans.get(&vps.product.plan).and_then(|(_, versions)| versions.last());
        newest.filter(|_| self.plan(vps).is_null()).unwrap_or_else(|| self.plan(vps))
    }

    fn policy<'a>(&'a self, vps: &'a Vps) -> &'a Value {
        match vps.policy.is_null() && !self.has_backups_off(vps) {
            true => &self.nearest_plan(vps)["backup"],
            false => &vps.policy,
        }
    }

    fn has_backups_off(&self, vps: &Vps) -> bool {
        vps.policy.is_null() && self.plan(vps)["backupPrice"].is_object() && !vps.has_bought_backups
    }

    /// The greatest age of the backup that a VPS is rebuilt from automatically, if it has opted in.
    pub(super) fn rebuild_age_max(&self, vps: &Vps) -> Option<u64> {
        let has_opted_in = self.nearest_plan(vps)["failover"]["mode"] == "FAILOVER_MODE_REBUILD";
        let interval = vps.schedule.map_or(0, |(interval, _)| interval);
        has_opted_in.then_some(2 * interval.max(DAY))
    }

    pub(super) fn is_replicated(&self, vps: &Vps) -> bool {
        self.nearest_plan(vps)["replica"].is_object()
    }

    /// The customer whom an object belongs to.
    pub(super) fn owner_of(&self, name: &str) -> Option<&Customer> {
        let copy = self.snapshots.get(name).or_else(|| Some(&self.backups.get(name)?.vps));
        let vps = self.vpses.get(name).or(copy);
        vps.map(|vps| &vps.owner)
            .or_else(|| self.owners.get(name))
            .or_else(|| self.images.get(name)?.owner.as_ref())
            .or_else(|| self.tenants.get(name.strip_prefix("tenants/")?))
    }

    pub(super) fn add_traffic(&mut self, name: &str, bytes: u64) {
        let allowance = self.plan(&self.vpses[name])["trafficBytes"].as_u64().unwrap_or(u64::MAX);
        let vps = self.vpses.get_mut(name).unwrap();
        vps.traffic_bytes += bytes;
        self.usage.entry(vps.owner.tenant.clone()).or_default()[0] += bytes;
        let sender = Sender {
            tenant: vps.owner.tenant.clone(),
            domain: name.to_owned(),
            identity: (vps.owner.serial, vps.uid.clone()),
            earns_allowance: vps.is_ordered_by_tenant && allowance != u64::MAX,
        };
        let excess = vps.traffic_bytes.saturating_sub(allowance).min(bytes);
        let charged = if sender.earns_allowance { bytes } else { excess };
        *self.charged_traffic.entry(sender).or_default() += charged;
    }

    /// Applies what follows from the plans and policies in force.
    pub(super) fn apply_contracts(&mut self) {
        for (name, mut vps) in self.vpses.clone() {
            let policy = self.policy(&vps).clone();
            let interval = text(&policy["interval"]).trim_end_matches('s').parse().ok();
            let interval = interval.filter(|_| vps.deletion.is_none());
            if vps.schedule.map(|(interval, _)| interval) != interval {
                vps.schedule = interval.map(|interval| (interval, self.now));
            }
            // Without a policy, nothing is pruned.
            let otherwise = if self.has_backups_off(&vps) { 0 } else { u64::MAX };
            self.set_retention(&mut vps, policy["keepLast"].as_u64().unwrap_or(otherwise));
            // A suspension begins when an allowance is reached, so billing can lift it.
            if let Some(allowance) = self.plan(&vps)["trafficBytes"].as_u64() {
                let reached = Some(allowance).filter(|allowance| vps.traffic_bytes >= *allowance);
                if reached != std::mem::replace(&mut vps.reached_allowance, reached) {
                    vps.suspensions.retain(|cause| cause != effects::TRAFFIC);
                    vps.suspensions.extend(reached.map(|_| effects::TRAFFIC.to_owned()));
                }
            }
            self.vpses.insert(name, vps);
        }
    }

    fn set_retention(&mut self, vps: &mut Vps, keep_last: u64) {
        let Some(before) = vps.keep_last.replace(keep_last).filter(|old| *old != keep_last) else {
            return;
        };
        vps.retention_change = Some(self.now);
        let mut own: Vec<_> = self.backups.values_mut().filter(|one| one.counts_for(vps)).collect();
        own.sort_by_key(|backup| std::cmp::Reverse(backup.serial));
        for backup in own.into_iter().take(before as usize).skip(keep_last as usize) {
            backup.kept_until = self.now + POLICY_GRACE;
        }
    }

    /// Takes from a saved model what only the controllers store.
    pub(super) fn rewind(&mut self, saved: Self) {
        (self.plans, self.usage) = (saved.plans, saved.usage);
        (self.awaits_takeover, self.was_restored) = (true, true);
        for vps in self.vpses.values_mut() {
            // A restore puts deletions on hold.
            vps.deletion = vps.deletion.map(|_| u64::MAX);
        }
        self.snapshots.retain(|_, then| self.vpses.values().any(|vps| vps.uid == then.uid));
    }

    /// Forgets a VPS that the cluster has deleted. Its tenant's volumes stay.
    pub(super) fn remove_vps(&mut self, name: &str) {
        let vps = self.vpses.remove(name).unwrap();
        self.last_states.insert(vps.uid.clone(), vps.clone());
        let Vps { uid, disks, .. } = vps;
        self.has_lost_volumes_node |=
            disks.iter().any(|disk| disk.is_cut_off && self.owners.contains_key(&disk.volume));
        let kept = disks.into_iter().filter(|disk| self.owners.contains_key(&disk.volume));
        self.detached.extend(kept.map(|disk| (disk.volume.clone(), disk)));
        self.forget_settings(name);
        self.snapshots.retain(|_, then| then.uid != uid);
        self.deleted.insert(uid, self.now);
    }

    /// All disks, attached or not.
    pub(super) fn disks_mut(&mut self) -> impl Iterator<Item = &mut Disk> {
        self.vpses.values_mut().flat_map(|vps| &mut vps.disks).chain(self.detached.values_mut())
    }
}
