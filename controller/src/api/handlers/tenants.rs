//! Handlers of `drover.v1.TenantService`: customers and their quotas.

use std::ops::Bound;

use drover_proto::v1::tenant_service_server::TenantService;
use drover_proto::v1::{
    CreateTenantRequest, DeleteTenantRequest, DeleteTenantResponse, GetTenantRequest,
    ListTenantsRequest, ListTenantsResponse, Tenant, UpdateTenantRequest,
};
use tonic::{Request, Response, Status};

use crate::api::access::{redact, tenancy};
use crate::api::errors::invalid;
use crate::api::pipeline::requests::Call;
use crate::api::pipeline::service::Service;
use crate::api::{page, validate};
use crate::model::TenantRecord;
use crate::workflows::billing::tenant;
use crate::workflows::{Refusal, known_tenant};

const PATHS: [&str; 4] = ["display_name", "quota", "ordering", "spending_limit"];

#[tonic::async_trait]
impl TenantService for Service {
    async fn create_tenant(
        &self,
        request: Request<CreateTenantRequest>,
    ) -> Result<Response<Tenant>, Status> {
        let (call, request) = Call::split(request)?;
        let mut given = request.tenant.unwrap_or_default();
        let id = validate::tenant(&mut given)?;
        Ok(Response::new(self.answer_once(&call, |cx, _| tenant::create(cx, &id, &given)).await?))
    }

    async fn get_tenant(
        &self,
        request: Request<GetTenantRequest>,
    ) -> Result<Response<Tenant>, Status> {
        let request = request.into_inner();
        let id = validate::tenant_id("name", &request.name)?;
        if tenancy::tenant().is_some_and(|own| own != id.as_str()) {
            return Err(Refusal::NotFound { name: id.name() }.into());
        }
        let world = self.cluster_snapshot().await?.world;
        let tenant = tenant::present(&world, &known_tenant(&world, &id)?.value);
        Ok(Response::new(redact::tenant(tenant)))
    }

    async fn list_tenants(
        &self,
        request: Request<ListTenantsRequest>,
    ) -> Result<Response<ListTenantsResponse>, Status> {
        let request = request.into_inner();
        let (size, search) = (page::size(request.page_size), request.search.trim());
        drover_types::check_line(search).map_err(validate::at("search"))?;
        let list = match search {
            "" => "tenants".to_owned(),
            search => format!("tenants like {search}"),
        };
        let after = page::after(&request.page_token, &list)?;
        let world = self.cluster_snapshot().await?.world;
        let rows = world.sales.tenants.range((Bound::Excluded(after), Bound::Unbounded));
        let search = search.to_lowercase();
        let rows = rows.filter(|(_, row)| search.is_empty() || matches_search(&row.value, &search));
        let (tenants, next_page_token) = page::fill(
            rows,
            size,
            &list,
            |(id, _)| (*id).clone(),
            |(_, row)| tenant::present(&world, &row.value),
        );
        Ok(Response::new(ListTenantsResponse { tenants, next_page_token }))
    }

    async fn update_tenant(
        &self,
        request: Request<UpdateTenantRequest>,
    ) -> Result<Response<Tenant>, Status> {
        let (call, request) = Call::split(request)?;
        let mut given = request.tenant.unwrap_or_default();
        let id = validate::tenant(&mut given)?;
        let paths = request.update_mask.unwrap_or_default().paths;
        if paths.is_empty() || paths.iter().any(|path| !PATHS.contains(&path.as_str())) {
            return Err(invalid(
                "update_mask",
                &paths.join(","),
                &format!("one or more of {}", PATHS.join(", ")),
            )
            .into());
        }
        let change = |stored: &mut Tenant| {
            for path in &paths {
                match path.as_str() {
                    "quota" => stored.quota = given.quota,
                    "ordering" => stored.ordering = given.ordering,
                    "spending_limit" => stored.spending_limit.clone_from(&given.spending_limit),
                    _ => stored.display_name.clone_from(&given.display_name),
                }
            }
        };
        Ok(Response::new(
            self.answer_once(&call, |cx, _| tenant::update(cx, &id, &request.etag, change)).await?,
        ))
    }

    async fn delete_tenant(
        &self,
        request: Request<DeleteTenantRequest>,
    ) -> Result<Response<DeleteTenantResponse>, Status> {
        let (call, request) = Call::split(request)?;
        let id = validate::tenant_id("name", &request.name)?;
        self.answer_once(&call, |cx, view| Ok((tenant::delete(cx, view, &id, &request.etag)?, ())))
            .await?;
        Ok(Response::new(DeleteTenantResponse {}))
    }
}

/// `search` is in lower case. Display names are people's names, so their case is not only ASCII's.
fn matches_search(record: &TenantRecord, search: &str) -> bool {
    page::contains(&record.id, search)
        || record.tenant.as_ref().is_some_and(|tenant| {
            page::contains(&tenant.external_id, search)
                || tenant.display_name.to_lowercase().contains(search)
        })
}
