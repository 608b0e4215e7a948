//! `vpsctl backup target`.

use std::time::SystemTime;

use drover_proto::v1::{
    BackupTarget, CreateBackupTargetRequest, DeleteBackupTargetRequest, ListBackupTargetsRequest,
    S3Location, UpdateBackupTargetRequest, backup_service_client::BackupServiceClient,
};

use super::{key, location};
use crate::{
    args::{Switch, TargetCommand, TargetSettings, UpdateTargetArgs, proto_duration},
    commands::{Context, call, prompt::confirm, request_id},
    error::Error,
    out::{human::short, json, pages},
};

pub(in crate::commands) async fn run(
    context: &Context,
    command: TargetCommand,
) -> Result<(), Error> {
    let target = match command {
        TargetCommand::Create(args) => {
            let directory = args.location.directory.as_deref();
            let target = BackupTarget {
                // Deriving it from the secret half proves that the operator has a copy.
                master_public_key: key::read(&args.key.key_file)?.public().to_string(),
                s3: location::bucket(&args.location)?,
                directory: directory.map(|path| path.display().to_string()).unwrap_or_default(),
                ..with_settings(args.name.backup_target, &args.settings)
            };
            let request =
                CreateBackupTargetRequest { target: Some(target), request_id: request_id() };
            call!(context, call_slow, BackupServiceClient::create_backup_target, request)?
        }
        TargetCommand::Update(args) => {
            let request = update_request(*args)?;
            if let Some(given) = request.target.as_ref().filter(|given| given.s3.is_some())
                && list(context).await?.iter().any(|it| it.name == given.name && it.s3.is_none())
            {
                return Err(Error::Usage(format!(
                    "{} is a directory target: it has no endpoint, credentials or CA to change",
                    short(&given.name)
                )));
            }
            call!(context, call_slow, BackupServiceClient::update_backup_target, request)?
        }
        TargetCommand::List => {
            let all = list(context).await?;
            let page = || pages::backup_targets(&all, SystemTime::now());
            return context.answer(|| json::array(&all), page);
        }
        TargetCommand::Delete { name, forget_backups, yes } => {
            let (name, id) = (name.backup_target.clone(), short(&name.backup_target));
            if forget_backups {
                confirm(yes, &format!("the cluster will forget all backups in {id}"))?;
            }
            let request = DeleteBackupTargetRequest { name: name.clone(), forget_backups };
            call!(context, BackupServiceClient::delete_backup_target, request)?;
            return context.gone(&name, &format!("{id} is deleted; its content is kept"));
        }
    };
    context.answer(|| json::object(&target), || pages::backup_target(&target))
}

pub(super) async fn list(context: &Context) -> Result<Vec<BackupTarget>, Error> {
    let request = ListBackupTargetsRequest {};
    Ok(call!(context, BackupServiceClient::list_backup_targets, request)?.targets)
}

fn with_settings(name: String, settings: &TargetSettings) -> BackupTarget {
    BackupTarget {
        name,
        verify_interval: settings.verify_interval.map(proto_duration),
        keep_deleted: settings.keep_deleted.map(proto_duration),
        skip_cluster_state: matches!(settings.cluster_state, Some(Switch::Off)),
        ..BackupTarget::default()
    }
}

fn update_request(args: UpdateTargetArgs) -> Result<UpdateBackupTargetRequest, Error> {
    let secret_file = args.secret.secret_key_file.as_deref();
    // A variable that happens to be set must not replace the secret when a setting changes.
    let has_secret = secret_file.is_some() || args.access_key.is_some();
    let given = [
        (args.endpoint.is_some(), "s3.endpoint"),
        (args.access_key.is_some(), "s3.access_key_id"),
        (has_secret, "s3.secret_access_key"),
        (args.ca_file.is_some(), "s3.ca_pem"),
        (args.settings.verify_interval.is_some(), "verify_interval"),
        (args.settings.keep_deleted.is_some(), "keep_deleted"),
        (args.settings.cluster_state.is_some(), "skip_cluster_state"),
    ];
    let paths: Vec<_> =
        given.iter().filter(|(given, _)| *given).map(|(_, path)| (*path).to_owned()).collect();
    if paths.is_empty() {
        return Err(Error::Usage(
            "nothing to change: specify an endpoint, credentials or a setting".to_owned(),
        ));
    }
    let s3 = S3Location {
        endpoint: args.endpoint.unwrap_or_default(),
        access_key_id: args.access_key.unwrap_or_default(),
        secret_access_key: if has_secret { location::secret(secret_file)? } else { String::new() },
        ca_pem: args.ca_file.as_deref().map(location::ca_pem).transpose()?.unwrap_or_default(),
        ..S3Location::default()
    };
    Ok(UpdateBackupTargetRequest {
        target: Some(BackupTarget {
            s3: paths.iter().any(|path| path.starts_with("s3.")).then_some(s3),
            ..with_settings(args.name.backup_target, &args.settings)
        }),
        update_mask: Some(prost_types::FieldMask { paths }),
        request_id: request_id(),
    })
}
