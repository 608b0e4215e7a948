//! `vpsctl backup key`, `target`, `import` and `offline`.

use std::{path::PathBuf, time::Duration};

use clap::{Args, Subcommand};

use super::{Switch, Yes};
use crate::parse;

#[derive(Debug, Subcommand)]
pub(crate) enum KeyCommand {
    /// Write a new master key to a file
    ///
    /// The cluster receives only the public half. Keep copies of the file away from the cluster:
    /// if the cluster is lost, nothing else opens its backups.
    #[command(after_help = "Example:\n  vpsctl backup key create master.key")]
    Create {
        /// The new file, readable only by its owner; an existing file is never overwritten
        #[arg(value_name = "FILE")]
        file: PathBuf,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum TargetCommand {
    /// Add an S3 bucket or a mounted directory as a backup target
    ///
    /// The leader writes, reads and deletes a test object first. A directory must be mounted at
    /// the same path on all nodes and controllers. A target that another cluster writes to is only
    /// read, until `vpsctl cluster take-over`.
    #[command(after_help = "\
Examples:
  vpsctl backup target create offsite --key-file master.key --endpoint https://s3.example.com \\
      --bucket backups --access-key DROVER --secret-key-file s3.secret
  vpsctl backup target create nas --key-file master.key --directory /mnt/backups")]
    Create(Box<CreateTargetArgs>),
    /// List the backup targets
    List,
    /// Change a target's endpoint, credentials or settings; omitted settings are unchanged
    #[command(after_help = "\
Examples:
  vpsctl backup target update offsite --access-key DROVER2 --secret-key-file new.secret
  vpsctl backup target update offsite --verify-interval 1d --keep-deleted 90d")]
    Update(Box<UpdateTargetArgs>),
    /// Remove a target that no domain or plan uses; its content is not deleted
    #[command(after_help = "Example:\n  vpsctl backup target delete nas --forget-backups")]
    Delete {
        #[command(flatten)]
        name: TargetName,
        /// Also forget the backups in it; `backup import` can register them again
        #[arg(long)]
        forget_backups: bool,
        #[command(flatten)]
        yes: Yes,
    },
}

#[derive(Args, Debug)]
pub(crate) struct TargetName {
    /// The target's name, such as offsite
    #[arg(value_name = "TARGET", value_parser = parse::backup_target)]
    pub(crate) backup_target: String,
}

#[derive(Args, Debug)]
pub(crate) struct KeyFile {
    /// The file from `vpsctl backup key create`; its secret half never leaves this machine
    #[arg(long, value_name = "FILE")]
    pub(crate) key_file: PathBuf,
}

#[derive(Args, Debug)]
pub(crate) struct SecretKeyFile {
    /// A file with the S3 secret key [default: the variable DROVER_S3_SECRET_KEY]
    #[arg(long, value_name = "FILE")]
    pub(crate) secret_key_file: Option<PathBuf>,
}

#[derive(Args, Debug)]
pub(crate) struct CreateTargetArgs {
    #[command(flatten)]
    pub(crate) name: TargetName,
    #[command(flatten)]
    pub(crate) key: KeyFile,
    #[command(flatten)]
    pub(crate) settings: TargetSettings,
    #[command(flatten)]
    pub(crate) location: LocationArgs,
    #[command(flatten)]
    pub(crate) nodes: NodeCredentials,
}

#[derive(Args, Debug)]
#[command(next_help_heading = "Credentials for the nodes")]
pub(crate) struct NodeCredentials {
    /// An S3 access key ID that reaches only the nodes' own domains (see "Backup targets" in the
    /// manual); "" gives them the controllers' credentials
    #[arg(long, value_name = "ID")]
    pub(crate) node_access_key: Option<String>,
    /// A file with its secret key
    #[arg(long, value_name = "FILE", requires = "node_access_key")]
    pub(crate) node_secret_key_file: Option<PathBuf>,
}

#[derive(Args, Debug)]
pub(crate) struct TakeOverArgs {
    /// Only this target, which another cluster has written to
    #[arg(long, value_name = "TARGET", value_parser = parse::backup_target)]
    pub(crate) target: Option<String>,
    #[command(flatten)]
    pub(crate) yes: Yes,
}

#[derive(Args, Debug)]
pub(crate) struct UpdateTargetArgs {
    #[command(flatten)]
    pub(crate) name: TargetName,
    /// A new URL of the same bucket's server
    #[arg(long, value_name = "URL")]
    pub(crate) endpoint: Option<String>,
    /// A new S3 access key ID; also replaces the secret key
    #[arg(long, value_name = "ID")]
    pub(crate) access_key: Option<String>,
    #[command(flatten)]
    pub(crate) secret: SecretKeyFile,
    /// New CA certificates (PEM) of the server
    #[arg(long, value_name = "FILE")]
    pub(crate) ca_file: Option<PathBuf>,
    /// The target's master key, so that the cluster can authenticate its stored states; the secret
    /// half never leaves this machine
    #[arg(long, value_name = "FILE")]
    pub(crate) key_file: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) settings: TargetSettings,
    #[command(flatten)]
    pub(crate) nodes: NodeCredentials,
}

#[derive(Args, Debug)]
pub(crate) struct TargetSettings {
    /// How often the newest backup of each domain is verified [default for a new target: 60d]
    #[arg(long, value_name = "DURATION", value_parser = parse::protection::verify_interval)]
    pub(crate) verify_interval: Option<Duration>,
    /// How long the backups of a deleted domain are kept [default for a new target: 30d]
    #[arg(long, value_name = "DURATION", value_parser = parse::protection::keep_deleted)]
    pub(crate) keep_deleted: Option<Duration>,
    /// Store the cluster's own state in the target every hour [default for a new target: on]
    #[arg(long, value_name = "on|off", hide_possible_values = true)]
    pub(crate) cluster_state: Option<Switch>,
}

/// A directory or a bucket.
#[derive(Args, Debug)]
#[command(next_help_heading = "Location")]
#[command(group = clap::ArgGroup::new("location").args(["directory", "endpoint"]).required(true))]
pub(crate) struct LocationArgs {
    /// A mounted directory
    #[arg(long, value_name = "PATH", value_parser = parse::directory, conflicts_with_all = [
        "bucket", "prefix", "region", "access_key", "secret_key_file", "ca_file", "virtual_hosted",
    ])]
    pub(crate) directory: Option<PathBuf>,
    /// The URL of an S3-compatible server, without the bucket
    #[arg(long, value_name = "URL", requires_all = ["bucket", "access_key"])]
    pub(crate) endpoint: Option<String>,
    /// The bucket, which must exist
    #[arg(long, value_name = "NAME")]
    pub(crate) bucket: Option<String>,
    /// A path in the bucket
    #[arg(long, value_name = "PATH")]
    pub(crate) prefix: Option<String>,
    /// The bucket's region [default: us-east-1]
    #[arg(long, value_name = "REGION")]
    pub(crate) region: Option<String>,
    /// The S3 access key ID
    #[arg(long, value_name = "ID")]
    pub(crate) access_key: Option<String>,
    #[command(flatten)]
    pub(crate) secret: SecretKeyFile,
    /// CA certificates (PEM), for a server whose CA is not trusted otherwise
    #[arg(long, value_name = "FILE")]
    pub(crate) ca_file: Option<PathBuf>,
    /// Put the bucket in the host name instead of the path
    #[arg(long)]
    pub(crate) virtual_hosted: bool,
}

#[derive(Args, Debug)]
pub(crate) struct ImportBackupsArgs {
    #[command(flatten)]
    pub(crate) name: TargetName,
    #[command(flatten)]
    pub(crate) key: KeyFile,
    /// Only backups of domains with this name
    #[arg(long, value_name = "DOMAIN", value_parser = parse::domain)]
    pub(crate) domain: Option<String>,
    #[command(flatten)]
    pub(crate) secret: SecretKeyFile,
    /// Where this machine has the target mounted [default: the target's own location]
    #[arg(long, value_name = "PATH", value_parser = parse::directory, conflicts_with = "secret_key_file")]
    pub(crate) directory: Option<PathBuf>,
    /// Also import backups whose key differs from that of the cluster's own backups of their domain
    #[arg(long)]
    pub(crate) trust_new_keys: bool,
}

#[derive(Debug, Subcommand)]
pub(crate) enum OfflineCommand {
    /// List the backups and the stored cluster states in a target
    #[command(after_help = "\
Examples:
  vpsctl backup offline list --key-file master.key --directory /mnt/backups
  vpsctl backup offline list --key-file master.key --endpoint https://s3.example.com \\
      --bucket backups --access-key DROVER --secret-key-file s3.secret")]
    List {
        /// Only backups of domains with this name
        #[arg(long, value_name = "DOMAIN", value_parser = parse::domain)]
        domain: Option<String>,
        #[command(flatten)]
        access: OfflineArgs,
    },
    /// Write one disk of a backup to a sparse raw file
    #[command(after_help = "\
Example:
  vpsctl backup offline extract 6f1c7b0e-8f3c-4c59-9d5e-0d6a3f0c1f1a web1.raw \\
      --key-file master.key --directory /mnt/backups")]
    Extract {
        /// The backup's UUID, as `vpsctl backup offline list` shows it
        #[arg(value_name = "BACKUP", value_parser = parse::target_backup)]
        stored_backup: String,
        /// The new file; an existing file is never overwritten
        #[arg(value_name = "FILE")]
        file: PathBuf,
        /// The disk, counted from 0
        #[arg(long, value_name = "N", default_value_t = 0)]
        disk: usize,
        #[command(flatten)]
        access: OfflineArgs,
    },
    /// Write the cluster's stored state to a file, the input of `drover-controller restore`
    #[command(after_help = "\
Example:
  vpsctl backup offline state cluster.bak --key-file master.key --directory /mnt/backups")]
    State {
        /// The new file; an existing file is never overwritten
        #[arg(value_name = "FILE")]
        file: PathBuf,
        /// The cluster's uid; required if several clusters have written to the target
        #[arg(long, value_name = "UID")]
        cluster: Option<String>,
        /// The state, as `vpsctl backup offline list` shows it [default: the newest that is
        /// authenticated and not from the future]
        #[arg(long, value_name = "NAME")]
        state: Option<String>,
        /// Also accept a state that is not authenticated, and that any node could have forged
        #[arg(long)]
        allow_unauthenticated: bool,
        #[command(flatten)]
        access: OfflineArgs,
    },
}

/// Everything that is needed to read a target.
#[derive(Args, Debug)]
pub(crate) struct OfflineArgs {
    #[command(flatten)]
    pub(crate) key: KeyFile,
    #[command(flatten)]
    pub(crate) location: LocationArgs,
}
