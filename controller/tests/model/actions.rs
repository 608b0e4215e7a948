//! The calls that a run chooses from.

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use serde_json::{Value, json};

use super::cluster::disk_image;
use super::{Model, TENANTS};

/// Few, so that tenants reuse each other's names and addresses.
const DOMAINS_MAX: usize = 6;

pub(super) type Action = fn(&Choice) -> Call;

/// Each action, with the number of times that it occurs in a round.
pub(super) const ACTIONS: &[(usize, Action)] = &[
    (3, order),
    (2, create_with_address),
    (2, delete),
    (1, terminate),
    (3, |c| c.verb("billing", "undoTermination", json!({}))),
    (1, |c| c.verb("billing", "suspend", json!({"reason": "overdue"}))),
    (3, |c| c.verb("billing", "unsuspend", json!({}))),
    (1, |c| c.verb("billing", "changePlan", json!({"plan": "plans/big"}))),
    (2, |c| c.verb("billing", "addAddress", json!({}))),
    (1, |c| c.verb("billing", "addAddress", json!({"address": c.address}))),
    (2, |c| c.verb("billing", "removeAddress", json!({"address": c.address}))),
    (1, |c| c.patch("labels", json!({"tier": "gold"}))),
    (1, |c| c.patch("firewall", json!({"incoming": "FIREWALL_ACTION_DROP"}))),
    (5, |c| c.verb(c.caller, "stop", json!({"force": true}))),
    (2, |c| c.verb(c.caller, "start", json!({}))),
    (1, |c| c.verb(c.caller, "reinstall", json!({"image": "images/debian"}))),
    (3, |c| {
        c.verb(
            c.caller,
            "reinstall",
            json!({"image": format!("images/{}", disk_image(c.tenant).id)}),
        )
    }),
    (1, |c| {
        c.verb(
            c.caller,
            "setReverseDns",
            json!({"address": c.address, "hostName": secret(c.caller)}),
        )
    }),
    (1, |c| c.verb(c.caller, "createConsoleLink", json!({}))),
    (1, |c| call(c.caller, "GET {}", &c.domain, json!({}))),
    (1, |c| call(c.caller, "GET {}/usage", &c.domain, json!({}))),
    (3, |c| {
        call(c.caller, "POST snapshots", &c.domain, json!({"name": c.snapshot, "domain": c.domain}))
    }),
    (4, |c| call(c.caller, "POST {}:restore", &c.snapshot, json!({}))),
    (1, |c| call(c.caller, "DELETE {}", &c.snapshot, json!({}))),
    (1, |c| {
        call(
            "operator",
            "POST snapshots",
            &c.domain,
            json!({"name": c.snapshot, "domain": c.domain}),
        )
    }),
    (2, |c| call("operator", "POST {}:restore", &c.snapshot, json!({}))),
    (3, |c| call(c.caller, "POST backups", &c.domain, json!({"domain": c.domain}))),
    (2, |c| call(c.caller, "POST {}:restore", &c.backup, json!({"allowRestart": true}))),
    (1, |c| call(c.caller, "GET {}", &c.backup, json!({}))),
    (1, |c| call(c.caller, "DELETE {}", &c.backup, json!({}))),
    (1, |c| c.verb(c.caller, "ejectBackup", json!({}))),
    (3, |c| c.verb("operator", "migrate", json!({}))),
    (2, create_network),
    (2, create_in_private_network),
    (1, |c| call(c.tenant, "GET {}", &network(c.caller), json!({}))),
    (1, |c| call(c.tenant, "DELETE {}", &network(c.caller), json!({}))),
    (1, |c| {
        let (request, name) = (format!("POST {}:addInterface", c.domain), network(c.tenant));
        call(c.caller, &request, &name, json!({"interface": {"network": name}}))
    }),
    (3, create_floating_address),
    (3, |c| assign(c.caller, c.tenant, &c.domain)),
    (2, |c| assign("billing", c.tenant, &c.domain)),
    (1, |c| assign(c.caller, c.tenant, "")),
    (1, |c| call(c.caller, "DELETE {}", &floating_address(c.tenant), json!({}))),
];

/// The backup follows the first of these: it has a pending deletion, and a domain whose address is
/// soon reused.
pub(super) const AROUND_BACKUP: &[Action] = &[terminate, delete, order];

pub(super) struct Call {
    /// A token's id.
    pub(super) caller: &'static str,
    /// The method and the path.
    pub(super) request: String,
    pub(super) body: Value,
    /// The resource that the call uses.
    pub(super) subject: String,
    pub(super) effect: Effect,
}

/// The effect of a successful call on its subject.
pub(super) enum Effect {
    Keeps,
    /// For this tenant.
    Creates(&'static str),
    Deletes,
}

/// Random arguments for an action.
pub(super) struct Choice {
    /// An existing domain, if there is one.
    pub(super) domain: String,
    /// Usually that domain's tenant.
    pub(super) caller: &'static str,
    /// A snapshot name of that domain's tenant.
    pub(super) snapshot: String,
    /// Any backup that has ever existed.
    pub(super) backup: String,
    /// A free domain name, if there is one.
    pub(super) new_domain: String,
    pub(super) tenant: &'static str,
    pub(super) address: String,
}

impl Choice {
    pub(super) fn new(random: &mut StdRng, model: &Model) -> Self {
        let names = (0..DOMAINS_MAX).map(|number| format!("domains/vm{number}"));
        let (used, free): (Vec<_>, Vec<_>) =
            names.partition(|name| model.domains.contains_key(name));
        let [domain, new_domain] = [used, free]
            .map(|names| names.choose(random).map_or("domains/vm0", String::as_str).to_owned());
        let [tenant, anybody] = [(); 2].map(|()| *TENANTS.choose(random).unwrap());
        let owner = model.domains.get(&domain).copied().unwrap_or(anybody);
        let backups: Vec<_> =
            model.private.keys().filter(|name| name.starts_with("backups/")).collect();
        Self {
            backup: backups
                .choose(random)
                .map_or_else(|| format!("backups/{}", uuid::Uuid::nil()), |name| (*name).clone()),
            domain,
            caller: if random.random_bool(0.5) { owner } else { anybody },
            snapshot: format!("snapshots/{owner}--s{}", random.random_range(0..2)),
            new_domain,
            tenant,
            address: format!("10.0.0.{}", random.random_range(1..=DOMAINS_MAX)),
        }
    }

    fn verb(&self, caller: &'static str, verb: &str, body: Value) -> Call {
        call(caller, &format!("POST {{}}:{verb}"), &self.domain, body)
    }

    fn patch(&self, field: &str, value: Value) -> Call {
        let body =
            json!({"domain": {"spec": {field: value}}, "updateMask": format!("spec.{field}")});
        call("billing", "PATCH {}", &self.domain, body)
    }
}

/// `{}` in the request stands for the subject.
fn call(caller: &'static str, request: &str, subject: &str, body: Value) -> Call {
    Call {
        caller,
        request: request.replace("{}", subject),
        body,
        subject: subject.into(),
        effect: Effect::Keeps,
    }
}

/// Text that only this tenant may see.
pub(super) fn secret(tenant: &str) -> String {
    format!("secret.{tenant}.example")
}

pub(super) fn order(c: &Choice) -> Call {
    let body = crate::billing::order(json!({
        "name": c.new_domain,
        "tenant": format!("tenants/{}", c.tenant),
        "externalId": format!("{} {}", secret(c.tenant), c.new_domain),
        "cloudInit": {"userData": format!("#cloud-config\npassword: {}\n", secret(c.tenant))},
    }));
    Call {
        effect: Effect::Creates(c.tenant),
        ..call("billing", "POST domains:order", &c.new_domain, body)
    }
}

pub(super) fn network(tenant: &str) -> String {
    format!("networks/{tenant}--lan")
}

pub(super) fn floating_address(tenant: &str) -> String {
    format!("floatingAddresses/{tenant}--ip")
}

/// It has the same subnet as the provider's network.
pub(super) fn create_network(c: &Choice) -> Call {
    let name = network(c.tenant);
    let body =
        json!({"network": {"name": name, "mode": "NETWORK_MODE_PRIVATE", "subnet": "10.0.0.0/24"}});
    call(c.tenant, "POST networks", &name, body)
}

/// The network may be another tenant's.
fn create_in_private_network(c: &Choice) -> Call {
    let mut call = order(c);
    call.body["network"] = network(c.caller).into();
    call
}

pub(super) fn create_floating_address(c: &Choice) -> Call {
    let name = floating_address(c.tenant);
    let floating = json!({"name": name, "network": "networks/lan", "reverseDns": secret(c.tenant)});
    call(c.tenant, "POST floatingAddresses", &name, json!({"floatingAddress": floating}))
}

fn assign(caller: &'static str, owner: &str, domain: &str) -> Call {
    let body = json!({"floatingAddress": {"domain": domain}, "updateMask": "domain"});
    call(caller, "PATCH {}", &floating_address(owner), body)
}

fn terminate(c: &Choice) -> Call {
    c.verb("billing", "terminate", json!({}))
}

fn delete(c: &Choice) -> Call {
    Call { effect: Effect::Deletes, ..c.verb("billing", "terminate", json!({"undoPeriod": "0s"})) }
}

/// Names the agents' default bridge, which the network leaves unnamed.
fn create_with_address(c: &Choice) -> Call {
    let spec = json!({
        "vcpus": 1,
        "memoryBytes": 32 << 20,
        "labels": {"tenant": c.tenant},
        "disks": [{"image": "images/debian"}],
        "interfaces": [{"bridge": "br0", "addresses": [c.address]}],
    });
    let body = json!({"domain": {"name": c.new_domain, "spec": spec}});
    Call { effect: Effect::Creates(c.tenant), ..call("admin", "POST domains", &c.new_domain, body) }
}
