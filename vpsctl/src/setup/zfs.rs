//! Checks and creates a ZFS pool: a dataset in an existing zpool, or in a new mirror of two disks.

use std::path::PathBuf;

use drover_distribution::Distribution;

use super::{
    args::MachineArgs,
    disk::{Disk, DiskAction},
    host::run,
    prompt,
};
use crate::error::Error;

const ZPOOL: &str = "drover";
pub(super) const MIRROR_DATASET: &str = "drover/guests";

/// Checks that the dataset is empty, or can be created.
pub(super) async fn check_dataset(dataset: &str) -> Result<(), Error> {
    dataset_problem(&datasets().await?, dataset).map_or(Ok(()), |why| Err(Error::Conflict(why)))
}

fn dataset_problem(listing: &str, dataset: &str) -> Option<String> {
    let zpool = dataset.split('/').next()?;
    if !contains(listing, zpool) {
        return Some(format!(
            "--zfs-dataset: there is no zpool named {zpool}: `zpool list` shows this machine's \
             zpools, and --zfs-mirror creates one"
        ));
    }
    let (child, zvol) = (format!("{dataset}/"), format!("{dataset}\tvolume"));
    let is_used = listing.lines().any(|line| line.starts_with(&child) || line == zvol);
    is_used.then(|| {
        format!("--zfs-dataset: {dataset} is a zvol or contains datasets: name a new or empty one")
    })
}

/// Returns the disks of the new mirror, or none if an interrupted run (`resumed`) has created it.
pub(super) async fn check_mirror(
    paths: &[PathBuf; 2],
    resumed: bool,
    args: &MachineArgs,
) -> Result<Vec<(Disk, DiskAction)>, Error> {
    if contains(&datasets().await?, ZPOOL) {
        if resumed {
            return Ok(Vec::new());
        }
        return Err(Error::Conflict(format!(
            "a zpool named {ZPOOL} already exists: use it with --zfs-dataset {MIRROR_DATASET}"
        )));
    }
    let disks = [Disk::inspect(&paths[0]).await?, Disk::inspect(&paths[1]).await?];
    let actions = Disk::decide_mirror(&disks)?;
    for ((path, disk), action) in paths.iter().zip(&disks).zip(actions) {
        if action == DiskAction::WipeAndCreate {
            prompt::confirm_wipe(args, path, &disk.contents)?;
        }
    }
    Ok(disks.into_iter().zip(actions).collect())
}

/// Creates the mirror if there are disks for it, and then the dataset unless it exists.
pub(super) async fn create(dataset: &str, disks: &[(Disk, DiskAction)]) -> Result<(), Error> {
    for (disk, action) in disks {
        disk.wipe(*action).await?;
    }
    if let [(first, _), (second, _)] = disks {
        // `-f` accepts disks of different sizes. With `ashift=12`, a disk with 4 KiB sectors can
        // replace either of them.
        let options = ["create", "-f", "-o", "ashift=12", "-O", "compression=lz4", "-m", "none"];
        let mirror = [ZPOOL, "mirror", &first.stable_path(), &second.stable_path()];
        run("zpool", &[&options[..], &mirror].concat()).await?;
    }
    run("zfs", &["create", "-p", "-o", "mountpoint=none", dataset]).await.map(drop)
}

/// The name and type of every dataset on this machine.
async fn datasets() -> Result<String, Error> {
    // The module is not loaded after its installation. If it cannot be, the next command fails.
    let _ = run("modprobe", &["zfs"]).await;
    run("zfs", &["list", "-H", "-o", "name,type"]).await.map_err(|error| {
        Error::Local(format!("{error}. To install ZFS, {}", Distribution::of_host().install_zfs()))
    })
}

fn contains(listing: &str, name: &str) -> bool {
    listing.lines().any(|line| line.split('\t').next() == Some(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_new_or_empty_dataset_of_an_existing_zpool_is_accepted() {
        let listing =
            "tank\tfilesystem\ntank/v\tfilesystem\ntank/vms\tfilesystem\ntank/vms/a\tvolume\n";
        let problem = |dataset| dataset_problem(listing, dataset);
        assert_eq!([problem("tank/new"), problem("tank/v")], [None, None]);
        assert!(problem("tan/new").unwrap().contains("no zpool named tan:"));
        assert!(problem("tank/vms").is_some() && problem("tank/vms/a").is_some());
    }
}
