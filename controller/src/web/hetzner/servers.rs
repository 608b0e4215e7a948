//! Presents domains as servers.

use std::collections::BTreeMap;

use drover_proto::v1::{DomainState, Plan, Resource};

use super::json::{EMPTY, Json, NULL};
use super::resource::{GIB, Page, domain, ids, metadata, non_empty, plan, spec};
use super::{addresses, catalog, images, placement_groups};

pub(super) fn render(page: &Page) -> Vec<Json> {
    let embedded = page.related.iter().filter_map(|it| {
        let json = match it.name.split('/').next()? {
            "plans" => {
                catalog::server_type(page, (it.number, &metadata(it).display_name), plan(it))
            }
            "images" => images::one(it),
            "placementGroups" => placement_groups::one(it),
            _ => return None,
        };
        Some((it.name.as_str(), (it, json)))
    });
    let (embedded, mut places) = (embedded.collect(), BTreeMap::new());
    let servers = page.resources.iter().map(|it| {
        let place = places.entry(&it.location).or_insert_with(|| {
            let location = catalog::location_of(page, it);
            [catalog::location(location), catalog::datacenter(location, &page.related)]
        });
        one(page, it, &embedded, place)
    });
    servers.collect()
}

/// A migration is the provider's business, and clients would try to start a server that is not
/// `running`.
pub(super) fn status(it: &Resource) -> &'static str {
    use DomainState as S;
    match (domain(it).state(), domain(it).desired_power()) {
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
pub(super) fn backup_window(it: &Resource) -> Option<String> {
    let policy = spec(it).backup.as_ref().filter(|policy| policy.interval.is_some())?;
    let times = non_empty(&policy.window).unwrap_or("00-24").split('-');
    Some(times.filter_map(|time| time.split(':').next()).collect::<Vec<_>>().join("-"))
}

fn one(
    page: &Page,
    it: &Resource,
    embedded: &BTreeMap<&str, (&Resource, Json)>,
    place: &[Json; 2],
) -> Json {
    let (domain, spec, metadata) = (domain(it), spec(it), metadata(it));
    let part = |start: &str| {
        embedded.get(it.references.iter().find(|one| one.name.starts_with(start))?.name.as_str())
    };
    let image =
        |name: &str| embedded.get(it.references.iter().find(|one| one.name == name)?.name.as_str());
    let disk_bytes = spec.disks.first().map_or(0, |disk| disk.size_bytes);
    let sold = part("plans/");
    let custom = sold.is_none().then(|| {
        let plan = Plan {
            vcpus: spec.vcpus,
            memory_bytes: spec.memory_bytes,
            disk_bytes,
            ..Plan::default()
        };
        catalog::server_type(page, (1, "custom"), &plan)
    });
    let private = spec.interfaces.iter().filter_map(|nic| {
        let network = it.references.iter().find(|other| other.name == nic.network)?;
        let (ip, aliases) = nic.addresses.split_first()?;
        Some(object! {"network": network.number, "ip": ip, "alias_ips": Vec::from_iter(aliases), "mac_address": nic.mac})
    });
    let firewalls =
        ids(it, "sharedFirewalls/").into_iter().map(|id| object! {"id": id, "status": "applied"});
    let [ipv4, ipv6] = addresses::primary(it).map(|address| address?.in_server());
    let system = spec
        .disks
        .first()
        .and_then(|disk| image(&disk.image))
        .filter(|(it, _)| !images::is_iso(it));
    let is_locked =
        domain.contract.iter().any(|own| own.suspension.is_some() || own.terminate_time.is_some());
    object! {
        "id": it.number,
        "name": metadata.display_name,
        "status": status(it),
        "created": it.create_time,
        "labels": metadata.labels,
        "protection": object! {"delete": metadata.delete_protection, "rebuild": metadata.reinstall_protection},
        "public_net": object! {
            "ipv4": ipv4,
            "ipv6": ipv6,
            "floating_ips": ids(it, "floatingAddresses/"),
            "firewalls": Vec::from_iter(firewalls),
        },
        "private_net": Vec::from_iter(private),
        "server_type": sold.map(|(_, json)| json).or(custom.as_ref()),
        "location": place[0],
        "datacenter": place[1],
        "image": system.map(|(_, json)| json),
        "iso": domain.media.first().and_then(|medium| image(&medium.image)).map(|(_, json)| json),
        "placement_group": part("placementGroups/").map(|(_, json)| json),
        "rescue_enabled": !domain.rescue_image.is_empty(),
        "locked": is_locked,
        "backup_window": backup_window(it),
        "included_traffic": sold.map(|(it, _)| plan(it).traffic_bytes),
        "outgoing_traffic": NULL,
        "ingoing_traffic": NULL,
        "primary_disk_size": disk_bytes.div_ceil(GIB),
        "volumes": ids(it, "volumes/"),
        "load_balancers": EMPTY,
    }
}
