//! A tenant orders for itself, and pays by the hour.

use drover_proto::Method as M;
use serde_json::{Value, json};

use super::Story;
use crate::billing::merged;
use crate::model::GIB;
use crate::model::events::Event::{
    BystanderStops, ClockAhead, ClusterRestored, NodeFails, NodeReturns, Outage, StateSaved,
};
use crate::model::steps::Interruption::{Cancellation, ControllerRestart};
use crate::model::steps::calls::{call, hours, named};
use crate::model::steps::{ALLOWANCE, Choice, Step, TENANTS, price_list};

const VOLUME: &str = "volumes/acme--data";
const PRIMARY: &str = "floatingAddresses/acme--primary";
const INNER: &str = "networks/acme--inner";

pub(super) const STORIES: &[Story] = &[
    (
        "a tenant's volume moves to another node, and outlives its VPSes",
        &[
            |c| c.by_orderer(M::CreatePlacementGroup, json!({})),
            |c| c.buy(c.focus.domain, c.in_group()),
            |c| c.buy(c.focus.second_domain, c.in_group()),
            |c| c.buy_volume(),
            |c| c.plug(c.focus.domain),
            |_| hours(2),
            |c| c.on_volume(M::ResizeVolume, json!({"sizeBytes": 2 * GIB})),
            |c| c.transfer(),
            |c| c.on_volume(M::DetachVolume, json!({})),
            |c| c.plug(c.focus.second_domain).interrupted(Cancellation),
            |c| c.plug(c.focus.second_domain).interrupted(ControllerRestart),
            |c| {
                c.by_orderer(M::DeleteDomain, json!({"name": c.focus.second_domain, "force": true}))
            },
            |c| c.on_volume(M::ResizeVolume, json!({"sizeBytes": 3 * GIB})),
            |c| c.plug(c.focus.domain),
            |c| c.migrate(),
            |c| c.by_billing(M::TerminateDomain, json!({"undoPeriod": "3600s"})),
            |_| hours(3),
            |c| c.describe(VOLUME, "deleteProtection", true.into()),
            |c| c.on_volume(M::DeleteVolume, json!({})),
            |_| named("billing", M::DeleteVolume, VOLUME),
        ],
    ),
    (
        "a tenant changes its plan under a spending limit, while prices change",
        &[
            |c| c.buy(c.focus.domain, json!({})),
            |c| c.buy(c.focus.second_domain, json!({"plan": "plans/safe"})),
            |c| c.snapshot(),
            |_| hours(3),
            |_| limit_spending("0.75".into()),
            |c| c.by_tenant(M::ChangePlan, json!({"plan": "plans/big"})),
            |_| limit_spending(Value::Null),
            |c| c.by_tenant(M::ChangePlan, json!({"plan": "plans/big"})),
            |c| call("billing", M::SetPriceList, price_list(c.pick(&[2, 3]))),
            |_| hours(60),
            |c| c.describe(c.focus.domain, "reinstallProtection", true.into()),
            |c| c.reinstall("images/debian"),
            |c| c.describe(c.focus.domain, "deleteProtection", true.into()),
            |c| c.cancel(),
            |c| c.describe(c.focus.domain, "deleteProtection", Value::Null),
            |c| c.traffic(3 * ALLOWANCE),
            |c| c.cancel(),
            |c| c.by_orderer(M::GetPriceList, json!({})),
            |c| c.by_orderer(M::GetStatement, json!({"tenant": "tenants/acme"})),
        ],
    ),
    (
        "charges outlast an outage, a wrong clock and a dead node",
        &[
            |c| c.buy(c.focus.domain, json!({})),
            |c| c.buy_volume(),
            |c| c.plug(c.focus.domain),
            |_| Step::Event(Outage(3)),
            |_| Step::Event(ClockAhead(40)),
            |c| c.buy(c.focus.second_domain, json!({})),
            |c| c.cancel(),
            |_| Step::Event(ClockAhead(0)),
            |_| hours(2),
            |c| c.plug(c.focus.second_domain),
            |c| Step::Event(NodeFails(c.focus.second_domain.into())),
            |_| hours(4),
            |c| c.on_failed_node(M::DeclareNodeDead),
            |_| hours(3),
            |_| {
                let credit =
                    json!({"tenant": "tenants/acme", "amount": "0.05", "reason": "Outage"});
                call("billing", M::AddCredit, credit)
            },
            |_| Step::Event(NodeReturns),
            |c| c.on_failed_node(M::ReadmitNode),
            |_| hours(2),
        ],
    ),
    (
        "a bastion is replaced, and keeps its address and volume",
        &[
            |c| c.buy(c.focus.domain, json!({"plan": "plans/extra"})),
            |c| c.create_network("inner", "10.7.0.0/24"),
            |c| {
                let address = json!({"name": PRIMARY, "network": "networks/lan", "primary": true});
                c.by_orderer(M::CreateFloatingAddress, json!({"floatingAddress": address}))
            },
            |c| c.buy_volume(),
            |c| c.by_tenant(M::SetScheduledBackups, json!({"enabled": true})),
            |_| hours(2),
            |c| c.cancel(),
            |c| {
                let private = json!({"withoutIpv4": true, "withoutIpv6": true});
                c.buy(c.focus.second_domain, merged(private, json!({"privateNetworks": [INNER]})))
            },
            |c| c.buy_bastion(),
            |c| {
                c.by_tenant(
                    M::SetAliasAddresses,
                    json!({"network": INNER, "addresses": ["10.7.0.77"]}),
                )
            },
            |c| {
                let image = json!({"name": c.own("images", "captured"), "domain": c.focus.domain});
                call(c.caller(), M::CaptureImage, image).interrupted(ControllerRestart)
            },
            |c| c.migrate(),
            |c| c.cancel(),
            |_| hours(2),
            |c| c.buy_bastion(),
            |c| c.by_tenant(M::SetScheduledBackups, json!({"enabled": c.pick(&[true, false])})),
            |c| c.cancel(),
            |c| c.on_volume(M::DeleteVolume, json!({})),
            |c| named(c.orderer(), M::DeleteFloatingAddress, PRIMARY),
        ],
    ),
    (
        "VPSes share a firewall, until one is transferred",
        &[
            |c| {
                let by_label = json!({"labelSelectors": ["web"]});
                c.by_orderer(
                    M::CreateSharedFirewall,
                    json!({"rules": allow("80"), "applyTo": by_label}),
                )
            },
            |c| c.buy(c.focus.domain, json!({"sharedFirewalls": [c.first("sharedFirewalls")]})),
            |c| c.order_second("small"),
            |c| c.describe(c.focus.second_domain, "labels", json!({"web": c.secret(c.orderer())})),
            |c| c.describe(c.focus.domain, "displayName", c.secret(c.orderer()).into()),
            |c| {
                c.on_firewall(
                    M::UpdateSharedFirewall,
                    json!({"rules": allow(c.pick(&["22", "443"]))}),
                )
            },
            |c| c.by_orderer(M::CreatePlacementGroup, json!({})),
            |c| c.by_tenant(M::SetPlacementGroup, c.in_group()),
            |c| c.migrate(),
            |c| c.transfer(),
            |c| c.cancel(),
            |c| {
                let collection = c.pick(&["domains", "volumes", "sharedFirewalls", "operations"]);
                call(c.caller(), M::ListResources, json!({"collection": collection}))
            },
            |c| c.on_firewall(M::DeleteSharedFirewall, json!({})),
            |c| {
                c.on_firewall(
                    M::UpdateSharedFirewall,
                    json!({"removeFrom": {"labelSelectors": ["web"]}}),
                )
            },
            |c| c.on_firewall(M::DeleteSharedFirewall, json!({})),
            |c| c.by_orderer(M::DeletePlacementGroup, json!({"name": c.first("placementGroups")})),
        ],
    ),
    (
        "a VPS is deleted while its tenant's volume is on a dead node, and is recreated",
        &[
            |c| c.buy(c.focus.domain, json!({})),
            |c| c.buy_volume(),
            |c| c.plug(c.focus.domain),
            |c| c.back_up(c.caller()),
            |c| c.node_fails(),
            |c| c.on_failed_node(M::DeclareNodeDead),
            |c| c.cancel(),
            |_| Step::Event(NodeReturns),
            |c| c.on_failed_node(M::ReadmitNode),
            |c| c.restore("billing", json!({"newDomain": {}})),
            |c| c.plug(c.focus.domain),
            |c| c.cancel(),
            |c| c.on_volume(M::DeleteVolume, json!({})),
        ],
    ),
    (
        "the cluster is restored after a tenant has replaced the VPS that had its volume",
        &[
            |c| c.buy(c.focus.domain, json!({})),
            |c| c.buy_volume(),
            |c| c.plug(c.focus.domain),
            |_| Step::Event(StateSaved),
            |_| hours(2),
            |c| c.cancel(),
            |c| c.buy(c.focus.domain, json!({})),
            |_| hours(3),
            |_| Step::Event(ClusterRestored),
            |_| call("admin", M::TakeOverCluster, json!({})),
            |_| Step::Event(BystanderStops),
            |c| c.plug(c.focus.domain),
        ],
    ),
    (
        "the cluster is restored after a tenant's volume has migrated, and lost its VPS",
        &[
            |c| c.buy(c.focus.domain, json!({})),
            |c| c.buy_volume(),
            |c| c.plug(c.focus.domain),
            |_| Step::Event(StateSaved),
            |c| c.migrate(),
            |c| c.cancel(),
            |_| Step::Event(ClusterRestored),
            |_| call("admin", M::TakeOverCluster, json!({})),
            |_| Step::Event(BystanderStops),
        ],
    ),
];

pub(super) fn limit_spending(amount: Value) -> Step {
    let tenant = json!({"name": "tenants/acme", "spendingLimit": amount});
    call("billing", M::UpdateTenant, json!({"tenant": tenant, "updateMask": "spendingLimit"}))
}

fn allow(port: &str) -> Value {
    let (direction, protocol) = ("FIREWALL_DIRECTION_INCOMING", "FIREWALL_PROTOCOL_TCP");
    json!([{"rule": {"direction": direction, "protocol": protocol, "ports": [port]}}])
}

impl Choice<'_> {
    /// A call by the tenant in whose namespace the domains are, or by an intruder.
    fn by_orderer(&self, method: M, request: Value) -> Step {
        call(self.orderer(), method, request)
    }

    fn orderer(&self) -> &'static str {
        TENANTS[usize::from(self.is_intruder())]
    }

    fn buy(&self, name: &str, more: Value) -> Step {
        let order = json!({
            "name": name,
            "tenant": "tenants/acme",
            "plan": "plans/small",
            "image": "images/debian",
            "cloudInit": self.cloud_init("acme"),
        });
        self.by_orderer(M::OrderDomain, merged(order, more))
    }

    fn buy_bastion(&self) -> Step {
        let own =
            json!({"primaryAddresses": [PRIMARY], "privateNetworks": [INNER], "volumes": [VOLUME]});
        self.buy(
            self.focus.domain,
            merged(own, json!({"plan": "plans/extra", "image": "images/linux"})),
        )
    }

    fn cancel(&self) -> Step {
        self.by_tenant(M::DeleteDomain, json!({"force": true}))
    }

    fn describe(&self, name: &str, field: &str, value: Value) -> Step {
        let request = json!({"name": name, "metadata": {field: value}, "updateMask": field});
        self.by_orderer(M::SetMetadata, request)
    }

    fn buy_volume(&self) -> Step {
        let volume = json!({"name": VOLUME, "sizeBytes": GIB});
        self.by_orderer(M::CreateVolume, json!({"volume": volume}))
    }

    fn on_volume(&self, method: M, more: Value) -> Step {
        self.by_orderer(method, merged(json!({"name": VOLUME}), more))
    }

    fn plug(&self, domain: &str) -> Step {
        self.on_volume(M::AttachVolume, json!({"domain": domain}))
    }

    /// The name of a resource with a generated id.
    fn first(&self, collection: &str) -> String {
        let name = self.model.owners.keys().find(|name| name.starts_with(collection));
        name.cloned().unwrap_or_else(|| format!("{collection}/none"))
    }

    fn on_firewall(&self, method: M, more: Value) -> Step {
        self.by_orderer(method, merged(json!({"name": self.first("sharedFirewalls")}), more))
    }

    fn in_group(&self) -> Value {
        json!({"placementGroup": self.first("placementGroups")})
    }
}
