//! Primary IPs: a server's first public address of each IP version, and those that await a server.
//!
//! An address that came with its server is *automatic*: it has no row, and its id is derived from
//! the server's. It gets a row with the same id when a client first changes more than its reverse
//! DNS name.

use std::net::IpAddr;

use drover_proto::v1::{
    CreateFloatingAddressRequest, FloatingAddress, ListResourcesRequest, Resource,
    ResourceMetadata, ResourceReference,
};
use drover_types::is_ipv6_text;

use super::addresses::{self, ReverseName, as_ip, reverse_names, version};
use super::api::{Api, Command};
use super::collections::{Collection, Protection, Update, protection};
use super::error::{Error, Result};
use super::input::{Body, Key, Labels, check};
use super::json::{Json, time};
use super::resource::{Page, domain, floating, ids, metadata, named, new_name, non_empty, spec};
use super::{actions, catalog, servers};

input! {
    Create {
        r#type: String,
        name: String,
        labels: Labels,
        assignee_type: Option<String>,
        assignee_id: Option<Key>,
        auto_delete: bool,
        location: Option<Key>,
        datacenter: Option<Key>,
    }
    Change { name: Option<String>, labels: Option<Labels>, auto_delete: Option<bool> }
    Assign { assignee_type: Option<String>, assignee_id: Key }
}

/// A primary IP that a server has.
pub(super) struct Held<'a> {
    id: u64,
    is_automatic: bool,
    address: &'a str,
    /// An IPv4 address, or an IPv6 prefix.
    ip: String,
    is_ipv6: bool,
    is_blocked: bool,
    /// Addresses with their reverse DNS names.
    names: Vec<(&'a str, &'a str)>,
}

pub(super) fn is_primary(resource: &Resource) -> bool {
    floating(resource).primary
}

/// The rows of a server's primary IPs.
pub(super) fn rows_of<'a>(
    page: &'a Page,
    server: &'a Resource,
) -> impl Iterator<Item = &'a Resource> {
    let all = server.references.iter().filter(|own| own.name.starts_with("floatingAddresses/"));
    all.filter_map(|own| related(page, own)).filter(|row| is_primary(row))
}

fn related<'a>(page: &'a Page, to: &ResourceReference) -> Option<&'a Resource> {
    page.related.iter().find(|other| other.number == to.number && other.name == to.name)
}

/// A server's IPv4 and IPv6 address. A shared address is omitted, because clients would connect to
/// its port 22.
pub(super) fn held<'a>(page: &'a Page, server: &'a Resource) -> [Option<Held<'a>>; 2] {
    let contract = domain(server).contract.as_ref();
    [false, true].map(|is_ipv6| {
        let all = spec(server).interfaces.iter();
        let mut public =
            all.filter(|nic| server.references.iter().all(|own| own.name != nic.network));
        let (nic, address) = public.find_map(|nic| {
            let private = nic.nat.as_ref().map(|range| &range.private_address);
            let mut dedicated = nic.addresses.iter().filter(|own| Some(*own) != private);
            Some((nic, dedicated.find(|own| is_ipv6_text(own) == is_ipv6)?))
        })?;
        let row = rows_of(page, server).find(|row| floating(row).ipv6 == is_ipv6);
        let all = contract.iter().flat_map(|own| &own.reverse_dns);
        let mut names: Vec<_> = all
            .map(|(ip, name)| (ip.as_str(), name.as_str()))
            .filter(|(ip, _)| if is_ipv6 { is_ipv6_text(ip) } else { ip == address })
            .collect();
        if names.is_empty() && !is_ipv6 {
            names.push((address, ""));
        }
        let prefix = nic.ipv6_prefixes.first().filter(|_| is_ipv6);
        Some(Held {
            id: row.map_or_else(|| server.number ^ u64::from(is_ipv6), |row| row.number),
            is_automatic: row.is_none(),
            address,
            ip: prefix.cloned().unwrap_or_else(|| as_ip(address)),
            is_ipv6,
            is_blocked: contract.is_some_and(|own| own.isolation.is_some()),
            names,
        })
    })
}

impl Held<'_> {
    /// Clients append `1` to a server's IPv6 prefix, which would turn a single address into another
    /// server's. Such an address is therefore omitted.
    pub(super) fn in_server(&self) -> Option<Json> {
        let json = object! {id: self.id, ip: self.ip, blocked: self.is_blocked};
        match self.is_ipv6 {
            true if self.ip.ends_with("/128") => None,
            true => Some(json.and("dns_ptr", &reverse_names(&self.names))),
            false => Some(json.and("dns_ptr", &self.names.first().map(|(_, name)| name))),
        }
    }

    fn automatic_name(&self, server: &Resource) -> String {
        format!("{}-{}", metadata(server).display_name, version(self.is_ipv6))
    }
}

/// Renders the rows among floating addresses, or the automatic addresses of servers.
pub(super) fn render(page: &Page) -> Vec<Json> {
    let render_one = |resource: &Resource, own: &ResourceMetadata, address: &Held<'_>| {
        let location = catalog::location_of(page, resource);
        let server = address.is_automatic.then_some(resource.number);
        object! {
            id: address.id,
            name: own.display_name,
            created: time(resource.create_time),
            labels: own.labels,
            protection: object! {delete: own.delete_protection},
            r#type: version(address.is_ipv6),
            ip: address.ip,
            dns_ptr: reverse_names(&address.names),
            blocked: address.is_blocked,
            assignee_id: server.or_else(|| ids(resource, "domains/").pop()),
            assignee_type: "server",
            auto_delete: address.is_automatic || floating(resource).delete_with_domain,
            location: catalog::location(location),
            datacenter: catalog::datacenter(location, &page.related),
        }
    };
    let mut all = Vec::new();
    for resource in &page.resources {
        if is_primary(resource) {
            all.push(render_one(resource, metadata(resource), &of_row(page, resource)));
        }
        for address in held(page, resource).iter().flatten().filter(|own| own.is_automatic) {
            let display_name = address.automatic_name(resource);
            let own = ResourceMetadata { display_name, ..Default::default() };
            all.push(render_one(resource, &own, address));
        }
    }
    all
}

fn of_row<'a>(page: &'a Page, row: &'a Resource) -> Held<'a> {
    let FloatingAddress { address, ipv6, reverse_dns, .. } = floating(row);
    // The server has the names of the prefix's other addresses too.
    let servers = row.references.iter().filter_map(|server| related(page, server));
    if let Some(own) =
        servers.flat_map(|server| held(page, server)).flatten().find(|own| own.address == address)
    {
        return Held { id: row.number, is_automatic: false, ..own };
    }
    let named =
        (!ipv6 || !reverse_dns.is_empty()).then_some((address.as_str(), reverse_dns.as_str()));
    Held {
        id: row.number,
        is_automatic: false,
        address,
        ip: non_empty(&row.ipv6_prefix).map_or_else(|| as_ip(address), str::to_owned),
        is_ipv6: *ipv6,
        is_blocked: false,
        names: Vec::from_iter(named),
    }
}

/// A primary IP, with the page whose only resource is its row or, if it is automatic, its server.
pub(super) struct Found {
    id: u64,
    page: Page,
}

impl Found {
    pub(super) async fn by_id(api: &Api, text: &str) -> Result<Self> {
        let id = text.parse::<u64>().unwrap_or_default();
        // A parallel request may create the row between two lookups.
        let row = ("floatingAddresses", id);
        let sources = [row, ("domains", id), ("domains", id ^ 1), row];
        // The number 0 would select all resources.
        for (collection, number) in sources.into_iter().filter(|_| id > 1) {
            let filter = ListResourcesRequest { number, ..Default::default() };
            let found = Self { id, page: api.page(collection, filter).await? };
            if found.row().is_some() || found.automatic().is_some() {
                return Ok(found);
            }
        }
        Err(Error::missing("primary_ip", &text))
    }

    /// The row, or else the server.
    pub(super) fn subject(&self) -> &Resource {
        &self.page.resources[0]
    }

    fn row(&self) -> Option<&Resource> {
        self.page.resources.first().filter(|row| is_primary(row))
    }

    fn automatic(&self) -> Option<Held<'_>> {
        let all = held(&self.page, self.page.resources.first()?);
        all.into_iter().flatten().find(|own| own.is_automatic && own.id == self.id)
    }

    pub(super) fn response(&self) -> Json {
        let is_own = |item: &Json| item.value()["id"] == self.id;
        object! {primary_ip: render(&self.page).into_iter().find(is_own)}
    }

    async fn server(&self, api: &Api) -> Result<Option<Resource>> {
        let Some(row) = self.row() else { return Ok(Some(self.subject().clone())) };
        let keys = Vec::from_iter(ids(row, "domains/").into_iter().map(Key::Id));
        Ok(api.find_all("servers", &keys).await?.pop())
    }

    /// Returns the row, which an automatic address gets now.
    async fn keep(&self, api: &Api, tenant: &str) -> Result<Resource> {
        let (Some(own), server) = (self.automatic(), self.subject()) else {
            return Ok(self.subject().clone());
        };
        let address = FloatingAddress {
            name: new_name("floatingAddresses", tenant),
            address: own.address.to_owned(),
            ipv6: own.is_ipv6,
            domain: server.name.clone(),
            primary: true,
            delete_with_domain: true,
            ..FloatingAddress::default()
        };
        let create = async |display_name| {
            let request = CreateFloatingAddressRequest {
                floating_address: Some(address.clone()),
                metadata: Some(ResourceMetadata { display_name, ..Default::default() }),
                ..Default::default()
            };
            api.change::<()>(request).await
        };
        let created = match create(own.automatic_name(server)).await {
            // The name is too long, or an earlier server's address has it.
            Err(error) if matches!(error.code, "uniqueness_error" | "invalid_input") => {
                create(format!("primary_ip-{}", self.id)).await
            }
            created => created,
        };
        // A parallel request may have created the row.
        let row = api.find("primary_ips", &Key::Id(self.id)).await;
        row.map_err(|missing| created.err().unwrap_or(missing))
    }
}

/// The row of a primary IP that an order names.
pub(super) async fn for_order(api: &Api, key: &Key, is_ipv6: bool) -> Result<Resource> {
    let found = Found::by_id(api, &key.to_string()).await?;
    let row = unassigned(&found)?;
    if floating(row).ipv6 != is_ipv6 {
        let message = format!("primary IP {key} is not of the type {}", version(is_ipv6));
        return Err(Error::new("primary_ip_version_mismatch", &message));
    }
    Ok(row.clone())
}

fn unassigned(found: &Found) -> Result<&Resource> {
    found.row().filter(|row| floating(row).domain.is_empty()).ok_or_else(|| {
        let message = format!("primary IP {} belongs to a server: unassign it first", found.id);
        Error::new("primary_ip_assigned", &message)
    })
}

fn check_stopped(server: &Resource) -> Result<()> {
    let message = "a server's primary IPs change only while it is off: stop the server first";
    match servers::status(server) {
        "off" => Ok(()),
        _ => Err(Error::new("server_not_stopped", message)),
    }
}

async fn assignee(api: &Api, kind: Option<&str>, key: Option<&Key>) -> Result<Resource> {
    check(kind.is_none_or(|kind| kind == "server"), "assignee_type", "expected server")?;
    let Some(key) = key else { return Ok(Resource::default()) };
    check(*key != Key::default(), "assignee_id", "this field is required")?;
    let server = api.find("servers", key).await?;
    check_stopped(&server).map(|()| server)
}

pub(super) async fn create(api: &Api, tenant: &str, given: Create) -> Result<Json> {
    check(matches!(given.r#type.as_str(), "ipv4" | "ipv6"), "type", "expected ipv4 or ipv6")?;
    // Older versions of the Go library send 0 for no server.
    let key = given.assignee_id.filter(|key| *key != Key::Id(0));
    let server =
        assignee(api, given.assignee_type.as_deref().and_then(non_empty), key.as_ref()).await?;
    let location =
        catalog::find_place(api, given.location.as_ref(), given.datacenter.as_ref()).await?;
    let name = new_name("floatingAddresses", tenant);
    let request = CreateFloatingAddressRequest {
        floating_address: Some(FloatingAddress {
            name: name.clone(),
            primary: true,
            delete_with_domain: given.auto_delete,
            ipv6: given.r#type == "ipv6",
            domain: server.name.clone(),
            ..FloatingAddress::default()
        }),
        location,
        metadata: named(given.name, given.labels)?,
        ..Default::default()
    };
    let action = match server.name.is_empty() {
        true => api.change::<()>(request).await.map(|()| None)?,
        false => Some(api.act(Command::on(&server, "assign_primary_ip"), request).await?),
    };
    let response = Collection::at("primary_ips")?.show(api, &name).await?;
    Ok(response.and("action", &action.as_ref().map(actions::render_action)))
}

pub(super) async fn update(api: &Api, tenant: &str, found: &Found, given: Change) -> Result<Json> {
    let Change { name, labels, auto_delete } = given;
    let described = Update { name, labels, ..Update::default() };
    let collection = Collection::at("primary_ips")?;
    let mut request = collection.metadata_change(described)?;
    let row = found.keep(api, tenant).await?;
    request.name.clone_from(&row.name);
    api.change::<()>(request).await?;
    if let Some(delete_with_domain) = auto_delete {
        let given = FloatingAddress { delete_with_domain, ..Default::default() };
        api.change::<()>(addresses::update(&row, "delete_with_domain", given)).await?;
    }
    collection.show(api, &row.name).await
}

pub(super) async fn delete(api: &Api, tenant: &str, found: &Found) -> Result<()> {
    if found.row().is_none_or(|row| !metadata(row).delete_protection) {
        found.server(api).await?.iter().try_for_each(check_stopped)?;
    }
    Collection::at("primary_ips")?.delete(api, &found.keep(api, tenant).await?).await
}

pub(super) async fn run(
    api: &Api,
    tenant: &str,
    found: &Found,
    action: &str,
    body: Body,
) -> Result<Json> {
    let begun = match action {
        "assign" => {
            let Assign { assignee_type, assignee_id } = body.parse()?;
            let server = assignee(api, assignee_type.as_deref(), Some(&assignee_id)).await?;
            addresses::assign(api, unassigned(found)?, &server.name).await
        }
        "unassign" => {
            body.expect_empty()?;
            found.server(api).await?.iter().try_for_each(check_stopped)?;
            addresses::assign(api, &found.keep(api, tenant).await?, "").await
        }
        "change_protection" => {
            let given: Protection = body.parse()?;
            check(given.rebuild != Some(true), "rebuild", "only a server can be rebuilt")?;
            let row = found.keep(api, tenant).await?;
            api.act(Command::on(&row, "change_primary_ip_protection"), protection(&row, given))
                .await
        }
        "change_dns_ptr" => {
            let given: ReverseName = body.parse()?;
            let is_other = |row| given.ip.parse::<IpAddr>() != floating(row).address.parse();
            match found.server(api).await?.filter(|_| found.row().is_none_or(is_other)) {
                Some(server) => return addresses::set_name(api, &server, given).await,
                None => addresses::set_own_name(api, found.subject(), given).await,
            }
        }
        _ => Err(Error::unknown_path()),
    };
    Ok(actions::response(&begun?))
}
