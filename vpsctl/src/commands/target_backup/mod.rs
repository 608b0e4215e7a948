//! `vpsctl backup` for the backups that the cluster makes.
//!
//! This file and [`target`] only call the API. [`offline`] and [`import`] read a target from this
//! machine, because the master key's secret half ([`key`]) is never sent to the cluster.

pub(super) mod import;
pub(super) mod key;
mod location;
pub(super) mod offline;
pub(super) mod target;

use std::time::SystemTime;

use drover_proto::v1::{
    Backup, CreateBackupRequest, DeleteBackupRequest, Domain, EjectBackupRequest, GetBackupRequest,
    ListBackupTargetsRequest, ListBackupsRequest, RestoreAsDisk, RestoreAsDomain,
    RestoreBackupRequest, SetScheduledBackupsRequest, UpdateDomainRequest, VerifyBackupRequest,
    backup_service_client::BackupServiceClient, domain_service_client::DomainServiceClient,
};
use tonic::Code;
use tonic_types::StatusExt;

use super::{
    Context, all_pages,
    backup::identity::{RestoreScope, found},
    call,
    domain::{self, follow},
    prompt::confirm,
    request_id,
};
use crate::{
    args::{Detach, RestoreBackupArgs, Yes},
    error::{Error, Exit},
    out::{
        human::{age, short},
        json, pages,
    },
    wait,
};

/// If `flag` is given, fails unless the controllers know it. Those without the backup service would
/// ignore policies and pool changes without an error.
pub(super) async fn require_support(context: &Context, flag: Option<&str>) -> Result<(), Error> {
    let Some(flag) = flag else { return Ok(()) };
    match call!(context, BackupServiceClient::list_backup_targets, ListBackupTargetsRequest {}) {
        Err(Error::Refused(status)) if status.code() == Code::Unimplemented => {
            Err(Error::Local(format!("{flag}: upgrade the controllers first")))
        }
        Err(error) if !error.is_forbidden() => Err(error),
        _ => Ok(()),
    }
}

/// Fails unless the controllers can preview an update. Older ones would apply it, so this first
/// previews one that changes nothing.
pub(super) async fn require_dry_run(context: &Context, domain: &Domain) -> Result<(), Error> {
    let request = UpdateDomainRequest {
        domain: Some(domain.clone()),
        update_mask: Some(prost_types::FieldMask { paths: vec!["spec.on_crash".to_owned()] }),
        validate_only: true,
        ..UpdateDomainRequest::default()
    };
    match call!(context, DomainServiceClient::update_domain, request)?.expiring_backups {
        Some(_) => Ok(()),
        None => Err(Error::Local("--dry-run: upgrade the controllers first".to_owned())),
    }
}

pub(super) async fn create(
    context: &Context,
    domain: String,
    target: Option<String>,
    detach: &Detach,
) -> Result<(), Error> {
    let target = target.unwrap_or_default();
    let request = CreateBackupRequest { domain, target, request_id: request_id() };
    let operation = call!(context, BackupServiceClient::create_backup, request)?;
    follow(context, operation, detach).await
}

pub(super) async fn list(context: &Context, domain: Option<String>) -> Result<(), Error> {
    let request = ListBackupsRequest { domain: domain.unwrap_or_default(), ..Default::default() };
    let backups = all_pages!(context, BackupServiceClient::list_backups, request, backups);
    context.answer(|| json::array(&backups), || pages::target_backups(&backups, SystemTime::now()))
}

async fn get(context: &Context, name: &str) -> Result<Backup, Error> {
    call!(context, BackupServiceClient::get_backup, GetBackupRequest { name: name.to_owned() })
}

pub(super) async fn show(context: &Context, name: &str) -> Result<(), Error> {
    let backup = get(context, name).await?;
    context.answer(|| json::object(&backup), || pages::target_backup(&backup, SystemTime::now()))
}

pub(super) async fn verify(context: &Context, name: String, detach: &Detach) -> Result<(), Error> {
    let request = VerifyBackupRequest { name, request_id: request_id() };
    let operation = call!(context, BackupServiceClient::verify_backup, request)?;
    follow(context, operation, detach).await
}

pub(super) async fn delete(context: &Context, name: &str, yes: Yes) -> Result<(), Error> {
    if !yes.yes {
        let backup = get(context, name).await?;
        let (domain, age) =
            (short(&backup.domain), age(backup.create_time.as_ref(), SystemTime::now()));
        confirm(yes, &format!("the backup of {domain} from {age} ago will be lost"))?;
    }
    let request = DeleteBackupRequest { name: name.to_owned(), request_id: request_id() };
    call!(context, BackupServiceClient::delete_backup, request)?;
    context.gone(name, &format!("{} is being deleted", short(name)))
}

pub(super) async fn restore(
    context: &Context,
    name: String,
    args: RestoreBackupArgs,
) -> Result<(), Error> {
    let (yes, detach) = (args.yes, Detach { detach: args.mode.detach });
    super::location::require_support(context, args.new.location.is_some()).await?;
    let request = restore_request(name, args)?;
    let is_extra_disk = request.extra_disk.is_some();
    let is_recreation = request.new_domain.as_ref().is_some_and(|new| !new.new_identity);
    if !is_extra_disk && request.new_domain.is_none() {
        confirm_replacement(context, &request, yes).await?;
    }
    let operation = match call!(context, BackupServiceClient::restore_backup, request) {
        Err(error) if is_recreation && is_about_an_address(&error) => {
            return Err(Error::Usage(format!(
                "{error}\nhint: --copy --name NAME restores it with new MAC and IP addresses"
            )));
        }
        other => other?,
    };
    let domain = short(&operation.target).to_owned();
    follow(context, operation, &detach).await?;
    if is_extra_disk && !detach.detach {
        eprintln!(
            "Mount the disk in the guest with -o ro,noload (XFS: ro,norecovery,nouuid). It has \
             the original's filesystem UUIDs, so remove it before the next reboot:\n  \
             vpsctl backup eject {domain}"
        );
    }
    Ok(())
}

/// Warns of the backup's disks that will not be restored, and asks for confirmation.
async fn confirm_replacement(
    context: &Context,
    request: &RestoreBackupRequest,
    yes: Yes,
) -> Result<(), Error> {
    let backup = get(context, &request.name).await?;
    let scope = restore_scope(context, &backup, &request.volumes).await?;
    for (index, id) in &scope.detached {
        eprintln!(
            "warning: disk {index} of the backup is not restored, because its volume {id} was \
             detached or deleted; --extra-disk --disk {index} attaches a copy"
        );
    }
    let (id, age) = (short(&backup.domain), age(backup.create_time.as_ref(), SystemTime::now()));
    scope.confirm(yes, &format!("the disks of {id}"), &format!("the backup {age} ago"))
}

/// Warns of the disks that a rebuild leaves out, because the cluster does not know them.
pub(super) async fn warn_of_unknown_disks(context: &Context, name: &str) -> Result<(), Error> {
    let Some(backup) = found(get(context, name).await)? else { return Ok(()) };
    for (_, id) in restore_scope(context, &backup, &[]).await?.detached {
        eprintln!(
            "warning: {} is rebuilt without {id}, which is in its backup but is not attached. To \
             get all disks, delete the domain, which gives up its disks on the dead node, and \
             run: vpsctl backup restore {} --recreate",
            short(&backup.domain),
            short(name)
        );
    }
    Ok(())
}

/// The effect of a restore onto the backup's domain.
async fn restore_scope(
    context: &Context,
    backup: &Backup,
    named: &[String],
) -> Result<RestoreScope, Error> {
    match domain::get(context, &backup.domain).await {
        Ok(domain) if domain.uid == backup.domain_uid => {
            let volumes = backup.disks.iter().map(|disk| &disk.volume);
            RestoreScope::find(context, &domain, volumes, backup.create_time, named).await
        }
        Err(error) if error.exit() != Exit::NotFound => Err(error),
        // The controller explains that the domain is gone.
        _ => Ok(RestoreScope::default()),
    }
}

/// Whether the controller has rejected an interface's MAC or IP address.
fn is_about_an_address(error: &Error) -> bool {
    let Error::Refused(status) = error else { return false };
    let fields = status.get_details_bad_request().map(|bad| bad.field_violations);
    fields.iter().flatten().any(|it| it.field.ends_with("].mac") || it.field.contains("address"))
}

fn restore_request(name: String, args: RestoreBackupArgs) -> Result<RestoreBackupRequest, Error> {
    let RestoreBackupArgs { mode, new, disk, .. } = args;
    let is_new = mode.recreate || mode.copy;
    let refuse = |flag: &str, why: &str| Err(Error::Usage(format!("{flag}: {why}")));
    if let Some(flag) = new.local_only() {
        return refuse(flag, "applies only to a backup in a local directory");
    }
    if let Some(flag) = new.new.as_ref().map(|_| "--name").or_else(|| new.given())
        && !is_new
    {
        return refuse(flag, "needs --recreate (same addresses) or --copy (new addresses)");
    }
    if disk.is_some() && !mode.extra_disk {
        return refuse("--disk", "needs --extra-disk; a restore onto the domain takes --volume");
    }
    Ok(RestoreBackupRequest {
        name,
        allow_restart: mode.allow_restart,
        volumes: mode.volumes,
        new_domain: is_new.then(|| RestoreAsDomain {
            location: new.location.unwrap_or_default(),
            name: new.new.unwrap_or_default(),
            node: new.node.unwrap_or_default(),
            pool: new.pool.unwrap_or_default(),
            new_identity: mode.copy,
            leave_stopped: new.stopped,
            tenant: new.tenant.unwrap_or_default(),
            plan: new.plan.unwrap_or_default(),
        }),
        extra_disk: mode.extra_disk.then(|| RestoreAsDisk { disk: disk.unwrap_or(0) }),
        request_id: request_id(),
    })
}

pub(super) async fn schedule(context: &Context, name: String, enabled: bool) -> Result<(), Error> {
    let request = SetScheduledBackupsRequest { name, request_id: request_id(), enabled };
    let domain = call!(context, BackupServiceClient::set_scheduled_backups, request)?;
    let state = if enabled { "on" } else { "off" };
    let text = || format!("scheduled backups of {} are {state}\n", short(&domain.name));
    context.answer(|| json::object(&domain), text)
}

pub(super) async fn eject(context: &Context, domain: String) -> Result<(), Error> {
    let request = EjectBackupRequest { name: domain.clone(), request_id: request_id() };
    let answer = call!(context, BackupServiceClient::eject_backup, request)?;
    wait::optional(&context.cluster, &answer.operation).await?;
    context.gone(&domain, &format!("the backup's disk is removed from {}", short(&domain)))
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::args::{BackupCommand, BackupPlace, Cli, Command};

    const ID: &str = "6f1c7b0e-8f3c-4c59-9d5e-0d6a3f0c1f1a";

    fn request(flags: &str) -> Result<RestoreBackupRequest, String> {
        let line = format!("vpsctl backup restore {ID} {flags}");
        let cli = Cli::try_parse_from(line.split_whitespace()).map_err(|e| e.to_string())?;
        let Command::Backup(BackupCommand::Restore(args)) = cli.command else { panic!() };
        let BackupPlace::Cluster(name) = args.source.place() else { return Err("local".into()) };
        restore_request(name, *args).map_err(|e| e.to_string())
    }

    #[test]
    fn flags_select_one_of_the_three_restores() {
        let in_place = request("--allow-restart").unwrap();
        assert_eq!(in_place.name, format!("backups/{ID}"));
        assert!(in_place.allow_restart);
        assert_eq!(request("--volume data").unwrap().volumes, ["volumes/data"]);
        assert_eq!((in_place.new_domain, in_place.extra_disk), (None, None));
        assert_eq!(request("--recreate").unwrap().new_domain, Some(RestoreAsDomain::default()));
        let copy = RestoreAsDomain {
            location: String::new(),
            name: "domains/web2".to_owned(),
            node: "nodes/host2".to_owned(),
            pool: "ssd".to_owned(),
            new_identity: true,
            leave_stopped: true,
            ..RestoreAsDomain::default()
        };
        let flags = "--copy --name web2 --node host2 --pool ssd --stopped";
        assert_eq!(request(flags).unwrap().new_domain, Some(copy));
        let disk = request("--extra-disk --disk 1").unwrap().extra_disk;
        assert_eq!(disk, Some(RestoreAsDisk { disk: 1 }));
        assert_eq!(request("nightly").unwrap_err(), "local", "a second name follows a directory");
    }

    /// Ignoring one of these flags would replace the disks of the original domain.
    #[test]
    fn a_flag_of_another_restore_is_refused() {
        for (flags, expected) in [
            ("--name web2", "--name: needs --recreate"),
            ("--pool ssd", "--pool: needs --recreate"),
            ("--disk 1", "--disk: needs --extra-disk"),
            ("--recreate --memory 1GiB", "--memory: applies only to a backup in a local"),
            ("--copy", "--name <NAME>"),
            ("--recreate --extra-disk", "cannot be used with"),
            ("--recreate --volume data", "cannot be used with"),
            ("nightly --extra-disk", "cannot be used with"),
            ("nightly --detach", "cannot be used with"),
        ] {
            let refused = request(flags).unwrap_err();
            assert!(refused.contains(expected), "{flags}: {refused}");
        }
    }
}
