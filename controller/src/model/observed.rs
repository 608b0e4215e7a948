//! The agents' last reports: in the leader's memory, never written.
//!
//! A report is complete and replaces the one before. Whether it answers a row depends on whether
//! the agent knew that row when it wrote the report: see [`NodeObservation::taken_in`].

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::sync::Arc;

use drover_proto::agent::v1::{
    ObservedDomain, ObservedImage, ObservedPool, ObservedSnapshot, ObservedState, ObservedVolume,
    Report,
};
use drover_proto::v1::{DomainSpec, NodeUsage};
use drover_types::NodeId;
use rpds::RedBlackTreeMapSync;

use super::said::{Keyed, Said};
use super::{GarbageRecord, Told};

/// The last report of one node's agent.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct NodeObservation {
    /// A session is open.
    pub connected: bool,
    /// When it was last heard, on the leader's monotonic clock, in milliseconds.
    pub heard_ms: u64,
    /// It has reported since the session opened: `domains` is complete.
    pub reported: bool,
    /// The store's revision that the agent knew when it reported. The report does not answer rows
    /// that were written later.
    pub taken_in: u64,
    /// The host as a whole.
    pub usage: NodeUsage,
    /// Its clock, in seconds since 1970; 0 where its agent does not say.
    pub wall_seconds: i64,
    /// Its kernel can encrypt migrations.
    pub seals_migrations: bool,
    /// Everything on the node, by the domain's uid.
    pub domains: Said<ObservedDomain>,
    /// Its pools, by their ids; the first one is what a disk that names none gets.
    pub pools: Said<ObservedPool>,
    /// Every volume in them, by uid.
    pub volumes: Said<ObservedVolume>,
    /// Every image in them.
    pub images: Vec<ObservedImage>,
    /// Every part of a snapshot in them, and parts that should be in them, by uid.
    pub snapshots: Said<ObservedSnapshot>,
    /// What its domains use of its CPU, over minutes.
    pub(crate) smooth: SmoothLoads,
    /// The uids of the domains that it reports as unassigned.
    pub(crate) unassigned_uids: BTreeSet<String>,
}

/// Domains' CPU use in thousandths of a core: each new value counts the more, the longer it has held.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct SmoothLoads {
    /// When the first value came.
    since_ms: u64,
    /// When the last ones came.
    taken_ms: u64,
    /// Of each domain with its uid, in their order; none of one whose use is not reported.
    millicores: Vec<(String, Option<f32>)>,
}

/// A change of load is taken in by two thirds after this time.
const SMOOTH_MS: f32 = 120_000.0;

impl SmoothLoads {
    /// Takes in what the domains use now. `are_others`: they may be other domains than before.
    fn take(&mut self, domains: &Said<ObservedDomain>, are_others: bool, now_ms: u64) {
        if are_others {
            let held: BTreeMap<String, Option<f32>> =
                mem::take(&mut self.millicores).into_iter().collect();
            let load = |uid: &str| (uid.to_owned(), held.get(uid).copied().flatten());
            self.millicores = domains.keys().map(load).collect();
        }
        let passed = now_ms.saturating_sub(mem::replace(&mut self.taken_ms, now_ms)) as f32;
        let weight = 1.0 - (-passed / SMOOTH_MS).exp();
        for ((_, held), said) in self.millicores.iter_mut().zip(domains.values()) {
            // A VMM that waits for its guest uses nothing of what the guest will.
            let usage = said.usage.as_ref().filter(|_| said.state() != ObservedState::Incoming);
            let now = usage.map(|usage| usage.cpu_millicores as f32);
            *held = now.map(|now| held.map_or(now, |held| held + (now - held) * weight));
        }
        if self.since_ms == 0 {
            self.since_ms = now_ms;
        }
    }

    fn of(&self, uid: &str) -> f32 {
        let at = self.millicores.binary_search_by(|(held, _)| held.as_str().cmp(uid));
        at.ok().and_then(|at| self.millicores[at].1).unwrap_or_default()
    }
}

impl NodeObservation {
    /// Takes in a new report. Returns what the workflows have to look at.
    ///
    /// A report that says everything says mostly what the last one did: that is compared, and neither copied nor
    /// kept.
    pub fn take(&mut self, report: Report, taken_in: u64, now_ms: u64) -> News {
        let (standing, knew) = (self.standing(), self.taken_in);
        self.heard_ms = now_ms;
        self.reported = true;
        self.taken_in = taken_in;
        self.usage = report.usage.unwrap_or_default();
        self.wall_seconds = report.wall_seconds;
        self.seals_migrations = report.seals_migrations;
        let gone = report.only_changes.then_some(report.gone.as_slice());
        let has_loads = gone.is_none() || !report.domains.is_empty();
        let news = News {
            standing: self.standing() != standing,
            learned: self.learned(knew),
            domains: self.domains.take(report.domains, gone, replace_domain),
            volumes: self.volumes.take(report.volumes, gone, replace_volume),
            snapshots: self.snapshots.take(report.snapshots, gone, replace_any),
            images: !report.same_images && replace_any(&mut self.images, report.images),
            pools: !self.pools.take(report.pools, None, replace_pool).is_empty(),
        };
        for uid in &news.domains {
            match self.domains.get(uid).is_some_and(|domain| domain.unassigned) {
                true => self.unassigned_uids.insert(uid.clone()),
                false => self.unassigned_uids.remove(uid),
            };
        }
        if has_loads || !news.domains.is_empty() {
            self.smooth.take(&self.domains, !news.domains.is_empty(), now_ms);
        }
        news
    }

    /// What the workflows have to look at after another change than a report.
    #[must_use]
    pub fn news(&self, before: &Self) -> News {
        News {
            standing: self.standing() != before.standing(),
            learned: self.learned(before.taken_in),
            domains: changed(&before.domains, &self.domains),
            volumes: changed(&before.volumes, &self.volumes),
            snapshots: changed(&before.snapshots, &self.snapshots),
            images: self.images != before.images,
            pools: self.pools != before.pools,
        }
    }

    /// The domains on the node that its desired state does not list, such as orphans.
    pub(crate) fn unassigned(&self) -> impl Iterator<Item = &ObservedDomain> {
        self.unassigned_uids.iter().filter_map(|uid| self.domains.get(uid))
    }

    /// Their last specifications: their addresses and memory are not free.
    pub(crate) fn unassigned_specs(&self) -> impl Iterator<Item = &DomainSpec> {
        self.unassigned().filter_map(|domain| domain.assignment.as_ref()?.spec.as_ref())
    }

    /// How long the load of its domains has been measured without a break.
    #[must_use]
    pub fn measured_ms(&self) -> u64 {
        if self.smooth.since_ms == 0 { 0 } else { self.heard_ms - self.smooth.since_ms }
    }

    /// What a domain uses of its CPU, over minutes, in thousandths of a core.
    #[must_use]
    pub fn smooth_millicores(&self, uid: &str) -> u32 {
        self.smooth.of(uid) as u32
    }

    fn standing(&self) -> (bool, bool) {
        (self.connected, self.reported)
    }

    /// Since which revision its agent has taken in more rows than before.
    fn learned(&self, before: u64) -> Option<u64> {
        (self.taken_in != before).then_some(before.min(self.taken_in))
    }

    /// Clears everything that was observed before the host rebooted.
    pub fn forget(&mut self) {
        self.domains.clear();
        self.unassigned_uids.clear();
        self.pools.clear();
        self.volumes.clear();
        self.images.clear();
        self.snapshots.clear();
        self.smooth = SmoothLoads::default();
    }
}

/// What a node's report says that the one before did not.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct News {
    /// Its session has opened or closed.
    pub standing: bool,
    /// Its agent has taken in what it was told since this revision.
    pub learned: Option<u64>,
    /// Domains of which it says something else, by uid.
    pub domains: BTreeSet<String>,
    /// The same of volumes.
    pub volumes: BTreeSet<String>,
    /// The same of parts of snapshots.
    pub snapshots: BTreeSet<String>,
    /// It has other images.
    pub images: bool,
    /// Its pools have changed.
    pub pools: bool,
}

impl News {
    /// Whether there are any.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

fn changed<T: Keyed + PartialEq>(before: &Said<T>, now: &Said<T>) -> BTreeSet<String> {
    let gone = before.keys().filter(|name| !now.contains_key(name));
    let other = now.values().filter(|one| before.get(one.key()) != Some(one));
    gone.chain(other.map(Keyed::key)).map(str::to_owned).collect()
}

/// True when it is something else.
fn replace_any<T: PartialEq>(held: &mut T, said: T) -> bool {
    let is_other = *held != said;
    if is_other {
        *held = said;
    }
    is_other
}

/// The same, whatever its guest uses: nothing is decided by that but balances, which look at all domains.
fn replace_domain(held: &mut ObservedDomain, said: ObservedDomain) -> bool {
    held.usage = said.usage;
    replace_any(held, said)
}

fn replace_volume(held: &mut ObservedVolume, said: ObservedVolume) -> bool {
    held.allocated_bytes = said.allocated_bytes;
    replace_any(held, said)
}

fn replace_pool(held: &mut ObservedPool, said: ObservedPool) -> bool {
    held.used_bytes = said.used_bytes;
    replace_any(held, said)
}

/// The last reports of all nodes. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Observed {
    /// By node; a node that this leader has not heard is not here.
    pub nodes: RedBlackTreeMapSync<NodeId, Arc<NodeObservation>>,
    /// When what each node is told has changed last, as far as that is known: an agent that knows what it
    /// was told then knows all that has been written since.
    pub told: Option<Told>,
}

/// What a node reports about one domain.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Side<'a> {
    /// The node has not reported since the row was written.
    Unknown,
    /// The node knows the row, and nothing of the domain is on it.
    Absent,
    /// The domain is on the node, in this state.
    Present(&'a ObservedDomain),
}

impl Observed {
    /// What `node` reports about the domain `uid`, whose row was last written at `mod_revision`.
    #[must_use]
    pub fn side(&self, node_id: &str, uid: &str, mod_revision: u64) -> Side<'_> {
        let Some(node) = self.nodes.get(&NodeId::trusted(node_id)) else { return Side::Unknown };
        match node.domains.get(uid) {
            Some(domain) => Side::Present(domain),
            None if self.knows(node_id, mod_revision) => Side::Absent,
            None => Side::Unknown,
        }
    }

    /// Whether the last report of `node` knows the revision.
    #[must_use]
    pub fn knows(&self, node: &str, revision: u64) -> bool {
        let id = NodeId::trusted(node);
        self.nodes.get(&id).is_some_and(|node| {
            let is_current = || self.told.as_ref().is_some_and(|t| node.taken_in >= t.changed(&id));
            node.reported && (node.taken_in >= revision || is_current())
        })
    }

    /// Whether the garbage's node has reported without it, knowing its row, which was last written at
    /// that revision.
    #[must_use]
    pub fn is_without(&self, garbage: &GarbageRecord, mod_revision: u64) -> bool {
        let Some(node) = self.nodes.get(&NodeId::trusted(&garbage.node)) else { return false };
        self.knows(&garbage.node, mod_revision)
            && !node.volumes.contains_key(&garbage.volume_uid)
            && !node.snapshots.contains_key(&garbage.snapshot_uid)
            && !node.images.iter().any(|image| image.digest == garbage.image_digest)
    }

    /// The observation of a node, to be changed.
    pub fn node_mut(&mut self, id: &NodeId) -> &mut NodeObservation {
        if !self.nodes.contains_key(id) {
            self.nodes.insert_mut(id.clone(), Arc::default());
        }
        // It is there.
        Arc::make_mut(self.nodes.get_mut(id).unwrap_or_else(|| unreachable!()))
    }

    /// What a node reports about a volume, whichever revision it knew.
    #[must_use]
    pub fn volume(&self, node: &str, uid: &str) -> Option<&ObservedVolume> {
        self.nodes.get(&NodeId::trusted(node))?.volumes.get(uid)
    }

    /// What a node reports about a snapshot's part, whichever revision it knew.
    #[must_use]
    pub fn snapshot(&self, node: &str, part: &str) -> Option<&ObservedSnapshot> {
        self.nodes.get(&NodeId::trusted(node))?.snapshots.get(part)
    }

    /// Whether a domain's memory can be encrypted on its way from one node to another; otherwise who cannot.
    ///
    /// # Errors
    /// The names of those that cannot.
    pub fn can_seal(&self, uid: &str, from: &str, to: &str) -> Result<(), String> {
        let lacks = |node: &&str| {
            !self.nodes.get(&NodeId::trusted(node)).is_some_and(|node| node.seals_migrations)
        };
        if let Some(node) = [from, to].into_iter().find(lacks) {
            return Err(format!("nodes/{node} cannot, or is told not to"));
        }
        match self.domain(from, uid).is_some_and(|domain| domain.seals_migrations) {
            true => Ok(()),
            false => Err("its VMM is of an older release".into()),
        }
    }

    /// What a node reports about a domain, whichever revision it knew.
    #[must_use]
    pub fn domain(&self, node: &str, uid: &str) -> Option<&ObservedDomain> {
        self.nodes.get(&NodeId::trusted(node))?.domains.get(uid)
    }
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::DomainUsage;

    use super::*;

    /// Its new node is as busy with it as the old one was, from its first moment there: a balance would otherwise
    /// move another one after it.
    #[test]
    fn a_guest_that_arrives_is_busy_at_once() {
        let mut seen = NodeObservation::default();
        let mut report = |state: ObservedState, cpu_millicores, now_ms| {
            let usage = Some(DomainUsage { cpu_millicores, ..DomainUsage::default() });
            let domain = ObservedDomain { uid: "a".into(), usage, ..ObservedDomain::default() };
            let domains = vec![ObservedDomain { state: state.into(), ..domain }];
            seen.take(Report { domains, ..Report::default() }, 1, now_ms);
            seen.smooth_millicores("a")
        };
        assert_eq!(report(ObservedState::Incoming, 10, 1), 0);
        assert_eq!(report(ObservedState::Incoming, 10, 60_000), 0);
        assert_eq!(report(ObservedState::Running, 900, 61_000), 900);
        assert!((800..900).contains(&report(ObservedState::Running, 100, 70_000)));
    }

    /// Whatever reports say, in whatever order: what is held is what the last one said, and what has changed is
    /// what a comparison of the two finds. So it is when they say only what is other than before.
    #[test]
    fn a_report_replaces_the_one_before() {
        let (mut seen, mut random) = (NodeObservation::default(), 1_u32);
        let mut by_changes = NodeObservation::default();
        let mut dice = |sides: u32| {
            random = random.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            (random >> 16) % sides
        };
        for now_ms in 1..500 {
            let mut domains = Vec::new();
            for uid in (0..8).filter(|_| dice(4) > 0).collect::<Vec<u32>>() {
                let usage = DomainUsage { cpu_millicores: dice(100), ..DomainUsage::default() };
                let place = dice(u32::try_from(domains.len()).unwrap() + 1) as usize;
                let domain = ObservedDomain {
                    uid: uid.to_string(),
                    epoch: u64::from(dice(3)),
                    usage: Some(usage),
                    ..ObservedDomain::default()
                };
                domains.insert(place, domain);
            }
            let before = seen.clone();
            let news =
                seen.take(Report { domains: domains.clone(), ..Report::default() }, 1, now_ms);
            let said: BTreeMap<_, _> = domains.into_iter().map(|d| (d.uid.clone(), d)).collect();
            let is_new = |domain: &&ObservedDomain| before.domains.get(&domain.uid) != Some(domain);
            let gone = before.domains.keys().filter(|uid| !said.contains_key(*uid));
            let report = Report {
                domains: said.values().filter(is_new).cloned().collect(),
                gone: gone.map(str::to_owned).collect(),
                only_changes: now_ms > 1,
                ..Report::default()
            };
            assert_eq!(by_changes.take(report, 1, now_ms), news);
            assert_eq!(by_changes.domains, seen.domains);
            assert!(seen.domains.values().eq(said.values()));
            assert!(seen.smooth.millicores.iter().map(|(uid, _)| uid).eq(said.keys()));
            let before: BTreeMap<_, _> =
                before.domains.values().map(|d| (d.uid.clone(), d.clone())).collect();
            let epoch = |domains: &BTreeMap<String, ObservedDomain>, uid: &String| {
                domains.get(uid).map(|domain| domain.epoch)
            };
            let uids: BTreeSet<_> = before.keys().chain(said.keys()).cloned().collect();
            let other = uids.into_iter().filter(|uid| epoch(&before, uid) != epoch(&said, uid));
            assert_eq!(news.domains, other.collect());
        }
    }
}
