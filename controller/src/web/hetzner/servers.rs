//! Presents domains as servers.

use std::collections::BTreeMap;

use drover_proto::v1::{DomainState, Plan, Resource, ResourceMetadata};

use super::json::{EMPTY, Json, NULL, time};
use super::resource::{GIB, Page, domain, ids, metadata, non_empty, plan, spec};
use super::{catalog, images, placement_groups, primary_ips};

pub(super) fn render(page: &Page) -> Vec<Json> {
    let embedded = page.related.iter().filter_map(|related| {
        let json = match related.name.split('/').next()? {
            "plans" => catalog::server_type(page, related, plan(related)),
            "images" => images::render_image(related),
            "placementGroups" => placement_groups::render_group(related),
            _ => return None,
        };
        Some((related.name.as_str(), (related, json)))
    });
    let (embedded, mut places) = (embedded.collect(), BTreeMap::new());
    let servers = page.resources.iter().map(|server| {
        let place = places.entry(&server.location).or_insert_with(|| {
            let location = catalog::location_of(page, server);
            [catalog::location(location), catalog::datacenter(location, &page.related)]
        });
        render_server(page, server, &embedded, place)
    });
    servers.collect()
}

/// A migration is the provider's business, and clients would try to start a server that is not
/// `running`.
pub(super) fn status(server: &Resource) -> &'static str {
    use DomainState as S;
    match (domain(server).state(), domain(server).desired_power()) {
        _ if server.lost => "unknown",
        (S::Pending, _) => "initializing",
        (S::Starting, _) => "starting",
        (S::Running, _) | (S::Migrating, drover_proto::v1::PowerState::Running) => "running",
        (S::Stopping, _) => "stopping",
        (S::Stopped | S::Failed | S::Saved | S::Migrating, _) => "off",
        (S::Deleting, _) => "deleting",
        (S::Lost | S::Unspecified, _) => "unknown",
    }
}

/// The hours of scheduled backups, such as `01-06`.
pub(super) fn backup_window(server: &Resource) -> Option<String> {
    let policy = spec(server).backup.as_ref().filter(|policy| policy.interval.is_some())?;
    let times = non_empty(&policy.window).unwrap_or("00-24").split('-');
    Some(times.filter_map(|time| time.split(':').next()).collect::<Vec<_>>().join("-"))
}

fn render_server(
    page: &Page,
    server: &Resource,
    embedded: &BTreeMap<&str, (&Resource, Json)>,
    place: &[Json; 2],
) -> Json {
    let (domain, spec, metadata) = (domain(server), spec(server), metadata(server));
    let part = |start: &str| {
        embedded.get(
            server.references.iter().find(|other| other.name.starts_with(start))?.name.as_str(),
        )
    };
    let image = |name: &str| {
        embedded.get(server.references.iter().find(|other| other.name == name)?.name.as_str())
    };
    let disk_bytes = spec.disks.first().map_or(0, |disk| disk.size_bytes);
    let sold = part("plans/");
    let custom = sold.is_none().then(|| {
        let plan = Plan {
            vcpus: spec.vcpus,
            memory_bytes: spec.memory_bytes,
            disk_bytes,
            ..Plan::default()
        };
        let metadata =
            Some(ResourceMetadata { display_name: "custom".into(), ..Default::default() });
        catalog::server_type(page, &Resource { number: 1, metadata, ..Default::default() }, &plan)
    });
    let contracted = sold.zip(server.contract_plan.as_ref());
    let older = contracted.map(|((offer, _), own)| catalog::server_type(page, offer, own));
    let mut floating_ips = ids(server, "floatingAddresses/");
    floating_ips.retain(|id| primary_ips::rows_of(page, server).all(|row| row.number != *id));
    let private = spec.interfaces.iter().filter_map(|nic| {
        let network = server.references.iter().find(|other| other.name == nic.network)?;
        let (ip, aliases) = nic.addresses.split_first()?;
        Some(object! {network: network.number, ip: ip, alias_ips: Vec::from_iter(aliases), mac_address: nic.mac})
    });
    let firewalls =
        ids(server, "sharedFirewalls/").into_iter().map(|id| object! {id: id, status: "applied"});
    let [ipv4, ipv6] = primary_ips::held(page, server).map(|address| address?.in_server());
    let system = spec
        .disks
        .first()
        .and_then(|disk| image(&disk.image))
        .filter(|(image, _)| !images::is_iso(image));
    let kept_name = system.zip(non_empty(&server.image_display_name));
    let renamed = kept_name.map(|((image, _), name)| images::render_named(image, name));
    let is_locked =
        domain.contract.iter().any(|own| own.suspension.is_some() || own.terminate_time.is_some());
    object! {
        id: server.number,
        name: metadata.display_name,
        status: status(server),
        created: time(server.create_time),
        labels: metadata.labels,
        protection: object! {delete: metadata.delete_protection, rebuild: metadata.reinstall_protection},
        public_net: object! {
            ipv4: ipv4,
            ipv6: ipv6,
            floating_ips: floating_ips,
            firewalls: Vec::from_iter(firewalls),
        },
        private_net: Vec::from_iter(private),
        server_type: older.as_ref().or_else(|| sold.map(|(_, json)| json)).or(custom.as_ref()),
        location: place[0],
        datacenter: place[1],
        image: renamed.as_ref().or_else(|| system.map(|(_, json)| json)),
        iso: domain.media.first().and_then(|medium| image(&medium.image)).map(|(_, json)| json),
        placement_group: part("placementGroups/").map(|(_, json)| json),
        rescue_enabled: !domain.rescue_image.is_empty(),
        locked: is_locked,
        backup_window: backup_window(server),
        included_traffic: sold.map(|(sold, _)| server.contract_plan.as_ref().unwrap_or_else(|| plan(sold)).traffic_bytes),
        outgoing_traffic: NULL,
        ingoing_traffic: NULL,
        primary_disk_size: disk_bytes.div_ceil(GIB),
        volumes: ids(server, "volumes/"),
        load_balancers: EMPTY,
    }
}
