//! The fields of a response that each role receives.
//!
//! Tenants' responses are built from allow-lists: a new field of the API stays hidden until it is
//! listed here. Etags that are revisions count everybody's changes, and are omitted or replaced.

// The default also covers fields that a message does not have yet.
#![allow(clippy::needless_update)]

use drover_proto::v1::{
    Address, Backup, BackupDisk, BackupPolicy, Boot, CloudInit, Contract, Disk, Domain, DomainSpec,
    DomainUsage, FailoverPolicy, Firewall, FloatingAddress, GetUsageResponse, Image, ImageDetails,
    InterfaceFirewall, Isolation, Location, Medium, MonthlyUsage, Network, NetworkInterface,
    Operation, OperationError, Placement, Plan, PriceList, ReplicaStatus, Role, Snapshot,
    SnapshotDisk, Suspension, SystemSettings, Tenant, TrafficPeriod, UsageRecord, Volume,
};
use drover_types::TenantId;

use super::caller;
use super::tenancy::{self, is_tenant};
use crate::model::{DomainRecord, NetworkRecord, ResourceRow};
use crate::store::Versioned;

/// A function that copies the listed fields of a message. `field: filter` filters each message in
/// that field.
macro_rules! allow {
    ($message:ident: $($field:ident $(: $filter:expr)?),+ $(,)?) => {
        |from: $message| $message { $($field: from.$field$(.each($filter))?,)+ ..$message::default() }
    };
}

/// An optional or repeated field.
trait Nested<T> {
    fn each(self, filter: impl Fn(T) -> T) -> Self;
}

impl<T> Nested<T> for Option<T> {
    fn each(self, filter: impl Fn(T) -> T) -> Self {
        self.map(filter)
    }
}

impl<T> Nested<T> for Vec<T> {
    fn each(self, filter: impl Fn(T) -> T) -> Self {
        self.into_iter().map(filter).collect()
    }
}

fn boxed<T>(filter: impl Fn(T) -> T) -> impl Fn(Box<T>) -> Box<T> {
    move |message| Box::new(filter(*message))
}

fn for_tenants<T>(message: T, filter: impl Fn(T) -> T) -> T {
    if is_tenant() { filter(message) } else { message }
}

/// A tenant's etag is a hash of the settings that it can change.
fn replace_etag(etag: &mut String, resource: &ResourceRow<'_>) {
    if is_tenant() {
        *etag = resource.hashed_etag();
    }
}

pub(in crate::api) fn domain(row: &Versioned<DomainRecord>, mut domain: Domain) -> Domain {
    replace_etag(&mut domain.etag, &ResourceRow::Domain(row));
    let spec = domain.spec.get_or_insert_default();
    match caller::role() {
        // User data holds passwords.
        Some(Role::Support) => {
            spec.cloud_init =
                spec.cloud_init.take().map(allow!(CloudInit: host_name, ssh_authorized_keys));
        }
        // The scheduler's reasons state nodes' free capacity.
        Some(Role::Billing) => {
            domain.placement = domain.placement.map(allow!(Placement: node, time))
        }
        // Tenants' clients rely on its presence.
        Some(Role::Tenant) if spec.boot.is_none() => spec.boot = Some(Boot::default()),
        _ => {}
    }
    let spec = allow!(DomainSpec:
        vcpus, memory_bytes, on_reboot, on_crash, guest_system, clock_zone, platform, cpu_cap_percent,
        location, tpm, root_login, port_forwards, cpu_credits, paravirtual, smbios_uuid,
        failover: allow!(FailoverPolicy: mode),
        backup: boxed(backup_policy),
        boot: allow!(Boot: firmware, order),
        disks: allow!(Disk:
            volume, size_bytes, image, read_only, limits, uefi_variables, cdrom, cd_drive, xen_device, bus, next_bus,
            serial,
        ),
        interfaces: allow!(NetworkInterface:
            mac, mtu, addresses, network, prefix_length, gateway, name_servers, ipv6_prefix_length, ipv6_gateway,
            ipv6_prefixes, nat, routes, model, next_model,
            from_other_networks: allow!(Address: address, network, prefix_length, gateway),
        ),
        cloud_init: allow!(CloudInit: host_name, ssh_authorized_keys, user_data),
        firewall: allow!(Firewall: source_check, incoming, outgoing, rules, bits_per_second, packets_per_second),
    );
    let filter = allow!(Domain:
        name, uid, state, desired_power, operation, create_time, last_exit, addresses, rescue_image, next_vcpus,
        next_memory_bytes, generation_id, firmware, machine_version, external_id, failover_ready, floating_addresses,
        clock_offset_seconds, plan_display_name, cpu_name, allows_system_change, metadata, shared_firewalls,
        nat, port_forwards, etag,
        suggested_system: allow!(SystemSettings: guest_system, firmware, tpm, disk_bus, interface_model),
        replica: boxed(allow!(ReplicaStatus: ready, age_seconds)),
        media: allow!(Medium: drive, image),
        spec: spec,
        contract: contract,
        usage: allow!(DomainUsage:
            cpu_millicores, memory_resident_bytes, net_rx_bytes, net_tx_bytes, uptime, net_foreign_source_frames,
            net_denied_frames, net_over_limit_frames, cpu_credit_seconds, cpu_wait_millicores,
        ),
    );
    for_tenants(domain, filter)
}

fn backup_policy(policy: BackupPolicy) -> BackupPolicy {
    let filter = allow!(BackupPolicy: interval, window, keep_last, keep_daily, keep_weekly, keep_monthly, keep_manual);
    filter(policy)
}

pub(in crate::api) fn interface_firewalls(all: Vec<InterfaceFirewall>) -> Vec<InterfaceFirewall> {
    let filter = allow!(InterfaceFirewall:
        mac, incoming, outgoing, rules, shared_firewalls, private_ranges_closed, allow_any_source);
    for_tenants(all, |all| all.each(filter))
}

pub(in crate::api) fn contract(contract: Contract) -> Contract {
    let filter = allow!(Contract:
        plan, plan_version, terminate_time, delete_time, bits_per_second, traffic_percent, reverse_dns,
        add_ons, ordered_by_tenant, scheduled_backups, kept_price, previous_price,
        suspension: allow!(Suspension: reason, time, for_traffic, cause),
        other_suspensions: allow!(Suspension: reason, time, for_traffic, cause),
        isolation: allow!(Isolation: reason, time),
        traffic_reset_day,
    );
    for_tenants(contract, filter)
}

pub(in crate::api) fn operation(operation: Operation) -> Operation {
    let error = |error: OperationError| OperationError {
        reason: error.reason,
        message: "ask the provider for details".to_owned(),
    };
    let filter = allow!(Operation:
        name, kind, target, state, progress_percent, create_time, update_time, finish_time, deadline, cancel_requested,
        backup, command, warnings,
        error: error,
    );
    for_tenants(operation, filter)
}

pub(in crate::api) fn volume(volume: Volume) -> Volume {
    let filter = allow!(Volume: name, state, domain, size_bytes, create_time, operation, tenant, serial, bus, linux_device);
    for_tenants(volume, filter)
}

pub(in crate::api) fn plan(plan: Plan) -> Plan {
    let filter = allow!(Plan:
        name, version, display_name, vcpus, memory_bytes, disk_bytes, bits_per_second, traffic_bytes, incoming_is_free,
        snapshots, backups, locations, cpu_cap_percent, cpu_credits, orderable, price, nat_ports, paravirtual,
        backup_price,
    );
    for_tenants(plan, filter)
}

/// A domain's terms in a plan change: the fields that a tenant sees in the plan or in the domain.
pub(in crate::api) fn terms(terms: Plan) -> Plan {
    for_tenants(terms, |terms| Plan {
        backup: terms.backup.clone().map(backup_policy),
        failover: terms.failover.map(allow!(FailoverPolicy: mode)),
        disk_limits: terms.disk_limits,
        packets_per_second: terms.packets_per_second,
        allows_system_change: terms.allows_system_change,
        ..plan(terms)
    })
}

pub(in crate::api) fn price_list(prices: PriceList) -> PriceList {
    let filter = allow!(PriceList:
        currency, volume, ipv4_address, ipv6_address, snapshot, backup, memory, traffic_per_gib,
        hourly_traffic_allowance,
    );
    for_tenants(prices, filter)
}

pub(in crate::api) fn snapshot(snapshot: Snapshot) -> Snapshot {
    let filter = allow!(Snapshot:
        name, uid, domain, state, quiesced, create_time, external_id,
        disks: allow!(SnapshotDisk: volume, size_bytes, allocated_bytes),
    );
    for_tenants(snapshot, filter)
}

pub(in crate::api) fn backup(backup: Backup) -> Backup {
    let filter = allow!(Backup:
        name, domain, domain_uid, tenant, state, scheduled, by_tenant, quiesced, create_time, verify_time,
        expire_time,
        disks: allow!(BackupDisk: volume, size_bytes),
    );
    for_tenants(backup, filter)
}

pub(in crate::api) fn image(mut image: Image) -> Image {
    if tenancy::tenant().is_some_and(|own| image.owner != TenantId::name_of(&own)) {
        image.owner.clear();
    }
    let filter = allow!(Image:
        name, digest, size_bytes, create_time, visibility, owner, kind, hidden, retired, stable_name,
        creating, origin, allocated_bytes,
        details: allow!(ImageDetails: title, os_family, default_user, disk_bytes_min, firmware, disk_bus, interface_model),
    );
    for_tenants(image, filter)
}

pub(in crate::api) fn network(row: &Versioned<NetworkRecord>, mut network: Network) -> Network {
    replace_etag(&mut network.etag, &ResourceRow::Network(row));
    let filter = allow!(Network:
        name, mode, tenant, encrypted, allow_any_source, subnet, gateway, first_address, last_address, ipv6_subnet,
        ipv6_gateway, ipv6_first_address, ipv6_last_address, name_servers, mtu, ranges, reserved, blocked, dhcp,
        addresses_used, addresses_total, create_time, update_time, external_id, routes, etag,
    );
    for_tenants(network, filter)
}

pub(in crate::api) fn floating_address(mut floating: FloatingAddress) -> FloatingAddress {
    // The reason names a node.
    if matches!(caller::role(), Some(Role::Tenant | Role::Billing))
        && !floating.state_reason.is_empty()
    {
        floating.state_reason =
            "waiting for the previous holder's host to withdraw the address".into();
    }
    let filter = allow!(FloatingAddress:
        name, network, address, ipv6, tenant, domain, reverse_dns, state, state_reason, create_time,
        primary, delete_with_domain,
    );
    for_tenants(floating, filter)
}

pub(in crate::api) fn location(location: Location) -> Location {
    for_tenants(location, allow!(Location: name, display_name))
}

pub(in crate::api) fn tenant(tenant: Tenant) -> Tenant {
    for_tenants(
        tenant,
        allow!(Tenant: name, display_name, external_id, quota, used, create_time, etag, ordering, spending_limit),
    )
}

pub(in crate::api) fn usage(mut usage: GetUsageResponse) -> GetUsageResponse {
    // The domain may have belonged to another tenant.
    if let Some(own) = tenancy::tenant() {
        usage.records.retain(|record| TenantId::in_name(&record.tenant).is_none_or(|id| id == own));
    }
    let filter = allow!(GetUsageResponse:
        records: allow!(UsageRecord:
            domain, domain_uid, tenant, external_id, hour, consumed, provisioned, traffic_start_time, traffic_reset_time,
        ),
        month: allow!(MonthlyUsage:
            domain, tenant, external_id, consumed, traffic_bytes, traffic_limit_bytes, disk_bytes, disk_allocated_bytes,
            traffic_start_time, traffic_reset_time,
        ),
    );
    for_tenants(usage, filter)
}

pub(in crate::api) fn traffic_period(period: TrafficPeriod) -> TrafficPeriod {
    let filter = allow!(TrafficPeriod:
        start_time, end_time, net_in_bytes, net_out_bytes, traffic_bytes, traffic_limit_bytes,
    );
    for_tenants(period, filter)
}
