//! The resources of a tenant that orders for itself, which `AccountService` lists.

pub(super) mod display_names;
pub(super) mod firewall;
pub(super) mod order;
pub(super) mod placement_group;
pub(super) mod resource;

use clap::ValueEnum;
use drover_proto::v1::{
    ListResourcesRequest, Plan, Resource, ResourceMetadata, Volume,
    account_service_client::AccountServiceClient, resource::Detail,
};
use drover_types::TenantId;

use super::{Context, PAGE_SIZE, call, network::is_implemented, self_service, statement};
use crate::{
    args::ResourceKind,
    error::Error,
    out::{json, pages},
};

/// One tenant's resources.
#[derive(Clone, Copy)]
pub(super) struct Account<'a> {
    context: &'a Context,
    /// `tenants/{id}`, or empty for the caller's tenant.
    tenant: &'a str,
}

impl<'a> Account<'a> {
    pub(super) fn new(context: &'a Context, tenant: Option<&'a str>) -> Self {
        Self { context, tenant: tenant.unwrap_or_default() }
    }

    /// The caller's account, if it is a tenant that can order.
    pub(super) async fn of_caller(context: &'a Context) -> Result<Option<Self>, Error> {
        let can_order = context.cluster.credentials().has_token()
            && self_service::is_limited_to(context, "ListResources", "ListVolumes").await?;
        Ok(can_order.then(|| Self::new(context, None)))
    }

    pub(super) async fn list(self, kind: ResourceKind) -> Result<Vec<Resource>, Error> {
        self.select(kind, ListResourcesRequest::default()).await
    }

    async fn select(
        self,
        kind: ResourceKind,
        filter: ListResourcesRequest,
    ) -> Result<Vec<Resource>, Error> {
        let (tenant, collection) = (self.tenant.to_owned(), kind.collection().to_owned());
        let mut request = ListResourcesRequest {
            tenant,
            collection,
            page_size: PAGE_SIZE,
            allow_short_page: true,
            ..filter
        };
        let mut all = Vec::new();
        loop {
            let page = call!(self.context, AccountServiceClient::list_resources, request.clone())
                .map_err(explain_tenant)?;
            let count = page.resources.len() as u32;
            all.extend(page.resources);
            request.skip += count;
            if count == 0 || request.skip >= page.total_size {
                return Ok(all);
            }
        }
    }

    /// The resource with this name or id, or else with this display name, which must not be empty.
    pub(super) async fn find(self, kind: ResourceKind, text: &str) -> Result<Resource, Error> {
        let prefix = format!("{}/", kind.collection());
        let name = format!("{prefix}{}", text.strip_prefix(&prefix).unwrap_or(text));
        let mut found =
            self.select(kind, ListResourcesRequest { name, ..Default::default() }).await?;
        if found.is_empty() {
            let filter =
                ListResourcesRequest { display_name: text.to_owned(), ..Default::default() };
            found = self.select(kind, filter).await?;
        }
        let value = kind.to_possible_value().unwrap_or_default();
        let noun = value.get_name();
        let list = format!("vpsctl resource list {noun}");
        match found.pop() {
            Some(only) if found.is_empty() => Ok(only),
            Some(_) => Err(Error::Usage(format!("{text:?} is ambiguous: give the ID from {list}"))),
            None => Err(Error::Missing(format!("no {noun} is named {text:?}: see {list}"))),
        }
    }

    /// The resource names for several ids or display names.
    async fn names(self, kind: ResourceKind, texts: &[String]) -> Result<Vec<String>, Error> {
        let mut names = Vec::new();
        for text in texts {
            names.push(self.find(kind, text).await?.name);
        }
        Ok(names)
    }

    async fn print_list(self, kind: ResourceKind, label_selector: String) -> Result<(), Error> {
        let all = self
            .select(kind, ListResourcesRequest { label_selector, ..Default::default() })
            .await?;
        let domains = self.domains_of(&all).await?;
        self.context.answer(|| json::array(&all), || pages::resources(&all, &domains))
    }

    async fn print(self, kind: ResourceKind, text: &str) -> Result<(), Error> {
        let one = self.find(kind, text).await?;
        let domains = self.domains_of(std::slice::from_ref(&one)).await?;
        self.context.answer(|| json::object(&one), || pages::resource(&one, &domains))
    }

    /// The tenant's domains, if text about these resources needs their display names.
    pub(super) async fn domains_of(self, resources: &[Resource]) -> Result<Vec<Resource>, Error> {
        let mut references = resources.iter().flat_map(|resource| &resource.references);
        match !self.context.json && references.any(|it| it.name.starts_with("domains/")) {
            true => self.list(ResourceKind::Domain).await,
            false => Ok(Vec::new()),
        }
    }
}

/// `tenants/{id}` of a domain, unless its labels are hidden because the caller is that tenant.
pub(super) fn owner_of(domain: &drover_proto::v1::Domain) -> Option<String> {
    domain.spec.as_ref()?.labels.get("tenant").map(|id| TenantId::name_of(id))
}

pub(super) fn plan_in(resource: &Resource) -> Plan {
    if let Some(Detail::Plan(plan)) = &resource.detail { plan.clone() } else { Plan::default() }
}

pub(super) fn volume_in(resource: &Resource) -> Volume {
    if let Some(Detail::Volume(volume)) = &resource.detail {
        volume.clone()
    } else {
        Volume::default()
    }
}

fn named(display_name: String) -> ResourceMetadata {
    ResourceMetadata { display_name, ..ResourceMetadata::default() }
}

/// Replaces the rejection of an empty tenant, which only a tenant's token may omit.
pub(super) fn explain_tenant(error: Error) -> Error {
    if error.rejects_field("tenant") { missing_tenant() } else { error }
}

pub(super) fn missing_tenant() -> Error {
    Error::Usage("--tenant is required unless the token is a tenant's".into())
}

/// Fails if the controllers would ignore a field of cluster version 17.
pub(super) async fn require_support(context: &Context, is_used: bool) -> Result<(), Error> {
    if is_used { is_implemented(statement::price_list(context).await) } else { Ok(()) }
}
