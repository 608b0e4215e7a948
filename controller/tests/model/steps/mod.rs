//! The steps that a run chooses from, and their random arguments.
//!
//! - [`stories`]: short sequences in which features meet
//! - `calls`: the calls that several stories make

mod calls;
pub(super) mod stories;

use drover_proto::Method;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use serde_json::{Value, json};

use super::events::Event;
use super::expected::{Customer, Model};
use super::invariants::replicas::INTERVAL;
use super::sim::Target;
use super::{DAY, MIB};

const TENANTS: [&str; 2] = ["acme", "bob"];
/// Few, so that tenants reuse each other's names and addresses. Billing sells them to anyone, and
/// `acme` can order them itself.
const DOMAINS: [&str; 4] =
    ["domains/acme--vm0", "domains/acme--vm1", "domains/acme--vm2", "domains/acme--vm3"];
/// The traffic at which all plans but `big` suspend.
const ALLOWANCE: u64 = 100 * MIB;

pub(super) type Action = fn(&Choice<'_>) -> Step;

pub(super) enum Step {
    Call(Call),
    Event(Event),
}

pub(super) struct Call {
    /// A tenant's id, or a role.
    pub(super) caller: String,
    pub(super) method: Method,
    pub(super) request: Value,
    pub(super) interruption: Option<Interruption>,
}

/// An event after a call has been accepted, and before the nodes act on it.
#[derive(Clone, Copy, Debug)]
pub(super) enum Interruption {
    ControllerRestart,
    Cancellation,
}

impl Call {
    pub(super) fn new(caller: &str, method: Method, request: Value) -> Self {
        Self { caller: caller.into(), method, request, interruption: None }
    }
}

impl Step {
    pub(super) fn interrupted(self, how: Interruption) -> Self {
        match self {
            Self::Call(call) => Self::Call(Call { interruption: Some(how), ..call }),
            event => event,
        }
    }
}

/// The arguments that stay the same within a story.
#[derive(Clone, Copy)]
pub(super) struct Focus {
    pub(super) domain: &'static str,
    pub(super) second_domain: &'static str,
    tenant: &'static str,
    node: &'static str,
    /// Earlier backups are not part of the story.
    first_serial: u32,
}

impl Focus {
    pub(super) fn new(random: &mut StdRng, first_serial: u32) -> Self {
        let mut domains = DOMAINS;
        domains.shuffle(random);
        let (tenant, node) = (*TENANTS.choose(random).unwrap(), ["nodes/a", "nodes/b"]);
        let node = *node.choose(random).unwrap();
        Self { domain: domains[0], second_domain: domains[1], tenant, node, first_serial }
    }
}

/// The arguments of one action.
pub(super) struct Choice<'a> {
    pub(super) focus: Focus,
    pub(super) model: &'a Model,
    pub(super) last_answer: &'a Value,
    pub(super) failed_node: String,
    /// The tenant who calls is the domain's owner, and the backups are the story's.
    pub(super) is_directed: bool,
    pub(super) dice: usize,
}

impl Choice<'_> {
    fn pick<T: Copy>(&self, options: &[T]) -> T {
        options[self.dice % options.len()]
    }

    /// The tenant of the domain, or of the story if there is no such domain.
    fn owner(&self) -> &str {
        self.model.vpses.get(self.focus.domain).map_or(self.focus.tenant, |vps| &vps.owner.tenant)
    }

    fn other_tenant(&self) -> &'static str {
        if self.owner() == TENANTS[0] { TENANTS[1] } else { TENANTS[0] }
    }

    fn is_intruder(&self) -> bool {
        !self.is_directed && (self.dice >> 10).is_multiple_of(4)
    }

    /// The tenant who calls.
    fn caller(&self) -> &str {
        if self.is_intruder() { self.other_tenant() } else { self.owner() }
    }

    fn customer(&self, tenant: &str) -> Customer {
        self.model.tenants.get(tenant).cloned().unwrap_or_default()
    }

    /// A name in the owner's namespace.
    fn own(&self, collection: &str, id: &str) -> String {
        format!("{collection}/{}--{id}", self.owner())
    }

    /// The story's backup of the domain with this index, or else its last.
    fn backup(&self, index: usize) -> String {
        let all = self.model.backups.iter().filter(|(_, backup)| {
            backup.domain == self.focus.domain && backup.serial > self.focus.first_serial
        });
        let mut all: Vec<_> = all.collect();
        all.sort_by_key(|(_, backup)| backup.serial);
        let index = if self.is_directed { index } else { (self.dice >> 12) % all.len().max(1) };
        let chosen = all.get(index).or_else(|| all.last());
        chosen.map_or_else(|| format!("backups/{}", uuid::Uuid::nil()), |(name, _)| (*name).clone())
    }

    fn last_operation(&self) -> String {
        let name = self.last_answer["operation"].as_str().filter(|name| !name.is_empty());
        name.map_or_else(|| format!("operations/{}", uuid::Uuid::nil()), str::to_owned)
    }

    /// The domain's last IP address.
    fn address(&self) -> Value {
        let addresses =
            self.model.vpses.get(self.focus.domain).and_then(|vps| vps.addresses.as_ref());
        let last = addresses.and_then(|all| all.as_array()?.last().cloned());
        last.unwrap_or_else(|| "10.0.0.1".into())
    }
}

/// A plan's first version. `safe` has daily backups and automatic rebuilds, and only billing sells it.
/// `mirrored` restarts from a replica, and `extra` sells its daily backups.
pub(super) fn plan(id: &str) -> Value {
    let scale = if id == "big" { 2 } else { 1 };
    let mut plan = json!({
        "name": format!("plans/{id}"),
        "vcpus": scale,
        "memoryBytes": scale * 32 * MIB,
        "diskBytes": scale * 8 * MIB,
        "network": if id == "nat" { "networks/nat" } else { "networks/lan" },
        "trafficBytes": scale * ALLOWANCE,
        "thresholds": [{"percent": 100, "action": "TRAFFIC_ACTION_SUSPEND"}],
        "backups": 2,
        "orderable": id != "safe",
        "price": price(scale * 9_700),
        "backup": {"target": Target::NAME, "keepLast": 2, "keepManual": 100},
    });
    if ["safe", "extra"].contains(&id) {
        plan["backup"] = daily(2);
    }
    if id == "extra" {
        plan["backupPrice"] = price(1_900);
    }
    if id == "mirrored" {
        plan["replica"] = json!({"interval": format!("{INTERVAL}s")});
    }
    if ["safe", "mirrored"].contains(&id) {
        plan["failover"] = json!({"mode": "FAILOVER_MODE_REBUILD"});
    }
    plan
}

/// This many millionths for an hour. The cap is reached after about two days.
fn price(hourly: u64) -> Value {
    json!({"hourly": format!("0.{hourly:06}"), "monthly": format!("0.{:06}", 50 * hourly + 1)})
}

/// A request for SetPriceList. The price of a MiB of traffic needs no rounding.
pub(super) fn price_list(scale: u64) -> Value {
    json!({"priceList": {
        "currency": "EUR",
        "volume": price(scale * 70),
        "ipv4Address": price(scale * 1_100),
        "snapshot": price(scale * 6_100),
        "backup": price(scale * 4_300),
        "trafficPerGib": "0.01024",
    }})
}

fn daily(keep_last: u64) -> Value {
    let interval = format!("{DAY}s");
    json!({"target": Target::NAME, "interval": interval, "keepLast": keep_last, "keepManual": 100})
}
