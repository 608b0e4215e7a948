//! Live migrations and copies between nodes, in the time that their bytes need.
//!
//! Each direction of a link, or of a node's bandwidth limit, is divided equally among the transfers
//! that use it. A transfer runs at the lowest of its two shares, its own bandwidth limit and the speed
//! of its comparison with a base. Guests' traffic does not slow it down.

use std::collections::{BTreeMap, BTreeSet};

use drover_proto::agent::v1::{MigrationProgress, Outgoing};
use drover_proto::v1::MigrationLimits;

use crate::node::{Node, Progress, Source, Volume, bases};
use crate::{Fleet, MigrationFault, Outcome};

/// The default of `MigrationLimits.downtime`.
const DOWNTIME_MS: u64 = 100;
/// The real agent's longest wait before it retries a failed copy.
const RETRY_MS: u64 = 60_000;
const CONNECTION_RESET: &str = "sending data: Connection reset by peer (os error 104)";

/// A transfer that can make progress now.
struct Flow {
    from: usize,
    to: usize,
    /// The uid of the domain, volume or snapshot part.
    uid: String,
    payload: Payload,
    remaining_bytes: u64,
    bandwidth_max: Option<u64>,
}

enum Payload {
    Guest,
    /// The data of a volume, snapshot part or image.
    Copy(Volume),
    Base(Volume),
}

impl Fleet {
    /// Moves the clock, and lets all transfers progress until then.
    pub(crate) fn transfer(&mut self, now_ms: u64) {
        let mut left_us = now_ms.saturating_sub(self.now_ms) * 1000;
        self.now_ms = self.now_ms.max(now_ms);
        // Another node may have closed a shared volume that is garbage.
        self.stale.extend(self.busy.iter().filter(|busy| self.nodes[**busy].deletes_shared_data()));
        loop {
            self.stale.clone().into_iter().for_each(|index| self.work(index));
            let mut flows = Vec::new();
            for index in self.busy.clone() {
                self.replicate(index);
                self.collect_migrations(index, &mut flows);
                self.collect_copies(index, &mut flows);
                self.collect_base_update(index, &mut flows);
            }
            let rates = self.rates(&flows);
            let needed_us = |(flow, rate): (&Flow, &Option<u64>)| {
                rate.map_or(0, |rate| {
                    (flow.remaining_bytes as f64 * 1e6 / rate as f64).ceil() as u64
                })
            };
            let step_us = flows.iter().zip(&rates).map(needed_us).fold(left_us, u64::min);
            for (flow, rate) in flows.iter().zip(&rates) {
                let bytes = match rate {
                    Some(rate) if needed_us((flow, &Some(*rate))) > step_us => {
                        ((*rate as f64 * step_us as f64 / 1e6) as u64).min(flow.remaining_bytes)
                    }
                    _ => flow.remaining_bytes,
                };
                self.send(flow, bytes, step_us);
            }
            left_us -= step_us;
            // The end of a transfer makes its nodes stale, and changes the other transfers' rates.
            if self.stale.is_empty() {
                return;
            }
        }
    }

    /// The bytes per second of each flow; `None` if nothing limits it.
    fn rates(&self, flows: &[Flow]) -> Vec<Option<u64>> {
        let (mut sending, mut receiving) = (BTreeMap::new(), BTreeMap::new());
        for flow in flows {
            *sending.entry(flow.from).or_insert(0) += 1;
            *receiving.entry(flow.to).or_insert(0) += 1;
        }
        let share = |node: usize, users: &BTreeMap<usize, u64>| {
            let limit = self.nodes[node].desired.copy_bandwidth_max();
            let link = limit.into_iter().chain(self.nodes[node].spec.link_bytes_per_second).min();
            link.map(|link| link / users[&node])
        };
        let rate = |flow: &Flow| {
            let percent = match flow.payload {
                Payload::Guest => self.nodes[flow.from].spec.compressed_percent,
                _ => 100,
            };
            let shares = [share(flow.from, &sending), share(flow.to, &receiving)];
            let shares = shares.into_iter().flatten().map(|share| share * 100 / percent);
            shares.chain(flow.bandwidth_max).min().map(|rate| rate.max(1))
        };
        flows.iter().map(rate).collect()
    }

    fn send(&mut self, flow: &Flow, bytes: u64, elapsed_us: u64) {
        if flow.from != flow.to {
            self.nodes[flow.from].load.transfer_tx_bytes += bytes;
            self.nodes[flow.to].load.transfer_rx_bytes += bytes;
        }
        match &flow.payload {
            Payload::Guest => self.send_guest(flow, bytes, elapsed_us),
            Payload::Copy(data) => self.send_data(flow, data, bytes),
            Payload::Base(data) => {
                self.migrated_bytes += bytes;
                if self.nodes[flow.to].fill_base(&flow.uid, data, bytes) {
                    self.change(flow.to);
                }
            }
        }
    }

    /// The rate at which this node's comparisons find changed bytes; `None` if it takes no time.
    fn changed_rate(&self, node: usize) -> Option<u64> {
        let spec = &self.nodes[node].spec;
        spec.link_bytes_per_second.map(|_| bases::changed_rate(spec.compared_bytes_per_second))
    }

    fn collect_base_update(&mut self, to: usize, flows: &mut Vec<Flow>) {
        let Some((base, update)) = self.nodes[to].open_update() else { return };
        let (uid, update) = (base.volume_uid.clone(), update.clone());
        let source =
            self.peer(to, &update.address).filter(|_| self.faults.migrations != Outcome::Fails);
        let source = source.and_then(|from| Some((from, self.nodes[from].volume(&uid)?)));
        let data_bytes = source.as_ref().map_or(0, |(_, data)| data.allocated_bytes);
        let (progress, reused_bytes) = self.nodes[to].continue_update(&uid, &update.id, data_bytes);
        let Some((from, data)) = source else {
            return self.change(to).end_update(&uid, CONNECTION_RESET.into());
        };
        if self.faults.migrations == Outcome::Proceeds {
            let is_comparing = progress.done_bytes < bases::changed_bytes(reused_bytes);
            let bandwidth_max = self.changed_rate(from).filter(|_| is_comparing);
            let (payload, remaining_bytes) = (Payload::Base(data), progress.remaining_bytes());
            flows.push(Flow { from, to, uid, payload, remaining_bytes, bandwidth_max });
        }
    }

    /// The reachable node whose agent has this address.
    pub(crate) fn peer(&self, of: usize, address: &str) -> Option<usize> {
        let index = self.nodes.iter().position(|node| node.spec.hello.address == address)?;
        (index == of || self.are_connected(of, index)).then_some(index)
    }

    fn are_connected(&self, one: usize, other: usize) -> bool {
        [one, other].iter().all(|index| self.nodes[*index].is_on && !self.nodes[*index].is_cut_off)
    }

    fn pair(&mut self, flow: &Flow) -> Option<[&mut Node; 2]> {
        self.nodes.get_disjoint_mut([flow.from, flow.to]).ok()
    }

    fn replicate(&mut self, index: usize) {
        for wanted in self.nodes[index].due_replicas(self.now_ms) {
            let source = self.peer(index, &wanted.peer_address);
            let round =
                source.and_then(|source| self.nodes[source].serve_round(&wanted, self.now_ms));
            self.nodes[index].store_round(&wanted, round, &self.faults.replica_error);
        }
    }

    /// Begins or fails the node's outgoing live migrations, and adds those that can progress.
    fn collect_migrations(&mut self, from: usize, flows: &mut Vec<Flow>) {
        for (uid, outgoing) in self.nodes[from].outgoing() {
            let awaits = |node: &Node| node.awaits(&uid, &outgoing.migration_id);
            let to = self.nodes.iter().position(awaits).filter(|to| self.are_connected(from, *to));
            let Some(to) = to.filter(|_| self.faults.migrations != Outcome::Fails) else {
                self.change(from).fail_migration(&uid, CONNECTION_RESET);
                continue;
            };
            if self.nodes[from].live_progress(&uid).is_none() {
                self.begin_migration(from, to, &uid, &outgoing);
            }
            let Some(progress) = self.nodes[from].live_progress(&uid) else { continue };
            let until_half = (progress.total_bytes / 2).saturating_sub(progress.done_bytes);
            let remaining_bytes = match self.faults.migrations {
                Outcome::Proceeds => progress.remaining_bytes(),
                Outcome::Stalls if until_half > 0 => until_half,
                _ => continue,
            };
            let limit = outgoing.limits.map(|limits| limits.bandwidth_max);
            let to_find = Some(self.nodes[from].bytes_to_find(&uid)).filter(|bytes| *bytes > 0);
            let found_rate = to_find.and_then(|_| self.changed_rate(from));
            let bandwidth_max =
                limit.filter(|limit| *limit != 0).into_iter().chain(found_rate).min();
            let remaining_bytes = found_rate.and(to_find).unwrap_or(u64::MAX).min(remaining_bytes);
            flows.push(Flow {
                from,
                to,
                uid,
                payload: Payload::Guest,
                remaining_bytes,
                bandwidth_max,
            });
        }
    }

    fn begin_migration(&mut self, from: usize, to: usize, uid: &str, outgoing: &Outgoing) {
        self.measure(from);
        let name = &self.nodes[from].records[uid].name;
        let lasting =
            MigrationFault::NoConvergence { downtime_ms: self.workloads.of(name).downtime_ms };
        let limits: MigrationLimits = outgoing.limits.unwrap_or_default();
        let allowed_ms = milliseconds(limits.downtime).unwrap_or(DOWNTIME_MS);
        let applies = |fault: &MigrationFault| !matches!(fault, MigrationFault::NoConvergence { downtime_ms } if *downtime_ms <= allowed_ms);
        let fault =
            self.faults.draw(name, &mut self.dice).into_iter().chain([lasting]).find(applies);
        if let Ok([source, destination]) = self.nodes.get_disjoint_mut([from, to]) {
            source.begin_copy(destination, uid, fault);
            destination.set_progress(uid, MigrationProgress::Copying);
            destination.mark_all_changed();
        }
    }

    fn send_guest(&mut self, flow: &Flow, bytes: u64, elapsed_us: u64) {
        self.migrated_bytes += bytes;
        // The end of a comparison changes the rates.
        if (1..=bytes).contains(&self.nodes[flow.from].bytes_to_find(&flow.uid)) {
            self.stale.insert(flow.from);
        }
        let Some([source, destination]) = self.pair(flow) else { return };
        let uid = &flow.uid;
        let Some(progress) = source.copy_guest(destination, uid, bytes, elapsed_us) else { return };
        let outgoing = source.desired.domains.get(uid).and_then(|one| one.outgoing.as_ref());
        let time_ms = outgoing.and_then(|outgoing| milliseconds(outgoing.limits?.total_time));
        let failure = match progress.fault {
            _ if destination.has_no_space_for(uid) => {
                Some("disks[0]: writing: No space left on device (os error 28)")
            }
            _ if time_ms.is_some_and(|time_ms| progress.elapsed_us > time_ms * 1000) => {
                source.give_up(uid, "TIME", "its time (limits.total_time)");
                None
            }
            _ if progress.remaining_bytes() > 0 => return,
            Some(MigrationFault::Destination) => Some("the VMM was killed"),
            Some(MigrationFault::NoConvergence { .. }) => {
                source.give_up(uid, "ROUNDS", "30 rounds (limits.rounds_max)");
                None
            }
            Some(fault) => {
                source.fail_migration(uid, connection_error(fault));
                None
            }
            None => {
                source.send_state(destination, uid);
                source.hand_over(destination, uid);
                destination.commit(uid);
                source.set_progress(uid, MigrationProgress::Succeeded);
                None
            }
        };
        if let Some(error) = failure {
            destination.fail_vmm(uid, error);
            source.fail_migration(uid, &format!("the peer aborted the migration: {error}"));
        }
        self.change(flow.from);
        self.change(flow.to);
    }

    /// Resolves the sources of the node's missing volumes and snapshot parts.
    fn collect_copies(&mut self, to: usize, flows: &mut Vec<Flow>) {
        let (mut images, mut copies_snapshot) = (BTreeSet::new(), false);
        for (uid, source) in self.nodes[to].copies() {
            let is_snapshot =
                matches!(&source, Source::Peer { source, .. } if !source.snapshot_uid.is_empty());
            // Like the real agent, copy each image once, and one snapshot part at a time.
            let is_queued = match &source {
                Source::Image { digest, .. } => !images.insert(digest.clone()),
                _ => is_snapshot && copies_snapshot,
            };
            if is_queued || self.nodes[to].missing[&uid].retry_ms > self.now_ms {
                continue;
            }
            let outcome = match &source {
                Source::Peer { .. } if is_snapshot => self.faults.snapshot_copies,
                Source::Peer { .. } => self.faults.migrations,
                Source::Backup { .. } => self.faults.restores,
                Source::Replica(_) => self.faults.replica_restores,
                Source::Image { .. } => Outcome::Proceeds,
            };
            let found = match outcome {
                Outcome::Proceeds => self.read(to, &source),
                Outcome::Held | Outcome::Stalls => Ok(None),
                Outcome::Fails => Err("the copy has failed".into()),
            };
            match found {
                Ok(Some((None, data))) => self.change(to).complete_copy(&uid, data),
                Ok(Some((Some(from), data))) => {
                    copies_snapshot |= is_snapshot;
                    let remaining_bytes = self.continue_copy(from, to, &uid, &source, &data);
                    let payload = Payload::Copy(data);
                    flows.push(Flow {
                        from,
                        to,
                        uid,
                        payload,
                        remaining_bytes,
                        bandwidth_max: None,
                    });
                }
                Ok(None) => self.nodes[to].set_copy_error(&uid, None, 0),
                Err(error) => self.nodes[to].set_copy_error(&uid, Some(error), 0),
            }
        }
    }

    /// The data of a source, with the node that sends it unless it comes from outside the fleet's
    /// links. `None` while the source is open.
    fn read(&self, to: usize, source: &Source) -> Result<Option<(Option<usize>, Volume)>, String> {
        match source {
            Source::Peer { address, source } => {
                let from =
                    self.peer(to, address).ok_or_else(|| format!("{address} is unreachable"))?;
                Ok(self.nodes[from].read(source)?.map(|data| (Some(from), data)))
            }
            Source::Image { digest, size_bytes, addresses } => {
                let mut peers = addresses.iter().filter_map(|address| self.peer(to, address));
                let held =
                    peers.find_map(|from| Some((Some(from), self.nodes[from].image(digest)?)));
                // Tests store images' rows without importing any data.
                let content = self.image_contents.get(digest).unwrap_or(digest);
                Ok(held.or_else(|| Some((None, Volume::filled(content, *size_bytes)))))
            }
            Source::Backup { location, .. } => {
                Ok(Some((None, Volume::filled(&location.backup, 0))))
            }
            Source::Replica(replica) => Ok(Some((None, self.nodes[to].read_replica(replica)?))),
        }
    }

    /// Begins a copy unless it is in progress, and returns the bytes that remain.
    fn continue_copy(
        &mut self,
        from: usize,
        to: usize,
        uid: &str,
        source: &Source,
        data: &Volume,
    ) -> u64 {
        if let Some(progress) = self.nodes[to].missing.get(uid).and_then(|one| one.progress) {
            return progress.remaining_bytes();
        }
        // A cold migration gets one chance to fail, with its first disk.
        let domain = match source {
            Source::Peer { source, .. } if source.snapshot_uid.is_empty() => {
                let mut domains = self.nodes[from].desired.domains.values();
                domains.find(|one| {
                    one.disks.first().is_some_and(|disk| disk.volume_uid == source.volume_uid)
                })
            }
            _ => None,
        };
        let fault = domain.and_then(|domain| self.faults.draw(&domain.name, &mut self.dice));
        let fault = fault.filter(|fault| !matches!(fault, MigrationFault::NoConvergence { .. }));
        let reused_bytes =
            bases::reused_bytes(self.nodes[to].base_bytes(uid), data.allocated_bytes);
        let progress = Progress::new(data.allocated_bytes - reused_bytes, fault);
        if let Some(missing) = self.nodes[to].missing.get_mut(uid) {
            (missing.progress, missing.error) = (Some(progress), None);
        }
        progress.remaining_bytes()
    }

    fn send_data(&mut self, flow: &Flow, data: &Volume, bytes: u64) {
        let Some(missing) = self.nodes[flow.to].missing.get_mut(&flow.uid) else { return };
        let Some(progress) = &mut missing.progress else { return };
        progress.done_bytes += bytes;
        if !matches!(missing.source, Some(Source::Image { .. })) {
            self.migrated_bytes += bytes;
        }
        let (progress, pool) = (*progress, missing.pool.clone());
        let error = match progress.fault {
            _ if self.nodes[flow.to].is_full(&pool) => format!("pool {pool} is full"),
            _ if progress.remaining_bytes() > 0 => return,
            Some(fault) => connection_error(fault).into(),
            None => return self.change(flow.to).complete_copy(&flow.uid, data.clone()),
        };
        let retry_ms = self.now_ms + RETRY_MS;
        self.change(flow.to).set_copy_error(&flow.uid, Some(error), retry_ms);
    }
}

fn connection_error(fault: MigrationFault) -> &'static str {
    match fault {
        MigrationFault::Timeout => "sending data: Connection timed out (os error 110)",
        _ => CONNECTION_RESET,
    }
}

/// `None` if the duration is absent or zero, which selects the default.
fn milliseconds(duration: Option<prost_types::Duration>) -> Option<u64> {
    let duration = std::time::Duration::try_from(duration?).ok()?;
    u64::try_from(duration.as_millis()).ok().filter(|ms| *ms != 0)
}
