//! `vpsctl backup`.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use drover_types::{MemoryBytes, Vcpus};

use super::{
    Detach, Switch, Yes,
    backup_target::{ImportBackupsArgs, KeyCommand, OfflineCommand, TargetCommand},
    domain::{DomainName, Interfaces, SeedArgs},
};
use crate::parse;

#[derive(Debug, Subcommand)]
pub(crate) enum BackupCommand {
    /// Back up a domain to a backup target, or to a local directory
    ///
    /// Both read the disks from a snapshot. Later backups are incremental: only changed blocks are
    /// transferred, but each backup can be restored on its own.
    #[command(after_help = "\
Examples:
  vpsctl backup create web1                     to the target of its backup policy
  vpsctl backup create web1 --target offsite
  vpsctl backup create web1 /backup/web1        to a directory on this machine")]
    Create(CreateBackupArgs),
    /// List the cluster's backups, or those in a local directory, oldest first
    #[command(after_help = "\
Examples:
  vpsctl backup list --domain web1
  vpsctl backup list /backup/web1")]
    List {
        /// A local backup directory [default: list the cluster's backups]
        #[arg(value_name = "DIR", value_parser = parse::directory)]
        directory: Option<PathBuf>,
        /// Only backups of domains with this name, including deleted ones
        #[arg(long, value_name = "DOMAIN", value_parser = parse::domain, conflicts_with = "directory")]
        domain: Option<String>,
    },
    /// Show one of the cluster's backups
    Show(BackupName),
    /// Restore a backup onto its domain, as a new domain, or as an extra disk
    ///
    /// The cluster's backup replaces the disks of its domain, unless --recreate, --copy or
    /// --extra-disk is given. The disks are replaced only after the whole backup has been read.
    ///
    /// From a local directory, a deleted domain is recreated and started, with its previous
    /// addresses if they are free. An existing domain must be stopped; its disks are overwritten
    /// and their current data is lost.
    #[command(override_usage = "\
vpsctl backup restore [OPTIONS] <BACKUP>
       vpsctl backup restore [OPTIONS] <DIR> <BACKUP> [DOMAIN]")]
    #[command(after_help = "\
Examples with the cluster's backups:
  vpsctl backup restore BACKUP --allow-restart       replace the disks of its running domain
  vpsctl backup restore BACKUP --recreate            bring a deleted domain back
  vpsctl backup restore BACKUP --copy --name web2    create a copy beside the original
  vpsctl backup restore BACKUP --extra-disk          attach disk 0 read-only, to fetch files

Examples with a local directory:
  vpsctl backup restore /backup/web1 web1-20261123-020000              recreate the deleted web1
  vpsctl backup restore /backup/web1 web1-20261123-020000 --name web2  create a copy
  vpsctl backup restore /backup/web1 web1-20261123-020000 web1 --disk 1")]
    Restore(Box<RestoreBackupArgs>),
    /// Switch a domain's scheduled backups on or off, if its plan has a --backup-price
    ///
    /// They are charged while they are on. After they are switched off, the domain's scheduled
    /// backups are deleted in 7 days.
    #[command(after_help = "Example:\n  vpsctl backup schedule web1 on")]
    Schedule {
        #[command(flatten)]
        name: DomainName,
        /// Whether the plan's backups are made
        #[arg(value_name = "on|off")]
        switch: Switch,
    },
    /// Detach and delete the disk that `backup restore --extra-disk` has attached
    #[command(
        after_help = "Unmount the disk in the guest first.\n\nExample:\n  vpsctl backup eject web1"
    )]
    Eject(DomainName),
    /// Delete a backup and the blocks that no other backup uses
    #[command(override_usage = "\
vpsctl backup delete [OPTIONS] <BACKUP>
       vpsctl backup delete [OPTIONS] <DIR> <BACKUP>")]
    #[command(after_help = "\
Examples:
  vpsctl backup delete 6f1c7b0e-8f3c-4c59-9d5e-0d6a3f0c1f1a
  vpsctl backup delete /backup/web1 web1-20261123-020000")]
    Delete {
        #[command(flatten)]
        source: BackupSource,
        #[command(flatten)]
        yes: Yes,
    },
    /// Verify every block of a backup, or of all backups in a local directory
    ///
    /// Exits with status 1 if a block is damaged or missing. Verifying a local directory needs no
    /// controller.
    #[command(override_usage = "\
vpsctl backup verify [OPTIONS] <BACKUP>
       vpsctl backup verify [OPTIONS] <DIR> [BACKUP]")]
    #[command(after_help = "\
Examples:
  vpsctl backup verify 6f1c7b0e-8f3c-4c59-9d5e-0d6a3f0c1f1a
  vpsctl backup verify /backup/web1")]
    Verify {
        #[command(flatten)]
        source: BackupSource,
        /// With DIR: delete damaged blocks, so that the next backup can write them again
        #[arg(long)]
        remove_damaged: bool,
        #[command(flatten)]
        detach: Detach,
    },
    /// Create the master key that protects a backup target
    #[command(subcommand)]
    Key(KeyCommand),
    /// Manage backup targets: S3 buckets and mounted directories
    #[command(subcommand)]
    Target(TargetCommand),
    /// Register the backups in a target that this cluster does not know
    ///
    /// Use it in a new cluster, or after the cluster's state was restored. This machine reads the
    /// target itself, because only the key file opens the backups. It can safely be repeated.
    #[command(after_help = "\
Examples:
  vpsctl backup import offsite --key-file master.key --secret-key-file s3.secret
  vpsctl backup import nas --key-file master.key --domain web1")]
    Import(ImportBackupsArgs),
    /// Read a backup target without a cluster, with only its location and the key file
    #[command(subcommand)]
    Offline(Box<OfflineCommand>),
}

#[derive(Args, Debug)]
pub(crate) struct BackupName {
    /// The backup's UUID, as `vpsctl backup list` shows it
    #[arg(value_name = "BACKUP", value_parser = parse::target_backup)]
    pub(crate) backup: String,
}

/// One of the cluster's backups, or a local directory and optionally a backup in it.
#[derive(Args, Debug)]
pub(crate) struct BackupSource {
    /// The UUID of one of the cluster's backups, or a local backup directory
    #[arg(value_name = "BACKUP|DIR", value_parser = parse::directory)]
    backup_or_directory: PathBuf,
    /// After DIR: the backup, as `vpsctl backup list DIR` shows it
    #[arg(value_name = "BACKUP", value_parser = parse::backup)]
    local_backup: Option<String>,
}

/// The meaning of a [`BackupSource`].
pub(crate) enum BackupPlace {
    /// `backups/{uuid}`.
    Cluster(String),
    /// A directory, and the name of a backup in it if one was given.
    Local(PathBuf, Option<String>),
}

impl BackupSource {
    /// A lone UUID is the cluster's backup, unless a local directory has that name.
    pub(crate) fn place(&self) -> BackupPlace {
        let path = &self.backup_or_directory;
        match path.to_str().map(parse::target_backup) {
            Some(Ok(name)) if self.local_backup.is_none() && !path.is_dir() => {
                BackupPlace::Cluster(name)
            }
            _ => BackupPlace::Local(path.clone(), self.local_backup.clone()),
        }
    }
}

#[derive(Args, Debug)]
pub(crate) struct CreateBackupArgs {
    #[command(flatten)]
    pub(crate) domain: DomainName,
    /// Write the backup to this local directory instead of a target
    #[arg(value_name = "DIR", value_parser = parse::directory, conflicts_with_all = ["backup_target", "detach"])]
    pub(crate) directory: Option<PathBuf>,
    /// With DIR: the backup's name [default: the domain's name followed by the time in UTC]
    #[arg(long, value_name = "NAME", value_parser = parse::backup, requires = "directory", conflicts_with_all = ["backup_target", "detach"])]
    pub(crate) name: Option<String>,
    /// The backup target [default: that of the domain's or its plan's backup policy, or the only
    /// target]
    #[arg(long = "target", value_name = "TARGET", value_parser = parse::backup_target)]
    pub(crate) backup_target: Option<String>,
    #[command(flatten)]
    pub(crate) detach: Detach,
}

#[derive(Args, Debug)]
pub(crate) struct RestoreBackupArgs {
    #[command(flatten)]
    pub(crate) source: BackupSource,
    /// After DIR and BACKUP: the domain to restore [default: the one that was backed up]
    #[arg(value_name = "DOMAIN", value_parser = parse::domain)]
    pub(crate) domain: Option<String>,
    /// A disk, counted from 0. With --extra-disk: the disk to attach [default: 0]. With DIR: restore
    /// only this disk of an existing domain [default: all but the tenant's volumes]
    #[arg(long, value_name = "N", conflicts_with = "new")]
    pub(crate) disk: Option<u32>,
    #[command(flatten)]
    pub(crate) yes: Yes,
    #[command(flatten)]
    pub(crate) mode: RestoreMode,
    #[command(flatten)]
    pub(crate) new: NewDomainArgs,
}

/// How the cluster restores one of its backups.
#[derive(Args, Debug)]
#[command(next_help_heading = "Options for the cluster's backups")]
#[command(group = clap::ArgGroup::new("mode")
    .args(["allow_restart", "recreate", "copy", "extra_disk"]).conflicts_with("local_backup"))]
pub(crate) struct RestoreMode {
    /// Accept a running domain: shut it down once the backup has been read, and start it again
    #[arg(long)]
    pub(crate) allow_restart: bool,
    /// Also restore this volume of the tenant; repeatable [default: such volumes keep their data]
    #[arg(long = "volume", value_name = "VOLUME", value_parser = parse::volume,
        conflicts_with_all = ["local_backup", "recreate", "copy", "extra_disk"])]
    pub(crate) volumes: Vec<String>,
    /// Create the domain again, with the tenant, plan and addresses in the backup
    #[arg(long)]
    pub(crate) recreate: bool,
    /// Create a copy with new MAC and IP addresses; needs --name
    #[arg(long, requires = "new")]
    pub(crate) copy: bool,
    /// Attach one disk of the backup to its domain, read-only; remove it with `backup eject`
    #[arg(long)]
    pub(crate) extra_disk: bool,
    /// Do not wait: print the operation's name
    #[arg(long, conflicts_with = "local_backup")]
    pub(crate) detach: bool,
}

/// How a domain that is created from a backup differs from the one that was backed up.
#[derive(Args, Debug)]
#[command(next_help_heading = "Options for a recreated domain")]
pub(crate) struct NewDomainArgs {
    /// Restore to a new domain with this name
    #[arg(long = "name", value_name = "NAME", value_parser = parse::domain, conflicts_with = "domain")]
    pub(crate) new: Option<String>,
    /// Do not start the domain
    #[arg(long)]
    pub(crate) stopped: bool,
    /// Place the domain on this node [default: chosen by the scheduler]
    #[arg(long, value_name = "NODE", value_parser = parse::node)]
    pub(crate) node: Option<String>,
    /// Place and keep the domain in this location [default: the location in the backup]
    #[arg(long, value_name = "LOCATION", value_parser = parse::location)]
    pub(crate) location: Option<String>,
    /// Create its disks in this pool [default: the pool names in the backup]
    #[arg(long, value_name = "POOL", value_parser = parse::pool)]
    pub(crate) pool: Option<String>,
    /// Give the domain to this tenant [default: the tenant in the backup, unless it was deleted]
    #[arg(long, value_name = "TENANT", value_parser = parse::tenant)]
    pub(crate) tenant: Option<String>,
    /// Bill the domain by this plan [default: the plan in the backup, unless it was deleted]
    #[arg(long, value_name = "PLAN", value_parser = parse::plan, conflicts_with = "local_backup")]
    pub(crate) plan: Option<String>,
    /// With DIR: memory [default: from the backup]
    #[arg(long, value_name = "SIZE", value_parser = parse::memory)]
    pub(crate) memory: Option<MemoryBytes>,
    /// With DIR: virtual CPUs [default: from the backup]
    #[arg(long, value_name = "N", value_parser = parse::vcpus)]
    pub(crate) vcpus: Option<Vcpus>,
    #[command(flatten)]
    pub(crate) interfaces: Interfaces,
    /// With DIR: let cloud-init run the user data of the backup again, as at the first boot
    #[arg(long, conflicts_with = "user_data")]
    pub(crate) run_user_data: bool,
    #[command(flatten)]
    pub(crate) seed: SeedArgs,
}

impl NewDomainArgs {
    /// The first flag given that applies only to a new domain.
    pub(crate) fn given(&self) -> Option<&'static str> {
        let flags = [
            (self.stopped, "--stopped"),
            (self.node.is_some(), "--node"),
            (self.location.is_some(), "--location"),
            (self.pool.is_some(), "--pool"),
            (self.tenant.is_some(), "--tenant"),
            (self.plan.is_some(), "--plan"),
        ];
        flags
            .into_iter()
            .find_map(|(given, flag)| given.then_some(flag))
            .or_else(|| self.local_only())
    }

    /// The first flag given that applies only to a backup in a local directory.
    pub(crate) fn local_only(&self) -> Option<&'static str> {
        let SeedArgs { cloud_init, ssh_key, user_data, host_name } = &self.seed;
        let flags = [
            (self.memory.is_some(), "--memory"),
            (self.vcpus.is_some(), "--vcpus"),
            (!self.interfaces.0.is_empty(), "--net, --network"),
            (self.run_user_data, "--run-user-data"),
            (*cloud_init, "--cloud-init"),
            (!ssh_key.is_empty(), "--ssh-key"),
            (user_data.is_some(), "--user-data"),
            (host_name.is_some(), "--host-name"),
        ];
        flags.into_iter().find_map(|(given, flag)| given.then_some(flag))
    }
}
