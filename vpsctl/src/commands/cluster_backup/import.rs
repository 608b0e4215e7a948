//! `vpsctl backup import`: opens a target with the master key, and registers its backups.

use std::{cmp::Reverse, collections::BTreeSet, time::SystemTime};

use drover_backup::{MasterSecretKey, Target};
use drover_proto::v1::{
    Backup, BackupState, ImportBackupRequest, ListDomainsRequest,
    backup_service_client::BackupServiceClient, domain_service_client::DomainServiceClient,
};

use super::{key, location, offline::catalog, target};
use crate::{
    args::ImportBackupsArgs,
    commands::{Context, all_pages, backup::all_readable, call},
    error::{Error, Exit},
    out::{human::short, json, pages},
    wait::until_stopped,
};

pub(in crate::commands) async fn run(
    context: &Context,
    args: ImportBackupsArgs,
) -> Result<(), Error> {
    let key = key::read(&args.key.key_file)?;
    until_stopped(&context.cluster, "the import", import(context, &args, &key)).await
}

async fn import(
    context: &Context,
    args: &ImportBackupsArgs,
    key: &MasterSecretKey,
) -> Result<(), Error> {
    let target = open(context, args, key).await?;
    let (domains, mut failures) = catalog(&target, key, args.domain.as_deref()).await?;
    let mut imported = Vec::new();
    for domain in &domains {
        for backup in &domain.backups {
            let request = ImportBackupRequest {
                name: format!("backups/{}", backup.id),
                target: args.name.backup_target.clone(),
                key: domain.key.as_bytes().to_vec().into(),
                description: backup.description.clone().into(),
            };
            match call!(context, BackupServiceClient::import_backup, request) {
                Ok(backup) => imported.push(backup),
                // One refused backup must not keep the others from being recovered.
                Err(error @ Error::Refused(_)) if error.exit() != Exit::Denied => {
                    let (id, domain) = (backup.id, backup.domain_name.escape_debug());
                    failures.push(Error::Local(format!("backup {id} of {domain}: {error}")));
                }
                Err(error) => return Err(error),
            }
        }
    }
    let page = || pages::cluster_backups(&imported, SystemTime::now());
    context.answer(|| json::array(&imported), page)?;
    report_absent_domains(context, &imported).await?;
    all_readable(failures)
}

/// Prints the command that brings back each domain that has backups but is not in the cluster.
async fn report_absent_domains(context: &Context, backups: &[Backup]) -> Result<(), Error> {
    let request = ListDomainsRequest::default();
    let existing = all_pages!(context, DomainServiceClient::list_domains, request, domains);
    let existing: BTreeSet<_> = existing.iter().map(|domain| &domain.name).collect();
    let mut absent: Vec<_> = backups.iter().filter(|it| !existing.contains(&it.domain)).collect();
    absent.retain(|backup| backup.state() == BackupState::Ready);
    absent.sort_by_key(|backup| (&backup.domain, Reverse(backup.create_time.map(|it| it.seconds))));
    absent.dedup_by(|older, newest| older.domain == newest.domain);
    if !absent.is_empty() {
        eprintln!(
            "These domains are not in the cluster. To bring one back from its newest backup:"
        );
    }
    for backup in absent {
        let (id, domain) = (short(&backup.name), short(&backup.domain));
        eprintln!("  vpsctl backup restore {id} --recreate    # {domain}");
    }
    Ok(())
}

/// Opens the cluster's target from this machine.
async fn open(
    context: &Context,
    args: &ImportBackupsArgs,
    key: &MasterSecretKey,
) -> Result<Target, Error> {
    let (name, all) = (&args.name.backup_target, target::list(context).await?);
    let id = short(name);
    let target = all.into_iter().find(|target| target.name == *name).ok_or_else(|| {
        Error::Missing(format!("there is no target {id}: add it with vpsctl backup target create"))
    })?;
    if target.master_public_key != key.public().to_string() {
        return Err(Error::Usage(format!(
            "--key-file: is not the master key of {id}, whose public key is {}",
            target.master_public_key
        )));
    }
    let mut bucket = target.s3.filter(|_| args.directory.is_none());
    if let Some(bucket) = &mut bucket {
        bucket.secret_access_key = location::secret(args.secret.secret_key_file.as_deref())?;
    }
    location::open(
        bucket,
        args.directory.as_deref().unwrap_or_else(|| target.directory.as_ref()),
        key,
    )
}
