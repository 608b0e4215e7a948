//! `vpsctl backup`: backs domains up to a local directory and restores them. Commands without a
//! directory are passed to [`target_backup`].
//!
//! Local backups run in the client and use only public API calls. [`create`] reads a temporary snapshot.
//! [`disks`] uploads the blocks as temporary images and installs them, either in an existing domain
//! ([`restore`]) or in a new one ([`recreate`]). [`identity`] detects reused names, and [`settings`]
//! decides what returns with the disks. [`crate::backup`] implements the directory format.

mod create;
mod disks;
pub(super) mod identity;
mod recreate;
mod restore;
mod settings;
mod stream;

use std::{
    collections::{BTreeMap, HashSet},
    path::{Path, PathBuf},
};

use drover_types::format_size;

use super::{Context, target_backup};
use crate::{
    args::{BackupCommand, BackupPlace, Switch},
    backup::{BLOCK_BYTES, BlockError, Digest, Directory, Manifest, ManifestDisk},
    error::Error,
    out::{
        human::plural,
        json::values,
        pages::{self, VerifyReport},
    },
    transfer::Transfer,
    wait::until_stopped,
};

pub(super) async fn run(context: &Context, command: BackupCommand) -> Result<(), Error> {
    match command {
        BackupCommand::Create(args) => {
            let domain = args.domain.domain;
            match args.directory {
                Some(directory) => create::run(context, &domain, &directory, args.name).await,
                None => {
                    target_backup::create(context, domain, args.backup_target, &args.detach).await
                }
            }
        }
        BackupCommand::List { directory: Some(directory), .. } => list(context, &directory),
        BackupCommand::List { domain, .. } => target_backup::list(context, domain).await,
        BackupCommand::Show(name) => target_backup::show(context, &name.backup).await,
        BackupCommand::Restore(args) => match args.source.place() {
            BackupPlace::Cluster(name) => target_backup::restore(context, name, *args).await,
            BackupPlace::Local(directory, name) => {
                let name = required(&directory, name)?;
                Box::pin(restore::run(context, &directory, &name, *args)).await
            }
        },
        BackupCommand::Schedule { name, switch } => {
            target_backup::schedule(context, name.domain, matches!(switch, Switch::On)).await
        }
        BackupCommand::Eject(name) => target_backup::eject(context, name.domain).await,
        BackupCommand::Delete { source, yes } => match source.place() {
            BackupPlace::Cluster(name) => target_backup::delete(context, &name, yes).await,
            BackupPlace::Local(directory, name) => {
                delete(context, &directory, &required(&directory, name)?)
            }
        },
        BackupCommand::Verify { source, remove_damaged, detach } => match source.place() {
            BackupPlace::Cluster(_) if remove_damaged => {
                Err(Error::Usage("--remove-damaged: applies only to a local directory".to_owned()))
            }
            BackupPlace::Cluster(name) => target_backup::verify(context, name, &detach).await,
            BackupPlace::Local(..) if detach.detach => {
                Err(Error::Usage("--detach: applies only to the cluster's backups".to_owned()))
            }
            BackupPlace::Local(directory, name) => {
                verify(context, directory, name, remove_damaged).await
            }
        },
        BackupCommand::Target(command) => target_backup::target::run(context, command).await,
        BackupCommand::Import(args) => Box::pin(target_backup::import::run(context, args)).await,
        // `commands::run` handles these before it looks for a login.
        BackupCommand::Key(_) | BackupCommand::Offline(_) => Ok(()),
    }
}

/// The name that must follow a directory.
fn required(directory: &Path, name: Option<String>) -> Result<String, Error> {
    name.ok_or_else(|| {
        Error::Usage(format!(
            "\"{}\": expected the UUID of a backup (see vpsctl backup list), or a local directory \
             followed by a BACKUP in it",
            directory.display()
        ))
    })
}

fn list(context: &Context, path: &Path) -> Result<(), Error> {
    let (manifests, broken) = Directory::look(path)?.manifests()?;
    context.answer(
        || Ok(values(manifests.iter().map(Manifest::view).collect())),
        || pages::backups(&manifests),
    )?;
    all_readable(broken)
}

/// Fails if any backup was unreadable. Called after the readable ones are printed.
pub(super) fn all_readable(broken: Vec<Error>) -> Result<(), Error> {
    match broken.as_slice() {
        [] => Ok(()),
        broken => {
            let lines: Vec<_> = broken.iter().map(ToString::to_string).collect();
            Err(Error::Local(lines.join("\nerror: ")))
        }
    }
}

fn delete(context: &Context, path: &Path, name: &str) -> Result<(), Error> {
    let freed = Directory::change(path)?.delete(name)?;
    let json = || Ok(format!("{}\n", serde_json::json!({ "name": name, "freed_bytes": freed })));
    context.answer(json, || format!("{name} is deleted: {} freed\n", format_size(freed)))
}

/// Reads each block once, even if several backups share it.
async fn verify(
    context: &Context,
    path: PathBuf,
    backup: Option<String>,
    remove_damaged: bool,
) -> Result<(), Error> {
    let directory =
        if remove_damaged { Directory::change(&path)? } else { Directory::read(&path)? };
    let (manifests, broken) = match backup {
        Some(name) => (vec![directory.manifest(&name)?], Vec::new()),
        None => directory.manifests()?,
    };
    let damaged =
        until_stopped(&context.cluster, "the verification", damaged(&directory, &manifests))
            .await?;
    let verified: Vec<_> =
        manifests.iter().map(|manifest| verify_report(manifest, &damaged)).collect();
    context.answer(
        || Ok(values(verified.iter().map(VerifyReport::view).collect())),
        || pages::verified(&verified),
    )?;
    if remove_damaged {
        for (digest, _) in damaged.iter().filter(|(_, e)| matches!(e, BlockError::Damaged(_))) {
            directory.blocks.remove(digest)?;
        }
    }
    all_readable(broken)?;
    match damaged.len() {
        0 => Ok(()),
        1 => Err(Error::Local("1 block is damaged or missing".to_owned())),
        number => Err(Error::Local(format!("{number} blocks are damaged or missing"))),
    }
}

type Damaged = BTreeMap<Digest, BlockError>;

async fn damaged(directory: &Directory, manifests: &[Manifest]) -> Result<Damaged, Error> {
    let disks = || manifests.iter().flat_map(|manifest| &manifest.disks);
    let digests: HashSet<_> = disks().flat_map(ManifestDisk::digests).collect();
    let mut damaged = BTreeMap::new();
    let mut progress = Transfer::new(plural(manifests.len(), "backup"), "read");
    let total = (digests.len() * BLOCK_BYTES) as u64;
    for (index, digest) in digests.into_iter().enumerate() {
        progress.update((index * BLOCK_BYTES) as u64, total);
        let blocks = directory.blocks.clone();
        let read = blocking(move || Ok(blocks.get(&digest).map(|_| ()))).await?;
        if let Err(error) = read {
            damaged.insert(digest, error);
        }
    }
    Ok(damaged)
}

fn verify_report(manifest: &Manifest, damaged: &Damaged) -> VerifyReport {
    let digests = manifest.disks.iter().flat_map(ManifestDisk::digests);
    let bad: BTreeMap<_, _> = digests
        .filter_map(|digest| Some((digest.to_string(), damaged.get(&digest)?.to_string())))
        .collect();
    VerifyReport {
        name: manifest.name.clone(),
        block_count: manifest.block_count(),
        damaged: bad.into_iter().collect(),
    }
}

/// Reads or writes files on a thread that may block.
pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Error> + Send + 'static,
) -> Result<T, Error> {
    let done = tokio::task::spawn_blocking(work).await;
    done.unwrap_or_else(|e| Err(Error::Local(format!("worker thread failed: {e}"))))
}
