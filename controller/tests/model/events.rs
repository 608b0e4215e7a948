//! The steps that are not a call: time, traffic, failures, and restores of the cluster.

use drover_proto::Method as M;
use drover_proto::agent::v1::UsageEntry;
use drover_proto::v1::Consumed;
use serde_json::json;

use super::cluster::Cluster;
use super::expected::LOST;
use super::invariants::accounts::Books;
use super::invariants::{Invariant, ensure, find_guest, listing};
use super::run::Run;
use super::sim::{Node, TargetState};
use super::steps::Call;
use super::{DAY, HOUR, START};
use crate::billing::text;

/// A run stays within one month, so that no allowance resets.
const END: u64 = START + 26 * DAY;

#[derive(Debug)]
pub(super) enum Event {
    HoursPass(u64),
    /// The controller is off for this many hours.
    Outage(u64),
    /// A running VPS sends this many bytes.
    Traffic(String, u64),
    /// The node of this VPS loses power, unless the other one is off.
    NodeFails(String),
    NodeReturns,
    /// Whether all pools are above their threshold.
    PoolsFilling(bool),
    Target(TargetState),
    ManifestDamaged(String),
    KeyRemoved(String),
    /// The controller's clock is this many days ahead.
    ClockAhead(u64),
    StateSaved,
    /// The saved state is restored on spare machines, beside the running cluster.
    Rehearsal {
        /// The operator uses `restore --rehearsal`.
        is_declared: bool,
    },
    /// The saved state is restored for the cluster's nodes. A node that is off has lost its disks.
    /// The old controller keeps running.
    ClusterRestored,
    /// The same, at the moment when the node of this VPS fails.
    ClusterRestoredWithoutNode(String),
    BystanderStops,
}

impl Run {
    /// Returns false if the event is not possible now, or changes nothing.
    pub(super) async fn cause(&mut self, event: Event) -> bool {
        let Self { cluster, model, target, .. } = self;
        match event {
            Event::HoursPass(hours) if self.site.now.get() + hours * HOUR < END => {
                self.site.now.update(|now| now + hours * HOUR);
            }
            Event::Outage(hours) if self.site.now.get() + hours * HOUR < END => {
                cluster.restart_after(hours * HOUR).await;
            }
            Event::HoursPass(_) | Event::Outage(_) => return false,
            Event::Traffic(name, bytes) => return self.send_traffic(name, bytes).await,
            Event::NodeFails(name) => {
                self.cut_power(&name);
                self.cluster.outlast_leases(&self.target).await;
            }
            Event::NodeReturns => {
                return std::mem::take(&mut cluster.nodes[self.failed_node].is_off);
            }
            Event::PoolsFilling(is_filling) => {
                cluster.nodes.iter_mut().for_each(|node| node.is_filling = is_filling);
            }
            Event::Target(state) => target.set_state(state),
            Event::ManifestDamaged(name) => {
                let backup = model.backups.get_mut(&name).filter(|_| target.damage(&name));
                backup.into_iter().for_each(|backup| backup.is_damaged = true);
            }
            Event::KeyRemoved(name) => target.remove_key(&name),
            Event::ClockAhead(days) => {
                cluster.set_clock_error(days * DAY);
                (model.is_clock_wrong, model.has_clock_jumped) = (days != 0, true);
            }
            Event::StateSaved => {
                self.saved =
                    Some((cluster.save_state().await, model.clone(), self.charges.clone()));
                return false;
            }
            Event::Rehearsal { is_declared } => Box::pin(self.rehearse(is_declared)).await,
            Event::ClusterRestored => Box::pin(self.restore_cluster()).await,
            Event::ClusterRestoredWithoutNode(name) => {
                self.cut_power(&name);
                Box::pin(self.restore_cluster()).await;
            }
            Event::BystanderStops => self.stop_bystander().await,
        }
        true
    }

    async fn send_traffic(&mut self, domain: String, bytes: u64) -> bool {
        let Some(vps) = self.model.vpses.get(&domain) else { return false };
        let guest = find_guest(&self.cluster, &vps.uid).filter(|(_, guest)| guest.runs());
        let Some((node, _)) = guest else { return false };
        let consumed = Some(Consumed { net_out_bytes: bytes, ..Consumed::default() });
        let hour = (self.model.now / HOUR).cast_signed();
        let domain_uid = vps.uid.clone();
        self.model.add_traffic(&domain, bytes);
        self.cluster.book(node, UsageEntry { domain, domain_uid, hour, consumed }).await;
        true
    }

    fn cut_power(&mut self, name: &str) {
        let (nodes, vps) = (&mut self.cluster.nodes, self.model.vpses.get(name));
        let index =
            nodes.iter().position(|node| vps.is_some_and(|vps| node.guests.contains_key(&vps.uid)));
        let Some(index) = index.filter(|_| nodes.iter().all(|node| !node.is_off)) else {
            return;
        };
        let node = &mut nodes[index];
        for vps in self.model.vpses.values_mut() {
            vps.was_running = node.guests.get(&vps.uid).is_some_and(|guest| guest.runs());
        }
        self.model.disks_mut().for_each(|disk| disk.is_cut_off |= disk.node == node.id);
        node.power_off();
        self.failed_node = index;
    }

    /// Follows the manual, but does not take over. Nothing that it does may reach the target.
    async fn rehearse(&mut self, is_declared: bool) {
        self.stop_bystander().await;
        let ((state, ..), files) = (self.saved.take().unwrap(), self.target.files());
        let mut copy =
            Cluster::restore(&self.site, &state, Node::pair(["c", "d"], false), is_declared).await;
        copy.outlast_leases(&self.target).await;
        for method in [M::DeclareNodeDead, M::RebuildNode] {
            for node in &self.cluster.nodes {
                let mut request = json!({"name": node.name()});
                if method == M::DeclareNodeDead {
                    request["isOff"] = true.into();
                }
                copy.ok("admin", method, request).await;
                copy.settle(&self.target).await;
            }
        }
        for backup in copy.list("admin", M::ListBackups).await {
            copy.call("admin", M::CreateBackup, &json!({"domain": backup["domain"]})).await;
            copy.call("admin", M::DeleteBackup, &json!({"name": backup["name"]})).await;
            copy.settle(&self.target).await;
        }
        ensure!(Invariant::Backups, self.target.files() == files, "a rehearsal changed the target");
        self.bystander = Some(copy);
    }

    /// Runs the bystander's background work, which must not change the target.
    pub(super) async fn check_bystander(&mut self) {
        // Until the takeover, the old cluster has the right to.
        let Some(other) = self.bystander.as_mut().filter(|_| !self.model.awaits_takeover) else {
            return;
        };
        let before = self.target.files();
        other.settle(&self.target).await;
        other.run_schedules(&self.target).await;
        let after = self.target.files();
        let is_changed = |path: &_| before.get(path) != after.get(path);
        let changed: Vec<_> =
            before.keys().chain(after.keys()).filter(|p| is_changed(*p)).collect();
        ensure!(Invariant::Backups, changed.is_empty(), "another cluster has changed {changed:?}");
    }

    pub(super) async fn stop_bystander(&mut self) {
        if let Some(mut other) = self.bystander.take() {
            other.stop().await;
        }
    }

    /// Follows the manual up to the import of the backups.
    async fn restore_cluster(&mut self) {
        self.stop_bystander().await;
        let (state, saved, charges) = self.saved.take().unwrap();
        self.charges.restored = Some(Box::new(charges));
        let absent = self.cluster.nodes.each_ref().map(|node| Node::absent(node.id));
        let mut nodes = std::mem::replace(&mut self.cluster.nodes, absent);
        nodes.iter_mut().for_each(Node::disconnect);
        self.cluster.outlast_leases(&self.target).await;
        let restored = Cluster::restore(&self.site, &state, nodes, false).await;
        self.bystander = Some(std::mem::replace(&mut self.cluster, restored));
        self.cluster.outlast_leases(&self.target).await;

        let Self { cluster, model, .. } = self;
        let node = &mut cluster.nodes[self.failed_node];
        let destroyed = node.is_off.then_some((node.id, node.name()));
        if node.is_off {
            node.wipe();
        }
        // Only nodes know of changes since the state was saved.
        for (name, now) in model.vpses.clone() {
            if find_guest(cluster, &now.uid).is_none() {
                model.vpses.remove(&name);
                let then = saved.vpses.get(&name).filter(|then| then.uid == now.uid);
                if then.is_none() {
                    model.forget_settings(&name);
                }
                model.vpses.extend(then.map(|then| (name, then.after_loss(&now))));
            }
        }
        model.rewind(saved);
        self.books = Books::default();
        if let Some((id, name)) = destroyed {
            model
                .disks_mut()
                .filter(|disk| disk.node == id)
                .for_each(|disk| disk.content = LOST.into());
            cluster.ok("admin", M::DeclareNodeDead, json!({"name": name, "isOff": true})).await;
            cluster.settle(&self.target).await;
        }
        self.delete_revived_domains().await;
        self.import_backups().await;
    }

    /// A domain that was deleted after the state was saved comes back, and must not run.
    async fn delete_revived_domains(&mut self) {
        for (name, domain) in listing(&self.cluster, M::ListDomains).await {
            if self.model.vpses.values().all(|vps| domain["uid"] != vps.uid) {
                let runs = domain["state"] == "DOMAIN_STATE_RUNNING";
                ensure!(Invariant::Content, !runs, "the restore has started the deleted {name}");
                self.cluster
                    .ok("admin", M::DeleteDomain, json!({"name": name, "force": true}))
                    .await;
                self.cluster.settle(&self.target).await;
            }
        }
    }

    /// Does what `vpsctl backup import` does.
    async fn import_backups(&mut self) {
        self.target.set_state(TargetState::Works);
        for mut request in self.target.catalog().await {
            // A domain gets a new key once all its backups are gone, which the state may not know.
            let backups = &self.model.backups;
            let follows_deletion = backups.get(&text(&request["name"])).is_some_and(|own| {
                let mut all = backups.values().filter(|other| other.vps.uid == own.vps.uid);
                all.any(|other| other.serial < own.serial && (other.is_deleted || other.is_gone))
            });
            request["trustNewKey"] = follows_deletion.into();
            self.cluster.ok("admin", M::ImportBackup, request).await;
        }
        let stored = self.target.manifests();
        for backup in self.cluster.list("admin", M::ListBackups).await {
            if !stored.contains_key(&text(&backup["name"])) {
                self.call(&Call::new("admin", M::VerifyBackup, json!({"name": backup["name"]})))
                    .await;
            }
        }
    }
}
