//! Restores, reinstalls, copies and transfers.

use drover_proto::Method as M;
use serde_json::{Value, json};

use super::Story;
use crate::model::MIB;
use crate::model::steps::Interruption::{Cancellation, ControllerRestart};
use crate::model::steps::calls::{call, named};

pub(super) const STORIES: &[Story] = &[
    (
        "a volume's name is reused after a backup and a snapshot",
        &[
            |c| c.order("small"),
            |c| c.create_volume(),
            |c| c.attach_volume(c.focus.domain),
            |c| c.back_up(c.caller()),
            |c| c.snapshot(),
            |_| named("billing", M::DetachVolume, "volumes/data"),
            |_| named("billing", M::GetVolume, "volumes/data"),
            |_| named("billing", M::DeleteVolume, "volumes/data"),
            |c| {
                let volume = json!({"name": "volumes/data", "sizeBytes": 4 * MIB});
                call(
                    "billing",
                    M::CreateVolume,
                    json!({"volume": volume, "domain": c.focus.domain}),
                )
            },
            |c| c.attach_volume(c.focus.domain),
            |c| c.restore_in_place(),
            |c| c.restore_snapshot(),
            |c| c.delete(),
        ],
    ),
    (
        "a reinstall is undone from a backup",
        &[
            |c| c.order("small"),
            |c| c.back_up(c.caller()),
            |c| c.reinstall("images/windows"),
            |c| c.restore_in_place().interrupted(ControllerRestart),
            |c| named(c.caller(), M::GetBackup, c.backup(0)),
            |c| c.restore(c.caller(), json!({"extraDisk": {}})),
            |c| c.by_tenant(M::EjectBackup, json!({})),
            |c| named(c.caller(), M::DeleteBackup, c.backup(0)),
        ],
    ),
    (
        "a reinstall is undone from a snapshot, after migrations",
        &[
            |c| c.order("small"),
            |c| c.snapshot(),
            |c| c.reinstall("images/windows"),
            |c| c.migrate(),
            |c| c.restore_snapshot(),
            |c| c.stop(),
            |c| c.migrate(),
            |c| c.start(),
            |c| c.migrate().interrupted(Cancellation),
            |c| named(c.caller(), M::GetSnapshot, c.snapshot_name()),
            |c| named(c.caller(), M::DeleteSnapshot, c.snapshot_name()),
        ],
    ),
    (
        "a snapshot becomes an image after a reinstall",
        &[
            |c| c.order_as(c.focus.domain, c.focus.tenant, "small", "linux"),
            |c| c.snapshot(),
            |c| c.reinstall("images/windows"),
            |c| c.create_image("disk"),
            |c| c.reinstall(&c.own("images", "disk")),
            |c| {
                let image = format!("{}--disk", c.owner());
                c.order_as(c.focus.second_domain, c.other_tenant(), "small", &image)
            },
            |c| named(c.caller(), M::GetImage, c.own("images", "disk")),
            |c| {
                let (name, title) = (c.own("images", "disk"), c.secret(c.caller()));
                let image = json!({"name": name, "details": {"title": title}});
                let request = json!({"image": image, "updateMask": "details.title"});
                call(c.caller(), M::UpdateImage, request)
            },
            |c| named(c.caller(), M::DeleteImage, c.own("images", "disk")),
            |c| c.reinstall("images/debian"),
        ],
    ),
    (
        "a VPS is transferred with a system from a private image",
        &[
            |c| c.order_as(c.focus.domain, c.focus.tenant, "small", "windows"),
            |c| c.snapshot(),
            |c| c.create_image("windows"),
            |c| c.reinstall(&c.own("images", "windows")),
            |c| c.transfer(),
            |c| c.by_tenant(M::ReinstallDomain, json!({"allowRestart": true})),
            |c| c.reinstall("images/debian"),
        ],
    ),
    (
        "a VPS is transferred with its keys and exceptions",
        &[
            |c| c.order("small"),
            |c| c.allow_mail(),
            |c| {
                let host_name = format!("{}.example", c.secret(c.caller()));
                c.by_tenant(
                    M::SetReverseDns,
                    json!({"address": c.address(), "hostName": host_name}),
                )
            },
            |c| c.allocate(&c.floating_address()),
            |c| c.assign(c.focus.domain),
            |c| c.snapshot(),
            |c| c.transfer(),
            |c| c.by_tenant(M::ReinstallDomain, json!({"allowRestart": true})),
            |c| c.order_as(c.focus.second_domain, c.other_tenant(), "small", "debian"),
            |c| {
                let name = c.snapshot_name().replacen(c.owner(), c.other_tenant(), 1);
                call(
                    c.other_tenant(),
                    M::CreateSnapshot,
                    json!({"name": name, "domain": c.focus.second_domain}),
                )
            },
        ],
    ),
    (
        "a VPS is transferred with an attached backup and an ISO",
        &[
            |c| c.order("small"),
            |c| c.back_up(c.caller()),
            |c| c.restore(c.caller(), json!({"extraDisk": {}})),
            |c| c.upload_iso(),
            |c| c.insert_iso(1),
            |c| c.transfer(),
            |c| c.restore(c.pick(&["billing", "operator"]), json!({"allowRestart": true})),
            |c| c.restore_in_place(),
        ],
    ),
    (
        "a copy is made after a downgrade and a revoked exception",
        &[
            |c| c.order("big"),
            |c| c.allow_mail(),
            |c| c.change_plan("small"),
            |c| c.back_up("billing"),
            |c| c.update("providerRules", Value::Null),
            |c| c.restore_as_copy(),
            |c| c.delete(),
            |c| c.restore("billing", json!({"newDomain": {}})),
        ],
    ),
    (
        "a tenant's name passes to a new customer",
        &[
            |_| call("billing", M::CreateTenant, json!({"tenant": {"name": "tenants/carol"}})),
            |c| c.order_as(c.focus.domain, "carol", "small", "linux"),
            |c| c.back_up("billing"),
            |c| c.by_billing(M::TerminateDomain, json!({"undoPeriod": "0s"})),
            |_| named("billing", M::DeleteTenant, "tenants/carol"),
            |c| c.restore_as_copy(),
            |_| call("billing", M::CreateTenant, json!({"tenant": {"name": "tenants/carol"}})),
            |c| c.restore("billing", json!({"newDomain": {}})),
            |_| named("billing", M::DeleteTenant, "tenants/carol"),
        ],
    ),
    (
        "a detached volume is offered to another tenant",
        &[
            |c| {
                let disks =
                    json!([{"image": "images/debian", "sizeBytes": 4 * MIB}, {"sizeBytes": MIB}]);
                let address = c.pick(&["10.0.0.40", "10.0.0.41"]);
                let spec = json!({
                    "vcpus": 1,
                    "memoryBytes": 32 * MIB,
                    "labels": {"tenant": c.pick(&Vec::from_iter(c.model.tenants.keys()))},
                    "disks": disks,
                    "interfaces": [{"bridge": "br0", "addresses": [address]}],
                });
                call(
                    "admin",
                    M::CreateDomain,
                    json!({"domain": {"name": c.focus.domain, "spec": spec}}),
                )
            },
            |c| c.create_volume(),
            |c| c.attach_volume(c.focus.domain),
            |c| c.migrate(),
            |_| named("billing", M::DetachVolume, "volumes/data"),
            |c| c.transfer(),
            |c| c.attach_volume(c.focus.domain),
            |_| named("billing", M::DeleteVolume, "volumes/data"),
            // The first domain may have this address.
            |c| {
                let spec = json!({
                    "vcpus": 1,
                    "memoryBytes": 32 * MIB,
                    "labels": {"tenant": c.pick(&Vec::from_iter(c.model.tenants.keys()))},
                    "disks": [{"sizeBytes": 4 * MIB}],
                    "interfaces": [{"bridge": "br0", "addresses": ["10.0.0.40"]}],
                });
                let domain = json!({"name": c.focus.second_domain, "spec": spec});
                call("admin", M::RecreateDomain, json!({"domain": domain}))
            },
            |c| call("admin", M::DeleteDomain, json!({"name": c.focus.second_domain})),
        ],
    ),
    (
        "a VPS is set up for Windows, and returns to its snapshot",
        &[
            |c| c.order("small"),
            |c| c.snapshot(),
            |c| {
                let system = json!({
                    "guestSystem": "GUEST_SYSTEM_WINDOWS", "firmware": "FIRMWARE_UEFI", "tpm": true,
                });
                c.by("admin", M::SetSystem, json!({"system": system}))
            },
            |c| c.back_up("billing"),
            |c| c.restore_as_copy(),
            |c| c.restore_snapshot(),
        ],
    ),
    (
        "a VPS with a TPM is reinstalled without UEFI, deleted and recreated",
        &[
            |c| c.order("small"),
            |c| {
                let system = json!({"firmware": "FIRMWARE_UEFI", "tpm": true});
                c.by("admin", M::SetSystem, json!({"system": system}))
            },
            |c| c.reinstall("images/linux"),
            |c| c.back_up("billing"),
            |c| c.delete(),
            |c| c.restore("billing", json!({"newDomain": {}})),
        ],
    ),
    (
        "a VPS is rescued, saved and restarted",
        &[
            |c| c.order("small"),
            |c| c.by_tenant(M::EnterRescue, json!({"image": "images/debian"})),
            |c| c.by_tenant(M::EndRescue, json!({"allowRestart": true})),
            |c| c.by_tenant(M::SaveDomain, json!({})),
            |c| c.start(),
            |c| c.by_tenant(M::SetHostName, json!({"hostName": c.secret(c.caller())})),
            |c| c.by_tenant(M::RestartDomain, json!({"force": true})),
            |c| c.by_tenant(M::GetGuest, json!({})),
            |c| c.by_tenant(M::SetGuestPassword, json!({"user": "root", "password": "password"})),
            |c| c.stop(),
            |c| c.by("support", M::RescueDomain, json!({"image": "images/debian"})),
            |c| c.reinstall("images/linux"),
        ],
    ),
];
