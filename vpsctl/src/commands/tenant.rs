//! `vpsctl tenant`.

use drover_proto::v1::{
    CreateTenantRequest, DeleteTenantRequest, GetTenantRequest, ListTenantsRequest, Quota, Tenant,
    UpdateTenantRequest, tenant_service_client::TenantServiceClient,
};
use drover_types::TenantId;

use super::{
    Context, account, all_pages, backup::identity::found, call, catalog::require_catalog,
    firewall::retried, network::require_modes, prompt::confirm_or_warn, request_id,
};
use crate::{
    args::{TenantArgs, TenantCommand, Yes},
    error::Error,
    out::{human::short, json, pages},
};

pub(super) async fn run(context: &Context, command: TenantCommand) -> Result<(), Error> {
    if let TenantCommand::Create(args) | TenantCommand::Set(args) = &command
        && let Some(change) = &args.quota
    {
        let quota = change.applied_to(None).map_err(Error::Usage)?;
        if quota.images.or(quota.image_bytes).is_some() {
            require_catalog(context).await?;
        } else if quota.private_networks.is_some() {
            require_modes(context).await?;
        }
    }
    let tenant = match command {
        TenantCommand::Create(args) => {
            let tenant = Some(from_flags(context, &args, None).await?);
            let request = CreateTenantRequest { tenant, request_id: request_id() };
            call!(context, TenantServiceClient::create_tenant, request)?
        }
        TenantCommand::Set(args) => {
            let given = [
                args.display_name.as_ref().map(|_| "display_name"),
                args.quota.as_ref().map(|_| "quota"),
                args.ordering.map(|_| "ordering"),
                args.spending_limit.as_ref().map(|_| "spending_limit"),
            ];
            let paths: Vec<_> = given.into_iter().flatten().map(str::to_owned).collect();
            if paths.is_empty() {
                return Err(Error::Usage(
                    "nothing to change: specify --display-name, --quota, --ordering or \
                     --spending-limit"
                        .into(),
                ));
            }
            retried(async || update(context, &args, &paths).await).await?
        }
        TenantCommand::Show(name) => {
            call!(context, TenantServiceClient::get_tenant, GetTenantRequest { name: name.tenant })?
        }
        TenantCommand::List { search } => {
            let all = all_pages!(
                context,
                TenantServiceClient::list_tenants,
                ListTenantsRequest {
                    search: search.clone().unwrap_or_default(),
                    ..Default::default()
                },
                tenants
            );
            return context.answer(|| json::array(&all), || pages::tenants(&all));
        }
        TenantCommand::Link(name) => return super::sign_in::link(context, name.tenant).await,
        TenantCommand::Delete(name) => {
            let request = DeleteTenantRequest {
                name: name.tenant.clone(),
                etag: String::new(),
                request_id: request_id(),
            };
            call!(context, TenantServiceClient::delete_tenant, request)?;
            return context.gone(&name.tenant, &format!("{} is deleted", short(&name.tenant)));
        }
    };
    context.answer(|| json::object(&tenant), || pages::tenants(std::slice::from_ref(&tenant)))
}

async fn update(context: &Context, args: &TenantArgs, paths: &[String]) -> Result<Tenant, Error> {
    let request = GetTenantRequest { name: args.name.tenant.clone() };
    let stored = call!(context, TenantServiceClient::get_tenant, request)?;
    let request = UpdateTenantRequest {
        tenant: Some(from_flags(context, args, stored.quota).await?),
        update_mask: Some(prost_types::FieldMask { paths: paths.to_vec() }),
        etag: stored.etag,
        request_id: request_id(),
    };
    call!(context, TenantServiceClient::update_tenant, request)
}

async fn from_flags(
    context: &Context,
    args: &TenantArgs,
    stored_quota: Option<Quota>,
) -> Result<Tenant, Error> {
    let is_newer = args.ordering.is_some() || args.spending_limit.is_some();
    account::require_support(context, is_newer).await?;
    let quota = args.quota.as_ref().map(|change| change.applied_to(stored_quota));
    Ok(Tenant {
        name: args.name.tenant.clone(),
        display_name: args.display_name.clone().unwrap_or_default(),
        quota: quota.transpose().map_err(Error::Usage)?,
        ordering: args.ordering.unwrap_or_default(),
        spending_limit: args.spending_limit.clone().unwrap_or_default(),
        ..Tenant::default()
    })
}

/// Says what a domain loses if its label `tenant` changes from `seller` to `buyer`. A mistyped name
/// would transfer it too, so a buyer that is not a tenant like the seller must be confirmed.
pub(super) async fn announce_transfer(
    context: &Context,
    domain: &str,
    (seller, buyer): (&str, &str),
    yes: Yes,
) -> Result<(), Error> {
    if ["", buyer].contains(&seller) {
        return Ok(());
    }
    let id = short(domain);
    eprintln!(
        "note: a transfer removes the SSH keys, user data, media and exceptions of {seller} from {id}; \
         its disks go with it"
    );
    let exists = async |id: &str| {
        let request = GetTenantRequest { name: TenantId::name_of(id) };
        found(call!(context, TenantServiceClient::get_tenant, request)).map(|it| it.is_some())
    };
    if buyer.is_empty() || !exists(seller).await? || exists(buyer).await? {
        return Ok(());
    }
    let what = format!("there is no tenant {buyer}");
    if yes.yes {
        eprintln!("warning: {what}");
    }
    confirm_or_warn(yes, &what)
}
