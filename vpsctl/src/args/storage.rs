//! `vpsctl pool`, `vpsctl volume`, `vpsctl snapshot` and `vpsctl image`.

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};
use drover_proto::v1::{DiskLimits, ImageVisibility};
use drover_types::ImageFormat;

use super::{Detach, Yes, domain::DomainName};
use crate::parse;

#[derive(Debug, Subcommand)]
pub(crate) enum PoolCommand {
    /// List every node's pools with their room, and why one cannot take volumes
    List {
        /// Only those of this node
        #[arg(long, value_name = "NODE", value_parser = parse::node)]
        node: Option<String>,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum VolumeCommand {
    /// List the volumes with their domain, node and pool
    List {
        /// Only those of this domain
        #[arg(long, value_name = "DOMAIN", value_parser = parse::domain)]
        domain: Option<String>,
        /// Only those that no domain has
        #[arg(long, conflicts_with = "domain")]
        unattached: bool,
        /// Only those on this node
        #[arg(long, value_name = "NODE", value_parser = parse::node)]
        node: Option<String>,
        /// Only those in pools of this id
        #[arg(long, value_name = "POOL", value_parser = parse::pool)]
        pool: Option<String>,
    },
    /// Show one volume
    Show(VolumeName),
    /// Create a volume that no domain has yet
    ///
    /// A domain can have a volume of its own node only: --for chooses that node.
    #[command(after_help = "\
Examples:
  vpsctl volume create archive --size 100GiB --for web1
  vpsctl volume attach archive web1")]
    Create(CreateVolumeArgs),
    /// Delete a volume that no domain has, with its data
    Delete {
        #[command(flatten)]
        name: VolumeName,
        #[command(flatten)]
        yes: Yes,
    },
    /// Attach a volume to a domain of its node, as its last disk; the domain may run
    Attach {
        #[command(flatten)]
        name: VolumeName,
        #[command(flatten)]
        domain: DomainName,
        /// The guest may not write to it
        #[arg(long)]
        read_only: bool,
        /// It is an installation medium, such as one made of an ISO image
        #[arg(long)]
        cdrom: bool,
        /// Limits of the disk: iops=…,bps=… with one or both [default: none]
        #[arg(long, value_name = "LIMITS", value_parser = parse::limits)]
        limits: Option<DiskLimits>,
    },
    /// Detach a volume from its domain; it stays on the node with its data
    ///
    /// The guest of a running domain is asked to release the disk: unmount it there first. A guest
    /// that has not released it within a minute keeps it. A Xen guest's mounted disk is refused
    /// if the QEMU guest agent runs there; without the agent, unwritten data can be lost.
    Detach(VolumeName),
}

#[derive(Args, Debug)]
pub(crate) struct VolumeName {
    /// The volume, such as web1-0 or volumes/web1-0
    #[arg(value_name = "VOLUME", value_parser = parse::volume)]
    pub(crate) volume: String,
}

#[derive(Args, Debug)]
#[command(group = clap::ArgGroup::new("content")
    .args(["size", "image"]).required(true).multiple(true))]
pub(crate) struct CreateVolumeArgs {
    #[command(flatten)]
    pub(crate) name: VolumeName,
    /// Its size, a multiple of 1 MiB [default: the image's]
    #[arg(long, value_name = "SIZE", value_parser = parse::disk_bytes)]
    pub(crate) size: Option<u64>,
    /// The image that fills it [default: it is blank]
    #[arg(long, value_name = "IMAGE", value_parser = parse::image)]
    pub(crate) image: Option<String>,
    /// On the node of this domain, so that it can have the volume
    #[arg(long = "for", value_name = "DOMAIN", value_parser = parse::domain)]
    pub(crate) for_domain: Option<String>,
    /// On this node [default: the one with most room]
    #[arg(long, value_name = "NODE", value_parser = parse::node, conflicts_with = "for_domain")]
    pub(crate) node: Option<String>,
    /// In this pool of the node [default: its first]
    #[arg(long, value_name = "POOL", value_parser = parse::pool)]
    pub(crate) pool: Option<String>,
    #[command(flatten)]
    pub(crate) detach: Detach,
}

#[derive(Debug, Subcommand)]
pub(crate) enum SnapshotCommand {
    /// Take a snapshot of all of a domain's disks
    ///
    /// The agent inside a running guest freezes its filesystems meanwhile; without an agent the
    /// snapshot is as after a power cut, and says so. A snapshot stays on the node where it was
    /// taken, and is deleted with its domain.
    Create {
        #[command(flatten)]
        domain: DomainName,
        #[command(flatten)]
        name: SnapshotName,
        #[command(flatten)]
        detach: Detach,
    },
    /// List the snapshots with their domain and node
    List {
        /// Only those of this domain
        #[arg(long, value_name = "DOMAIN", value_parser = parse::domain)]
        domain: Option<String>,
        /// Only those on this node
        #[arg(long, value_name = "NODE", value_parser = parse::node)]
        node: Option<String>,
    },
    /// Show one snapshot
    Show(SnapshotName),
    /// Put a stopped domain's disks back to a snapshot; what they hold now is lost
    Restore {
        #[command(flatten)]
        name: SnapshotName,
        #[command(flatten)]
        yes: Yes,
        #[command(flatten)]
        detach: Detach,
    },
    /// Delete a snapshot; the domain's disks stay as they are
    Delete {
        #[command(flatten)]
        name: SnapshotName,
        #[command(flatten)]
        yes: Yes,
    },
}

#[derive(Args, Debug)]
pub(crate) struct SnapshotName {
    /// The snapshot, such as before-upgrade or snapshots/before-upgrade
    #[arg(value_name = "SNAPSHOT", value_parser = parse::snapshot)]
    pub(crate) snapshot: String,
}

#[derive(Debug, Subcommand)]
pub(crate) enum ImageCommand {
    /// Import an image from a file here, or from a URL that a node fetches
    ///
    /// It goes into a pool of one node; other nodes get it from there when they need it. Ctrl-C or
    /// --timeout ends the import, and nothing of it is kept.
    ///
    /// By default every tenant may install the image, unless it is named like a Xen guest's disk
    /// (web1-xvda). Import a customer's data with --visibility private.
    #[command(after_help = "\
Examples:
  vpsctl image import debian13 --file debian13.qcow2 --sha512 SHA512SUMS
  vpsctl image import debian13 --url https://images.example/debian13.raw --format raw \\
      --sha256 e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855")]
    Import(Box<ImportArgs>),
    /// List the images with the nodes that have a copy
    List,
    /// Show one image
    Show(ImageName),
    /// Change which tenants may list and install an image
    #[command(group = clap::ArgGroup::new("change")
        .args(["visibility", "owner", "no_owner"]).required(true).multiple(true))]
    Set {
        #[command(flatten)]
        name: ImageName,
        #[command(flatten)]
        access: ImageAccessArgs,
        /// Make the provider its owner
        #[arg(long, conflicts_with = "owner")]
        no_owner: bool,
    },
    /// Delete an image; volumes made of it stay as they are
    Delete {
        #[command(flatten)]
        name: ImageName,
        #[command(flatten)]
        yes: Yes,
    },
}

#[derive(Args, Debug)]
pub(crate) struct ImageName {
    /// The image, such as debian13 or images/debian13
    #[arg(value_name = "IMAGE", value_parser = parse::image)]
    pub(crate) image: String,
}

#[derive(Args, Debug)]
#[command(group = clap::ArgGroup::new("source").args(["file", "url"]).required(true))]
pub(crate) struct ImportArgs {
    #[command(flatten)]
    pub(crate) name: ImageName,
    /// The file here
    #[arg(long, value_name = "PATH", value_parser = parse::image_file)]
    pub(crate) file: Option<PathBuf>,
    /// Where the node fetches it, http:// or https://
    #[arg(long, value_name = "URL", value_parser = parse::url)]
    pub(crate) url: Option<String>,
    /// The file's format [default: what a --file begins with, where that leaves no doubt]
    #[arg(long, value_name = "FORMAT")]
    pub(crate) format: Option<Format>,
    /// Check the file's SHA-256: the digits, what sha256sum prints, or a file of either
    #[arg(long, value_name = "SUM")]
    pub(crate) sha256: Option<String>,
    /// Check the file's SHA-512, given likewise
    #[arg(long, value_name = "SUM")]
    pub(crate) sha512: Option<String>,
    /// Onto this node [default: the one with most room]
    #[arg(long, value_name = "NODE", value_parser = parse::node)]
    pub(crate) node: Option<String>,
    /// Into this pool of the node [default: its first]
    #[arg(long, value_name = "POOL", value_parser = parse::pool)]
    pub(crate) pool: Option<String>,
    #[command(flatten)]
    pub(crate) access: ImageAccessArgs,
}

#[derive(Args, Debug, Default)]
pub(crate) struct ImageAccessArgs {
    /// Which tenants may list and install the image
    #[arg(long, value_name = "VISIBILITY")]
    visibility: Option<Visibility>,
    /// The tenant that owns the image; makes it private unless --visibility is given
    #[arg(long, value_name = "TENANT", value_parser = parse::tenant)]
    pub(crate) owner: Option<String>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Visibility {
    /// Every tenant
    Public,
    /// Only its owner; no tenant, if the provider owns it
    Private,
}

impl ImageAccessArgs {
    pub(crate) fn visibility(&self) -> ImageVisibility {
        match (self.visibility, &self.owner) {
            (None, None) => ImageVisibility::Unspecified,
            (Some(Visibility::Public), _) => ImageVisibility::Public,
            _ => ImageVisibility::Private,
        }
    }
}

/// What an image's file is.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum Format {
    /// The disk's bytes as they are
    Raw,
    /// QEMU's qcow2, without backing file, external data file and encryption
    Qcow2,
}

impl Format {
    /// As the type that knows what files of the format begin with.
    pub(crate) fn checked(self) -> ImageFormat {
        match self {
            Self::Raw => ImageFormat::Raw,
            Self::Qcow2 => ImageFormat::Qcow2,
        }
    }
}
