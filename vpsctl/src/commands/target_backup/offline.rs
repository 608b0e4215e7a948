//! `vpsctl backup offline`: reads a target without a cluster, and never writes to it.

use std::{collections::BTreeSet, os::unix::fs::FileExt, path::Path, sync::Arc, time::SystemTime};

use drover_backup::{
    BackupInfo, Control, DiskRestore, MasterSecretKey, StateInfo, StoredDomain, Target,
};
use drover_types::{BackupId, DomainId, TenantId, VolumeId, format_size};
use serde_json::{Value, json};

use super::{key, location};
use crate::commands::new_file::{NewFile, failed};
use crate::{
    args::{OfflineArgs, OfflineCommand},
    commands::{
        Context,
        backup::{all_readable, blocking},
    },
    error::Error,
    out::{
        human::{plural, short},
        pages,
    },
    transfer::Transfer,
    wait::until_stopped,
};

pub(in crate::commands) async fn run(
    context: &Context,
    command: &OfflineCommand,
) -> Result<(), Error> {
    let work = async {
        match command {
            OfflineCommand::List { domain, access } => {
                Reader::open(context, access)?.list(domain.as_deref()).await
            }
            OfflineCommand::Extract { stored_backup, file, disk, access } => {
                Reader::open(context, access)?.extract(short(stored_backup), *disk, file).await
            }
            OfflineCommand::State { file, cluster, state, allow_unauthenticated, access } => {
                let (cluster, name) = (cluster.as_deref(), state.as_deref());
                let choice =
                    StateChoice { cluster, name, allow_unauthenticated: *allow_unauthenticated };
                Reader::open(context, access)?.state(&choice, file).await
            }
        }
    };
    until_stopped(&context.cluster, "reading the target", work).await
}

/// The target's domains, optionally only the backups of those with one name, and the errors of
/// everything that could not be read.
pub(super) async fn catalog(
    target: &Target,
    key: &MasterSecretKey,
    name: Option<&str>,
) -> Result<(Vec<StoredDomain>, Vec<Error>), Error> {
    let catalog = target.domains(key).await?;
    let mut domains = catalog.domains;
    let unreadable: Vec<_> = catalog.unreadable.into_iter().map(Error::from).collect();
    if let Some(id) = name.map(short) {
        for domain in &mut domains {
            domain.backups.retain(|backup| backup.domain_name == id);
        }
        if unreadable.is_empty() && domains.iter().all(|domain| domain.backups.is_empty()) {
            return Err(Error::Missing(format!("the target has no backup of {id}")));
        }
    }
    Ok((domains, unreadable))
}

struct Reader<'a> {
    context: &'a Context,
    target: Target,
    key: MasterSecretKey,
}

impl<'a> Reader<'a> {
    fn open(context: &'a Context, args: &OfflineArgs) -> Result<Self, Error> {
        let key = key::read(&args.key.key_file)?;
        let directory = args.location.directory.clone().unwrap_or_default();
        let target = location::open(location::bucket(&args.location)?, &directory, &key)?;
        Ok(Self { context, target, key })
    }

    async fn list(&self, name: Option<&str>) -> Result<(), Error> {
        let (domains, unreadable) = catalog(&self.target, &self.key, name).await?;
        let states = if name.is_none() { self.target.states().await? } else { Vec::new() };
        let mut backups: Vec<_> = domains
            .iter()
            .flat_map(|domain| domain.backups.iter().map(move |backup| (domain, backup)))
            .collect();
        backups.sort_by_key(|(_, backup)| (&backup.domain_name, backup.time));
        let json = || {
            let backups: Vec<_> =
                backups.iter().map(|(d, backup)| backup_view(d, backup)).collect();
            let states: Vec<_> = states.iter().map(state_view).collect();
            Ok(format!("{:#}\n", json!({ "backups": backups, "cluster_states": states })))
        };
        let page = || pages::target_content(backups.iter().map(|(_, backup)| *backup), &states);
        self.context.answer(json, page)?;
        all_readable(unreadable)
    }

    async fn extract(&self, id: &str, index: usize, path: &Path) -> Result<(), Error> {
        let new = NewFile::create(path)?;
        let (domains, mut unreadable) = catalog(&self.target, &self.key, None).await?;
        let found = domains.iter().find_map(|domain| {
            Some((domain, domain.backups.iter().find(|backup| backup.id.to_string() == id)?))
        });
        let Some((domain, backup)) = found else {
            let missing = format!("the target has no readable backup {id}");
            if unreadable.is_empty() {
                return Err(Error::Missing(format!("{missing}: see vpsctl backup offline list")));
            }
            unreadable.push(Error::Local(missing));
            return all_readable(unreadable);
        };
        let disk = backup.disks.get(index).ok_or_else(|| {
            let disks = plural(backup.disks.len(), "disk");
            Error::Usage(format!("--disk: backup {id} has {disks}, counted from 0"))
        })?;
        let (backups, control) = (self.target.domain(domain.uid, &domain.key), Control::default());
        let restore = backups.restore(backup.id, &disk.id, &control).await?;
        let data_bytes = write_sparse(restore, disk.data_bytes, &new, path).await?;
        new.finish()?;
        let file = path.display().to_string();
        let view = json!({
            "file": file, "backup": BackupId::name_of(id), "disk": index,
            "size_bytes": disk.size, "data_bytes": data_bytes,
        });
        let (size, data) = (format_size(disk.size), format_size(data_bytes));
        self.context.answer(
            || Ok(format!("{view:#}\n")),
            || format!("{file} saved: a raw disk of {size} with {data} of data\n"),
        )
    }

    async fn state(&self, choice: &StateChoice<'_>, path: &Path) -> Result<(), Error> {
        let new = NewFile::create(path)?;
        let state = choice.among(self.target.states().await?, &self.key)?;
        let mut file = tokio::fs::File::from_std(new.handle()?);
        let bytes = self.target.get_state(&state, &self.key, &mut file).await?;
        new.finish()?;
        let mut view = state_view(&state);
        view["file"] = path.display().to_string().into();
        view["bytes"] = bytes.into();
        let (file, size) = (path.display(), format_size(bytes));
        self.context.answer(
            || Ok(format!("{view:#}\n")),
            || format!("{file} saved: the cluster's state of {}, {size}\n", time(state.time)),
        )
    }
}

/// Writes the disk's data and leaves holes for its zeros. Returns the number of bytes written.
async fn write_sparse(
    mut restore: DiskRestore,
    expected_bytes: u64,
    new: &NewFile,
    path: &Path,
) -> Result<u64, Error> {
    let file = Arc::new(new.handle()?);
    file.set_len(restore.size()).map_err(|error| failed(path, &error))?;
    let mut progress = Transfer::new(path.display().to_string(), "written");
    let mut written = 0;
    while let Some(block) = restore.next().await? {
        written += block.data.len() as u64;
        let file = Arc::clone(&file);
        let result = blocking(move || Ok(file.write_all_at(&block.data, block.offset))).await?;
        result.map_err(|error| failed(path, &error))?;
        progress.update(written, expected_bytes);
    }
    Ok(written)
}

/// The flags that select a state.
struct StateChoice<'a> {
    cluster: Option<&'a str>,
    name: Option<&'a str>,
    allow_unauthenticated: bool,
}

impl StateChoice<'_> {
    /// The newest state that matches, with a warning for each newer kind that is ignored.
    fn among(&self, mut states: Vec<StateInfo>, key: &MasterSecretKey) -> Result<StateInfo, Error> {
        // Only a target from an earlier release has genuine states that are not authenticated.
        let is_strict = !self.allow_unauthenticated
            && (key.requires_authenticated_states() || states.iter().any(|it| it.authenticated));
        states.retain(|state| {
            self.cluster.is_none_or(|uid| state.cluster_uid == uid)
                && self.name.is_none_or(|name| state.name == name)
        });
        if is_strict {
            let why = "is not authenticated, so a node may have forged it";
            ignore(&mut states, |state| !state.authenticated, why, "--allow-unauthenticated")?;
        }
        if self.name.is_none() {
            let why = "is from the future, so a clock is wrong";
            ignore(&mut states, StateInfo::is_in_future, why, "--state")?;
        }
        let state = newest_of_one_cluster(states)?;
        if !state.authenticated {
            eprintln!("warning: this state is not authenticated: any node could have forged it");
        }
        Ok(state)
    }
}

/// Removes the suspect states. That is an error if no other remains.
fn ignore(
    states: &mut Vec<StateInfo>,
    is_suspect: fn(&StateInfo) -> bool,
    why: &str,
    flag: &str,
) -> Result<(), Error> {
    let newest = states.last().filter(|state| is_suspect(state)).map(|state| state.name.clone());
    states.retain(|state| !is_suspect(state));
    let Some(name) = newest else { return Ok(()) };
    let message = format!("the state {name:?} {why}; {flag} accepts it");
    if states.is_empty() {
        return Err(Error::Local(message));
    }
    eprintln!("warning: using an earlier state: {message}");
    Ok(())
}

/// Guessing between clusters could restore the wrong one.
fn newest_of_one_cluster(mut states: Vec<StateInfo>) -> Result<StateInfo, Error> {
    let mut clusters: BTreeSet<_> = states.iter().map(|state| state.cluster_uid.as_str()).collect();
    // Earlier releases store the state under the nil uid until the first node joins.
    clusters.remove(uuid::Uuid::nil().to_string().as_str());
    if clusters.len() > 1 {
        return Err(Error::Usage(format!(
            "--cluster is required, because the target has the states of several clusters: {}",
            Vec::from_iter(clusters).join(", ")
        )));
    }
    let chosen = clusters.first().map(|uid| (*uid).to_owned());
    states.retain(|state| chosen.as_ref().is_none_or(|uid| state.cluster_uid == *uid));
    states.pop().ok_or_else(|| {
        Error::Missing(
            "the target has no such cluster state: see vpsctl backup offline list".to_owned(),
        )
    })
}

fn time(time: SystemTime) -> String {
    prost_types::Timestamp::from(time).to_string()
}

/// A backup as JSON, with the keys of the API's `Backup`.
fn backup_view(domain: &StoredDomain, backup: &BackupInfo) -> Value {
    let disks = backup.disks.iter().map(|disk| {
        let volume = VolumeId::name_of(&disk.id);
        json!({ "volume": volume, "size_bytes": disk.size, "data_bytes": disk.data_bytes })
    });
    let tenant = match backup.tenant.as_str() {
        "" => String::new(),
        id => TenantId::name_of(id),
    };
    json!({
        "name": BackupId::name_of(&backup.id.to_string()),
        "domain": DomainId::name_of(&backup.domain_name),
        "domain_uid": domain.uid.to_string(),
        "tenant": tenant,
        "create_time": time(backup.time),
        "disks": disks.collect::<Vec<_>>(),
    })
}

fn state_view(state: &StateInfo) -> Value {
    json!({
        "name": state.name, "cluster_uid": state.cluster_uid, "time": time(state.time),
        "authenticated": state.authenticated,
    })
}
