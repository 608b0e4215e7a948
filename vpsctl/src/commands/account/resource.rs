//! `vpsctl resource`.

use drover_proto::v1::{
    ResourceMetadata, SetMetadataRequest, account_service_client::AccountServiceClient,
};

use super::Account;
use crate::{
    args::{ForTenant, ResourceCommand, SetResourceArgs},
    commands::{Context, call, firewall::retried, request_id},
    error::Error,
};

pub(in crate::commands) async fn run(
    context: &Context,
    args: ForTenant<ResourceCommand>,
) -> Result<(), Error> {
    let account = Account::new(context, args.tenant.as_deref());
    match args.command {
        ResourceCommand::List { kind, selector } => {
            account.print_list(kind, selector.unwrap_or_default()).await
        }
        ResourceCommand::Set(args) => {
            let name = retried(async || set(account, &args).await).await?;
            account.print(args.kind, &name).await
        }
    }
}

/// Returns the resource's name.
async fn set(account: Account<'_>, args: &SetResourceArgs) -> Result<String, Error> {
    let stored = account.find(args.kind, &args.name.text).await?;
    let given = [
        args.display_name.as_ref().map(|_| "display_name"),
        args.description.as_ref().map(|_| "description"),
        (!args.label.is_empty() || !args.unset_label.is_empty()).then_some("labels"),
        args.delete_protection.map(|_| "delete_protection"),
        args.reinstall_protection.map(|_| "reinstall_protection"),
    ];
    let paths = given.into_iter().flatten().map(str::to_owned).collect();
    let mut labels = stored.metadata.unwrap_or_default().labels;
    labels.retain(|key, _| !args.unset_label.contains(key));
    labels.extend(args.label.iter().cloned());
    let request = SetMetadataRequest {
        name: stored.name.clone(),
        request_id: request_id(),
        tenant: account.tenant.to_owned(),
        metadata: Some(ResourceMetadata {
            display_name: args.display_name.clone().unwrap_or_default(),
            labels,
            description: args.description.clone().unwrap_or_default(),
            delete_protection: args.delete_protection.unwrap_or_default(),
            reinstall_protection: args.reinstall_protection.unwrap_or_default(),
        }),
        update_mask: Some(prost_types::FieldMask { paths }),
        etag: stored.etag,
    };
    call!(account.context, AccountServiceClient::set_metadata, request)?;
    Ok(stored.name)
}
