//! The measured load of nodes and domains, and the levels at which guests begin to suffer.
//!
//! A level is a demand divided by the capacity. CPU demand includes the time that vCPUs wait for a
//! core, so its level keeps rising above 1 on a saturated node.

use std::ops::{AddAssign, Index, SubAssign};
use std::time::Duration;

/// Above this level a node is contended: queueing delays rise steeply.
pub const CONTENDED_LEVEL: f64 = 0.85;
/// A node at this level has been relieved, and a balance may fill a destination up to it.
pub(super) const RELIEVED_LEVEL: f64 = 0.80;
/// Placement prefers nodes that stay at or below this level, which leaves room for daily peaks.
const COMFORTABLE_LEVEL: f64 = 0.75;

/// A resource that migrations can relieve, because each domain's share of it is known.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bottleneck {
    /// In cores.
    Cpu,
    /// The guests' outgoing traffic, in bytes per second.
    Uplink,
}

impl Bottleneck {
    /// In the order of [`Demand`]'s values.
    pub const ALL: [Self; 2] = [Self::Cpu, Self::Uplink];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Cpu => "CPU",
            Self::Uplink => "uplink",
        }
    }
}

/// An amount of each [`Bottleneck`].
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Demand(pub [f64; 2]);

impl Index<Bottleneck> for Demand {
    type Output = f64;

    fn index(&self, resource: Bottleneck) -> &f64 {
        &self.0[resource as usize]
    }
}

/// A demand, averaged over two periods.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct MeasuredLoad {
    /// Over the last seconds.
    pub now: Demand,
    /// Over about a quarter of an hour.
    pub usual: Demand,
}

impl MeasuredLoad {
    /// The demand that a destination must expect.
    pub(super) fn high(&self, resource: Bottleneck) -> f64 {
        self.now[resource].max(self.usual[resource])
    }

    /// The demand that a source can count on losing.
    pub(super) fn low(&self, resource: Bottleneck) -> f64 {
        self.now[resource].min(self.usual[resource])
    }

    fn add(&mut self, other: Self, sign: f64) {
        let own = self.now.0.iter_mut().chain(&mut self.usual.0);
        for (own, other) in own.zip(other.now.0.into_iter().chain(other.usual.0)) {
            *own = (*own + sign * other).max(0.0);
        }
    }
}

impl AddAssign for MeasuredLoad {
    fn add_assign(&mut self, other: Self) {
        self.add(other, 1.0);
    }
}

impl SubAssign for MeasuredLoad {
    fn sub_assign(&mut self, other: Self) {
        self.add(other, -1.0);
    }
}

/// The load of a node.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct NodeLoad {
    /// Its cores and the speed of its uplink; 0 if unknown.
    pub capacity: Demand,
    /// The load of the host and its domains, once the migrations in progress have ended.
    pub measured: MeasuredLoad,
    /// The recent time above [`CONTENDED_LEVEL`], minus the time below it.
    pub contended_for: Duration,
    /// The name of a resource for which its tasks often stall, and which no single domain accounts for.
    pub stalls_on: Option<&'static str>,
}

impl NodeLoad {
    /// An amount of a resource as a fraction of the capacity.
    pub(super) fn share(&self, resource: Bottleneck, amount: f64) -> f64 {
        let capacity = self.capacity[resource];
        if capacity > 0.0 { amount / capacity } else { 0.0 }
    }

    /// The current level of one resource.
    pub(super) fn level(&self, resource: Bottleneck) -> f64 {
        self.share(resource, self.measured.now[resource])
    }

    /// The busiest resource and its current level.
    #[must_use]
    pub fn busiest(&self) -> (Bottleneck, f64) {
        let [cpu, uplink] = Bottleneck::ALL.map(|resource| (resource, self.level(resource)));
        if uplink.1 > cpu.1 { uplink } else { cpu }
    }

    /// The highest level that it must expect with this additional load.
    #[must_use]
    pub fn level_with(&self, more: MeasuredLoad) -> f64 {
        let mut load = self.measured;
        load += more;
        let [cpu, uplink] = Bottleneck::ALL.map(|one| self.share(one, load.high(one)));
        cpu.max(uplink)
    }

    /// Ranks destinations for this additional load. It is 0 for all that remain comfortable.
    pub(super) fn strain_with(&self, more: MeasuredLoad) -> f64 {
        let floor = if self.stalls_on.is_some() { CONTENDED_LEVEL } else { 0.0 };
        (self.level_with(more).max(floor) - COMFORTABLE_LEVEL).max(0.0)
    }
}

/// Formats a level.
pub(super) fn percent(level: f64) -> String {
    format!("{:.0} %", level * 100.0)
}
