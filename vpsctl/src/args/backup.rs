//! `vpsctl backup`.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use drover_types::{MemoryBytes, Vcpus};

use super::{
    Yes,
    domain::{DomainName, Interfaces, SeedArgs},
};
use crate::parse;

#[derive(Debug, Subcommand)]
pub(crate) enum BackupCommand {
    /// Back up a domain's disks and specification to a local directory
    ///
    /// Reads the disks from a temporary snapshot. Later backups are incremental: only changed
    /// blocks are transferred, but each backup can be restored on its own.
    #[command(after_help = "\
Examples:
  vpsctl backup create web1 /backup/web1
  vpsctl backup list /backup/web1
  vpsctl backup restore /backup/web1 web1-20261123-020000")]
    Create(CreateBackupArgs),
    /// List the backups in a directory, oldest first
    List(Directory),
    /// Restore a domain from a backup
    ///
    /// A deleted domain is recreated and started, with its previous addresses if they are free. An
    /// existing domain must be stopped; its disks are overwritten and their current data is lost.
    #[command(after_help = "\
Examples:
  vpsctl backup restore /backup/web1 web1-20261123-020000              recreate the deleted web1
  vpsctl backup restore /backup/web1 web1-20261123-020000 --name web2  create a copy
  vpsctl backup restore /backup/web1 web1-20261123-020000 web1 --disk 1")]
    Restore(Box<RestoreBackupArgs>),
    /// Delete a backup and the blocks that no other backup uses
    Delete {
        #[command(flatten)]
        directory: Directory,
        #[command(flatten)]
        name: BackupName,
    },
    /// Verify the checksum of every block in one backup or all backups
    ///
    /// Works without a controller. Exits with status 1 if a block is damaged or missing.
    Verify {
        #[command(flatten)]
        directory: Directory,
        /// The backup to verify [default: all]
        #[arg(value_name = "BACKUP", value_parser = parse::backup)]
        backup: Option<String>,
        /// Delete damaged blocks, so that the next backup can write them again
        #[arg(long)]
        remove_damaged: bool,
    },
}

#[derive(Args, Debug)]
pub(crate) struct Directory {
    /// The backup directory
    #[arg(value_name = "DIR", value_parser = parse::directory)]
    pub(crate) directory: PathBuf,
}

#[derive(Args, Debug)]
pub(crate) struct BackupName {
    /// The backup, as 'vpsctl backup list' shows it
    #[arg(value_name = "BACKUP", value_parser = parse::backup)]
    pub(crate) backup: String,
}

#[derive(Args, Debug)]
pub(crate) struct CreateBackupArgs {
    #[command(flatten)]
    pub(crate) domain: DomainName,
    #[command(flatten)]
    pub(crate) directory: Directory,
    /// The backup's name [default: the domain's name followed by the time in UTC]
    #[arg(long, value_name = "NAME", value_parser = parse::backup)]
    pub(crate) name: Option<String>,
}

#[derive(Args, Debug)]
pub(crate) struct RestoreBackupArgs {
    #[command(flatten)]
    pub(crate) directory: Directory,
    #[command(flatten)]
    pub(crate) name: BackupName,
    /// The domain to restore [default: the one that was backed up]
    #[arg(value_name = "DOMAIN", value_parser = parse::domain)]
    pub(crate) domain: Option<String>,
    /// Restore only this disk of an existing domain, counted from 0 [default: all disks]
    #[arg(long, value_name = "N", conflicts_with = "new")]
    pub(crate) disk: Option<u32>,
    #[command(flatten)]
    pub(crate) yes: Yes,
    #[command(flatten)]
    pub(crate) new: NewDomainArgs,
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
    /// Create its disks in this pool [default: the pool names in the backup]
    #[arg(long, value_name = "POOL", value_parser = parse::pool)]
    pub(crate) pool: Option<String>,
    /// Memory [default: from the backup]
    #[arg(long, value_name = "SIZE", value_parser = parse::memory)]
    pub(crate) memory: Option<MemoryBytes>,
    /// Virtual CPUs [default: from the backup]
    #[arg(long, value_name = "N", value_parser = parse::vcpus)]
    pub(crate) vcpus: Option<Vcpus>,
    #[command(flatten)]
    pub(crate) interfaces: Interfaces,
    /// Let cloud-init run the user data of the backup again, as at the first boot
    #[arg(long, conflicts_with = "user_data")]
    pub(crate) run_user_data: bool,
    #[command(flatten)]
    pub(crate) seed: SeedArgs,
}

impl NewDomainArgs {
    /// The first flag given that applies only to a new domain.
    pub(crate) fn given(&self) -> Option<&'static str> {
        let SeedArgs { cloud_init, ssh_key, user_data, host_name } = &self.seed;
        let flags = [
            (self.stopped, "--stopped"),
            (self.node.is_some(), "--node"),
            (self.pool.is_some(), "--pool"),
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
