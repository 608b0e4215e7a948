//! `vpsctl backup import`: opens a target with the master key, and registers its backups.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant, SystemTime},
};

use drover_backup::{MasterSecretKey, Target};
use drover_proto::v1::{
    Backup, BackupState, Domain, ImportBackupRequest, ListBackupsRequest, ListDomainsRequest,
    VerifyBackupRequest, backup_service_client::BackupServiceClient,
    domain_service_client::DomainServiceClient,
};
use drover_types::{BackupId, Reason};
use prost_types::Timestamp;

use super::{key, location, offline::catalog, target};
use crate::{
    args::ImportBackupsArgs,
    commands::{Context, all_pages, backup::all_readable, call, request_id},
    error::{Error, Exit, reason},
    out::{human::short, json, pages},
    wait::{self, until_stopped},
};

/// A backup that is dated later than this from now was made under a wrong clock.
const CLOCK_SKEW: Duration = Duration::from_secs(5 * 60);
const NODE_WAIT: Duration = Duration::from_secs(20);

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
    // Listed first, so that a backup that is completed meanwhile does not look absent.
    let known = ready_backups(context, args).await?;
    let (domains, mut failures) = catalog(&target, key, args.domain.as_deref()).await?;
    let mut imported = Vec::new();
    for domain in &domains {
        for backup in &domain.backups {
            let request = ImportBackupRequest {
                name: BackupId::name_of(&backup.id.to_string()),
                target: args.name.backup_target.clone(),
                key: domain.key.as_bytes().to_vec().into(),
                description: backup.description.clone().into(),
                trust_new_key: args.trust_new_keys,
            };
            match register(context, request).await {
                Ok(backup) => imported.push(backup),
                Err(error) if awaits_nodes(&error) => return Err(error),
                // One refused backup must not keep the others from being recovered.
                Err(error @ Error::Refused(_)) if error.exit() != Exit::Denied => {
                    let (id, domain) = (backup.id, backup.domain_name.escape_debug());
                    failures.push(Error::Local(format!("backup {id} of {domain}: {error}")));
                }
                Err(error) => return Err(error),
            }
        }
    }
    let stored = domains.iter().flat_map(|domain| &domain.backups);
    let stored: BTreeSet<_> =
        stored.map(|backup| BackupId::name_of(&backup.id.to_string())).collect();
    let absent: Vec<_> = known.iter().filter(|backup| !stored.contains(&backup.name)).collect();
    mark_absent(context, &absent).await?;
    let page = || pages::target_backups(&imported, SystemTime::now());
    context.answer(|| json::array(&imported), page)?;
    report_absent_domains(context, &imported).await?;
    all_readable(failures)
}

/// Whether a restored cluster has refused a change, because a node has not reported yet.
fn awaits_nodes(error: &Error) -> bool {
    matches!(error, Error::Refused(status) if reason(status) == Some(Reason::Restoring))
}

/// Imports one backup. A node that has just been added needs some seconds for its first report.
async fn register(context: &Context, request: ImportBackupRequest) -> Result<Backup, Error> {
    let deadline = Instant::now() + NODE_WAIT;
    loop {
        let attempt = request.clone();
        match call!(context, BackupServiceClient::import_backup, attempt) {
            Err(error) if awaits_nodes(&error) && Instant::now() < deadline => {
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
            result => return result,
        }
    }
}

/// The backups that the cluster expects in the target.
async fn ready_backups(context: &Context, args: &ImportBackupsArgs) -> Result<Vec<Backup>, Error> {
    let domain = args.domain.clone().unwrap_or_default();
    let request = ListBackupsRequest { domain, ..ListBackupsRequest::default() };
    let mut all = all_pages!(context, BackupServiceClient::list_backups, request, backups);
    all.retain(|it| it.target == args.name.backup_target && it.state() == BackupState::Ready);
    Ok(all)
}

/// Has the cluster verify backups that this machine has not found, which marks them as damaged. The
/// cluster looks itself, because this machine may have read an outdated copy of the target.
async fn mark_absent(context: &Context, absent: &[&Backup]) -> Result<(), Error> {
    let mut begun = Vec::new();
    for backup in absent {
        let request = VerifyBackupRequest { name: backup.name.clone(), request_id: request_id() };
        match call!(context, BackupServiceClient::verify_backup, request) {
            Ok(operation) => begun.push((backup, operation)),
            // It is being verified or deleted already.
            Err(error @ Error::Refused(_)) if error.exit() != Exit::Denied => {}
            Err(error) => return Err(error),
        }
    }
    for (backup, operation) in begun {
        let (id, domain) = (short(&backup.name), short(&backup.domain));
        match wait::finished(&context.cluster, operation).await?.error {
            Some(why) => {
                eprintln!("warning: backup {id} of {domain} is unreadable: {}", why.message)
            }
            None => {
                eprintln!("backup {id} of {domain} is intact, and its wrapped key was rewritten")
            }
        }
    }
    Ok(())
}

/// Why a domain that has backups is not in the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Absence {
    Missing,
    /// The cluster still has an earlier domain of that name.
    Displaced,
    Deleted,
}

impl Absence {
    const ALL: [Self; 3] = [Self::Missing, Self::Displaced, Self::Deleted];

    fn heading(self) -> &'static str {
        match self {
            Self::Missing => {
                "These domains are not in the cluster. To bring one back from its newest backup:"
            }
            Self::Displaced => {
                "These domains are not in the cluster, which still has an earlier domain of the same \
                 name. If that one was deleted, delete it again (vpsctl domain delete), and then run:"
            }
            Self::Deleted => {
                "These domains were deleted or already recreated, and need no restore:"
            }
        }
    }
}

/// The newest good backup of each domain that is not in the cluster. Names are reused, so domains are
/// compared by uid.
fn absent_domains<'a>(backups: &'a [Backup], existing: &[Domain]) -> Vec<(Absence, &'a Backup)> {
    let time = |time: Option<Timestamp>| time.map(|time| (time.seconds, time.nanos));
    let by_name: BTreeMap<_, _> = existing.iter().map(|domain| (&domain.name, domain)).collect();
    let mut ready: Vec<_> = backups.iter().filter(|it| it.state() == BackupState::Ready).collect();
    let latest = time(Some((SystemTime::now() + CLOCK_SKEW).into()));
    ready.sort_by_key(|backup| {
        let made = time(backup.create_time);
        (&backup.domain, made > latest, Reverse(made))
    });
    let (mut names, mut uids) = (BTreeSet::new(), BTreeSet::new());
    let classify = |backup: &'a Backup| {
        let is_last_of_name = names.insert(&backup.domain);
        let absence = match by_name.get(&backup.domain) {
            _ if !uids.insert(&backup.domain_uid) => return None,
            Some(holder) if holder.uid == backup.domain_uid => return None,
            _ if backup.domain_deleted || !is_last_of_name => Absence::Deleted,
            Some(holder) if time(holder.create_time) > time(backup.create_time) => Absence::Deleted,
            Some(_) => Absence::Displaced,
            None => Absence::Missing,
        };
        Some((absence, backup))
    };
    ready.into_iter().filter_map(classify).collect()
}

/// Prints the command that brings back each domain that has backups but is not in the cluster.
async fn report_absent_domains(context: &Context, backups: &[Backup]) -> Result<(), Error> {
    let request = ListDomainsRequest::default();
    let existing = all_pages!(context, DomainServiceClient::list_domains, request, domains);
    let absent = absent_domains(backups, &existing);
    for kind in Absence::ALL {
        for (index, (_, backup)) in absent.iter().filter(|(it, _)| *it == kind).enumerate() {
            if index == 0 {
                eprintln!("{}", kind.heading());
            }
            let (id, domain) = (short(&backup.name), short(&backup.domain));
            match kind {
                Absence::Deleted => eprintln!("  {domain}: its last backup is {id}"),
                _ => eprintln!("  vpsctl backup restore {id} --recreate    # {domain}"),
            }
        }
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
    target::require_master_key(&target, key)?;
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn domains_are_compared_by_uid() {
        let at = |seconds| Some(Timestamp { seconds, nanos: 0 });
        let backups = [
            ("kept", "1", 20),
            ("reused", "2", 20),
            ("reused", "3", 30),
            ("new", "4", 20),
            ("new", "5", 30),
            ("new", "5", 40),
            ("gone", "6", 20),
            ("recreated", "7", 5),
            ("new", "5", 1 << 34),
        ]
        .map(|(name, uid, seconds)| Backup {
            domain: name.into(),
            domain_uid: uid.into(),
            create_time: at(seconds),
            state: BackupState::Ready.into(),
            domain_deleted: name == "gone",
            ..Backup::default()
        });
        let existing = [("kept", "1"), ("reused", "2"), ("recreated", "8")].map(|(name, uid)| {
            Domain { name: name.into(), uid: uid.into(), create_time: at(10), ..Domain::default() }
        });
        let expected = [
            (Absence::Deleted, &backups[6]),
            (Absence::Missing, &backups[5]),
            (Absence::Deleted, &backups[3]),
            (Absence::Deleted, &backups[7]),
            (Absence::Displaced, &backups[2]),
        ];
        assert_eq!(absent_domains(&backups, &existing), expected);
    }
}
