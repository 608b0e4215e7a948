//! Contracts, quotas, usage, addresses and the tenants' own resources.

use drover_proto::Method as M;
use serde_json::json;

use super::Story;
use crate::billing::text;
use crate::model::MIB;
use crate::model::events::Event;
use crate::model::sim::TargetState;
use crate::model::steps::calls::{call, hours, named};
use crate::model::steps::{ALLOWANCE, Step, plan};

const ABUSE: &str = "SUSPENSION_CAUSE_ABUSE";

const ADDED_MAC: &str = "52:54:00:aa:bb:cc";

pub(super) const STORIES: &[Story] = &[
    (
        "billing suspends a VPS that is suspended for its traffic",
        &[
            |c| c.order("small"),
            |c| c.traffic(ALLOWANCE),
            |c| c.by_billing(M::SuspendDomain, json!({"reason": "overdue"})),
            |c| c.by_billing(M::UnsuspendDomain, json!({})),
            |c| c.start(),
            |c| c.by_billing(M::SuspendDomain, json!({"reason": "spam", "cause": ABUSE})),
            |c| c.change_plan("big"),
            |c| c.by_billing(M::UnsuspendDomain, json!({})),
            |c| c.by_billing(M::UnsuspendDomain, json!({"cause": ABUSE})),
            |c| c.by_tenant(M::ListTrafficPeriods, json!({})),
            |c| c.by_tenant(M::GetUsage, json!({})),
        ],
    ),
    (
        "a downgrade keeps the old price until the VPS restarts",
        &[
            |c| c.order("big"),
            |c| c.by_billing(M::ChangePlan, json!({"plan": "plans/small", "keepDisk": true})),
            |_| hours(3),
            |c| c.stop(),
            |c| c.start(),
            |_| hours(2),
        ],
    ),
    (
        "an add-on is bought after a traffic suspension was lifted",
        &[
            |c| c.order("small"),
            |c| c.traffic(ALLOWANCE),
            |c| c.by_billing(M::UnsuspendDomain, json!({})),
            |c| {
                let add_ons = json!({"ipv4Addresses": 1});
                let request = json!({"plan": "plans/small", "keepDisk": true, "addOns": add_ons});
                c.by_billing(M::ChangePlan, request)
            },
            |c| c.by_billing(M::AddAddress, json!({})),
            |c| c.by_billing(M::RemoveAddress, json!({"address": c.address()})),
            |c| c.by("support", M::IsolateDomain, json!({"reason": "spam"})),
            |c| call("support", M::FindAbuseSource, json!({"address": c.address()})),
            |c| c.by("support", M::EndIsolation, json!({})),
        ],
    ),
    (
        "a VPS is transferred within an hour of use",
        &[
            |c| c.order("small"),
            |c| c.traffic(c.pick(&[60, 70]) * MIB),
            |c| c.back_up(c.caller()),
            |c| c.back_up(c.caller()),
            |c| c.back_up(c.caller()),
            |c| c.transfer(),
            |c| c.traffic(50 * MIB),
            |c| c.back_up(c.caller()),
            |_| hours(2),
        ],
    ),
    (
        "a tenant's backups fail",
        &[
            |c| c.order("small"),
            |_| Step::Event(Event::Target(TargetState::Full)),
            |c| c.back_up(c.caller()),
            |_| Step::Event(Event::Target(TargetState::Unmounted)),
            |c| c.back_up(c.caller()),
            |_| Step::Event(Event::Target(TargetState::Works)),
            |c| c.back_up(c.caller()),
        ],
    ),
    (
        "a tenant inserts and deletes its own ISO under a quota",
        &[
            |c| c.order("small"),
            |c| c.upload_iso(),
            |c| c.set_quota(json!({"imageBytes": 3 * MIB / 2, "domains": 1})),
            |c| c.insert_iso(1),
            |c| c.insert_iso(2),
            |c| c.order_second("small"),
            |c| named(c.caller(), M::DeleteImage, c.own("images", "iso")),
            |c| c.by_tenant(M::InsertMedium, json!({"image": "images/installer", "drive": 2})),
            |c| c.by_tenant(M::EjectMedium, json!({"drive": 1})),
            |c| c.set_quota(json!({})),
            |c| {
                let (name, url) = (c.own("images", "web"), "http://images.invalid/disk.raw");
                call(c.caller(), M::DownloadImage, json!({"name": name, "url": url}))
            },
        ],
    ),
    (
        "a floating address leaves a terminated VPS",
        &[
            |c| c.order("small"),
            |c| c.order_second("small"),
            |c| c.allocate(&c.floating_address()),
            |c| c.assign(c.focus.domain),
            |c| c.by_billing(M::TerminateDomain, json!({})),
            |c| c.assign(c.focus.second_domain),
            |c| named(c.caller(), M::GetFloatingAddress, c.floating_address()),
            |c| c.by_billing(M::UndoTermination, json!({})),
            |c| c.assign(""),
            |_| hours(2),
            |c| named(c.caller(), M::DeleteFloatingAddress, c.floating_address()),
        ],
    ),
    (
        "a tenant without a VPS in service asks for an address",
        &[
            |_| call("billing", M::CreateTenant, json!({"tenant": {"name": "tenants/dave"}})),
            |c| c.order_as(c.focus.domain, "dave", "small", "debian"),
            |c| c.by_billing(M::TerminateDomain, json!({"undoPeriod": "3600s"})),
            |c| c.allocate(&c.floating_address()),
            |_| hours(3),
            |_| named("billing", M::DeleteTenant, "tenants/dave"),
        ],
    ),
    (
        "a VPS joins private networks that overlap",
        &[
            |c| c.order("small"),
            |c| c.create_network("one", "10.1.0.0/24"),
            |c| c.create_network("two", "10.1.0.0/24"),
            |c| c.join_network("one"),
            |c| c.join_network("two"),
            |c| c.transfer(),
            |c| named(c.caller(), M::GetNetwork, c.own("networks", "two")),
            |c| {
                let network = json!({"name": c.own("networks", "two"), "dhcp": true});
                call(
                    c.caller(),
                    M::UpdateNetwork,
                    json!({"network": network, "updateMask": "dhcp"}),
                )
            },
            |c| named(c.caller(), M::DeleteNetwork, c.own("networks", "two")),
            |c| c.delete(),
        ],
    ),
    (
        "an interface is removed from a running VPS",
        &[
            |c| c.order("small"),
            |c| c.create_network("one", "10.1.0.0/24"),
            |c| {
                let interface = json!({"network": c.own("networks", "one"), "mac": ADDED_MAC});
                c.by("admin", M::AddInterface, json!({"interface": interface}))
            },
            |c| c.back_up("billing"),
            |c| c.by_tenant(M::RemoveInterface, json!({"mac": ADDED_MAC})),
            |c| c.by("admin", M::MigrateDomain, json!({})),
            |c| named(c.caller(), M::DeleteNetwork, c.own("networks", "one")),
            |c| c.by_tenant(M::RestartDomain, json!({"force": true})),
        ],
    ),
    (
        "a plan's name is reused",
        &[
            |_| call("billing", M::CreatePlan, json!({"plan": plan("trial")})),
            |c| c.order("trial"),
            |c| c.back_up("billing"),
            |c| {
                let disks = json!([{"disk": 0, "sizeBytes": 24 * MIB}]);
                c.by_billing(
                    M::ResizeDomain,
                    json!({"vcpus": 2, "memoryBytes": 48 * MIB, "disks": disks}),
                )
            },
            |c| c.restore_in_place(),
            |c| c.delete(),
            |_| named("billing", M::DeletePlan, "plans/trial"),
            |_| call("billing", M::CreatePlan, json!({"plan": plan("trial")})),
            |c| c.restore("billing", json!({"newDomain": {}})),
            |_| named("billing", M::GetPlan, "plans/trial"),
        ],
    ),
    (
        "a tenant manages its account",
        &[
            |c| c.order("small"),
            |c| named(c.caller(), M::GetOperation, c.last_operation()),
            |c| named(c.caller(), M::WaitOperation, c.last_operation()),
            |c| named(c.caller(), M::WatchOperation, c.last_operation()),
            |c| c.by_tenant(M::GetDomain, json!({})),
            |c| c.by_tenant(M::GetDiagnosis, json!({})),
            |c| c.by_tenant(M::SetFirewall, json!({"incoming": "FIREWALL_ACTION_DROP"})),
            |c| {
                call(
                    c.caller(),
                    M::CreateSshKey,
                    json!({"sshKey": {"publicKey": c.key(c.caller())}}),
                )
            },
            |c| {
                let key = c.model.owners.keys().find(|name| name.starts_with("sshKeys/"));
                named(c.caller(), M::DeleteSshKey, key.map_or("sshKeys/none", String::as_str))
            },
            |c| {
                let token = json!({"name": c.own("tokens", "ci"), "role": "ROLE_TENANT"});
                call(c.caller(), M::CreateToken, json!({"token": token}))
            },
            |c| call(c.caller(), M::ListTokens, json!({})),
            |c| named(c.caller(), M::RotateToken, c.own("tokens", "ci")),
            |c| named(c.caller(), M::RevokeToken, c.own("tokens", "ci")),
            |c| c.by_tenant(M::CreateConsoleLink, json!({})),
            |c| {
                let secret = text(&c.last_answer["path"]).replace("/#link=", "");
                call("visitor", M::RedeemConsoleLink, json!({"secret": secret}))
            },
            |c| named("billing", M::CreateTenantLink, format!("tenants/{}", c.owner())),
            |c| named(c.caller(), M::GetTenant, format!("tenants/{}", c.owner())),
            |c| c.by_billing(M::SetExternalId, json!({"externalId": c.focus.domain})),
            |c| {
                let tenant = format!("tenants/{}", c.owner());
                let id = c.focus.domain;
                let request = json!({"collection": "domains", "externalId": id, "tenant": tenant});
                call("billing", M::FindExternalId, request)
            },
            |c| call(c.caller(), M::WhoAmI, json!({})),
            |c| call(c.caller(), M::GetSettings, json!({})),
            |c| call(c.caller(), M::GetBranding, json!({})),
            |c| call(c.caller(), M::GetStatus, json!({})),
            |c| call(c.caller(), M::ListLocations, json!({})),
        ],
    ),
];
