//! `vpsctl placement-group`.

use drover_proto::v1::{
    CreatePlacementGroupRequest, DeletePlacementGroupRequest, SetPlacementGroupRequest,
    account_service_client::AccountServiceClient,
};

use super::{Account, explain_tenant, named};
use crate::{
    args::{ForTenant, PlacementGroupCommand, ResourceKind},
    commands::{Context, call, request_id},
    error::Error,
};

const KIND: ResourceKind = ResourceKind::PlacementGroup;

pub(in crate::commands) async fn run(
    context: &Context,
    args: ForTenant<PlacementGroupCommand>,
) -> Result<(), Error> {
    let account = Account::new(context, args.tenant.as_deref());
    let set = async |member: &str, placement_group: String| {
        let name = account.find(ResourceKind::Domain, member).await?.name;
        let request = SetPlacementGroupRequest { name, request_id: request_id(), placement_group };
        call!(context, AccountServiceClient::set_placement_group, request)
    };
    match args.command {
        PlacementGroupCommand::Create(new) => {
            let request = CreatePlacementGroupRequest {
                tenant: account.tenant.to_owned(),
                request_id: request_id(),
                metadata: Some(named(new.display_name)),
            };
            let created = call!(context, AccountServiceClient::create_placement_group, request);
            account.print(KIND, &created.map_err(explain_tenant)?.name).await
        }
        PlacementGroupCommand::List => account.print_list(KIND, String::new()).await,
        PlacementGroupCommand::Add { name, member } => {
            let group = account.find(KIND, &name.text).await?.name;
            set(&member, group.clone()).await?;
            account.print(KIND, &group).await
        }
        PlacementGroupCommand::Remove { member } => {
            let domain = set(&member, String::new()).await?;
            context.gone(&domain.name, &format!("{member} is in no placement group"))
        }
        PlacementGroupCommand::Delete(given) => {
            let name = account.find(KIND, &given.text).await?.name;
            let request = DeletePlacementGroupRequest { name, request_id: request_id() };
            let deleted = call!(context, AccountServiceClient::delete_placement_group, request)?;
            context.gone(&deleted.name, &format!("{} is deleted", given.text))
        }
    }
}
