//! `vpsctl backup target`.

use std::time::SystemTime;

use drover_backup::MasterSecretKey;
use drover_proto::v1::{
    BackupTarget, CreateBackupTargetRequest, DeleteBackupTargetRequest, ListBackupTargetsRequest,
    S3Location, TakeOverClusterRequest, UpdateBackupTargetRequest,
    backup_service_client::BackupServiceClient,
};

use super::{key, location};
use crate::{
    args::{
        CreateTargetArgs, LocationArgs, NodeCredentials, Switch, TakeOverArgs, TargetCommand,
        TargetSettings, UpdateTargetArgs, proto_duration,
    },
    commands::{Context, backup::all_readable, call, prompt::confirm, request_id},
    error::Error,
    out::{human::short, json, pages},
};

pub(in crate::commands) async fn run(
    context: &Context,
    command: TargetCommand,
) -> Result<(), Error> {
    let target = match command {
        TargetCommand::Create(args) => create(context, *args).await?,
        TargetCommand::Update(args) => {
            let key = args.key_file.as_deref().map(key::read).transpose()?;
            let request = update_request(*args, key.as_ref())?;
            if let Some(given) = &request.target
                && (given.s3.is_some() || key.is_some())
                && let Some(stored) = list(context).await?.iter().find(|it| it.name == given.name)
            {
                if given.s3.is_some() && stored.s3.is_none() {
                    return Err(Error::Usage(format!(
                        "{} is a directory target: it has no endpoint, credentials or CA to change",
                        short(&given.name)
                    )));
                }
                key.iter().try_for_each(|key| require_master_key(stored, key))?;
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

async fn create(context: &Context, args: CreateTargetArgs) -> Result<BackupTarget, Error> {
    let (key, directory) = (key::read(&args.key.key_file)?, args.location.directory.as_deref());
    let target = BackupTarget {
        // Deriving it from the secret half proves that the operator has a copy.
        master_public_key: key.public().to_string(),
        state_key: key.state_key().as_bytes().to_vec().into(),
        s3: bucket(&args.location, &args.nodes)?,
        directory: directory.map(|path| path.display().to_string()).unwrap_or_default(),
        ..with_settings(args.name.backup_target, &args.settings)
    };
    let request = CreateBackupTargetRequest { target: Some(target), request_id: request_id() };
    let created = call!(context, call_slow, BackupServiceClient::create_backup_target, request)?;
    if !created.authenticates_states {
        eprintln!(
            "warning: the leader is too old to authenticate states or to keep credentials for the \
             nodes: upgrade it, and give --key-file and those to vpsctl backup target update"
        );
    }
    Ok(created)
}

/// `vpsctl cluster take-over`.
pub(in crate::commands) async fn take_over(
    context: &Context,
    args: TakeOverArgs,
) -> Result<(), Error> {
    let what = "this cluster will make and delete backups, and any other that uses the same targets \
                will stop doing so";
    confirm(args.yes, what)?;
    let request = TakeOverClusterRequest {
        target: args.target.unwrap_or_default(),
        request_id: request_id(),
    };
    let all = call!(context, call_slow, BackupServiceClient::take_over_cluster, request)?.targets;
    let (taken, refused): (Vec<_>, Vec<_>) = all.iter().partition(|it| it.write_refusal.is_empty());
    let page = || {
        let line =
            |it: &&BackupTarget| format!("{} has this cluster as its writer\n", short(&it.name));
        format!("the cluster has taken over\n{}", taken.iter().map(line).collect::<String>())
    };
    context.answer(|| json::array(&all), page)?;
    all_readable(refused.iter().map(|it| Error::Local(it.write_refusal.clone())).collect())
}

pub(super) fn require_master_key(
    target: &BackupTarget,
    key: &MasterSecretKey,
) -> Result<(), Error> {
    if target.master_public_key == key.public().to_string() {
        return Ok(());
    }
    Err(Error::Usage(format!(
        "--key-file: is not the master key of {}, whose public key is {}",
        short(&target.name),
        target.master_public_key
    )))
}

/// The bucket of a new target; `None` for a directory.
fn bucket(args: &LocationArgs, nodes: &NodeCredentials) -> Result<Option<S3Location>, Error> {
    let (node_access_key_id, node_secret_access_key) = location::node_credentials(nodes)?;
    let bucket = location::bucket(args)?;
    if bucket.is_none() && !node_access_key_id.is_empty() {
        return Err(Error::Usage("--node-access-key: a directory has no credentials".to_owned()));
    }
    Ok(bucket.map(|bucket| S3Location { node_access_key_id, node_secret_access_key, ..bucket }))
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

fn update_request(
    args: UpdateTargetArgs,
    key: Option<&MasterSecretKey>,
) -> Result<UpdateBackupTargetRequest, Error> {
    let secret_file = args.secret.secret_key_file.as_deref();
    // A variable that happens to be set must not replace the secret when a setting changes.
    let has_secret = secret_file.is_some() || args.access_key.is_some();
    let given = [
        (args.endpoint.is_some(), "s3.endpoint"),
        (args.access_key.is_some(), "s3.access_key_id"),
        (has_secret, "s3.secret_access_key"),
        (args.nodes.node_access_key.is_some(), "s3.node_access_key_id"),
        (args.nodes.node_access_key.is_some(), "s3.node_secret_access_key"),
        (key.is_some(), "state_key"),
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
    let (node_access_key_id, node_secret_access_key) = location::node_credentials(&args.nodes)?;
    let s3 = S3Location {
        node_access_key_id,
        node_secret_access_key,
        endpoint: args.endpoint.unwrap_or_default(),
        access_key_id: args.access_key.unwrap_or_default(),
        secret_access_key: if has_secret { location::secret(secret_file)? } else { String::new() },
        ca_pem: args.ca_file.as_deref().map(location::ca_pem).transpose()?.unwrap_or_default(),
        ..S3Location::default()
    };
    Ok(UpdateBackupTargetRequest {
        target: Some(BackupTarget {
            s3: paths.iter().any(|path| path.starts_with("s3.")).then_some(s3),
            state_key: key
                .map(|key| key.state_key().as_bytes().to_vec())
                .unwrap_or_default()
                .into(),
            ..with_settings(args.name.backup_target, &args.settings)
        }),
        update_mask: Some(prost_types::FieldMask { paths }),
        request_id: request_id(),
    })
}
