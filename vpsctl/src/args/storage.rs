//! `vpsctl pool`, `vpsctl volume`, `vpsctl snapshot` and `vpsctl image`.

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};
use drover_proto::v1::{DiskLimits, ImageVisibility};
use drover_types::ImageFormat;

use super::{
    Detach, Yes,
    catalog::{CatalogCommand, ImageDetailsArgs, PullArgs},
    domain::DomainName,
    firewall::Switch,
};
use crate::parse;

#[derive(Debug, Subcommand)]
pub(crate) enum PoolCommand {
    /// List storage pools with their capacity and health
    List {
        /// Only pools on this node
        #[arg(long, value_name = "NODE", value_parser = parse::node)]
        node: Option<String>,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum VolumeCommand {
    /// List the volumes with their domain, node and pool
    List {
        /// Only volumes of this domain
        #[arg(long, value_name = "DOMAIN", value_parser = parse::domain)]
        domain: Option<String>,
        /// Only volumes that are not attached to a domain
        #[arg(long, conflicts_with = "domain")]
        unattached: bool,
        /// Only volumes on this node
        #[arg(long, value_name = "NODE", value_parser = parse::node)]
        node: Option<String>,
        /// Only volumes in pools with this name
        #[arg(long, value_name = "POOL", value_parser = parse::pool)]
        pool: Option<String>,
    },
    /// Show one volume
    Show(VolumeName),
    /// Create a volume, which is unattached without --attach
    ///
    /// A volume can be attached only to a domain on the same node: use --for to select that node.
    /// A tenant's volume is copied to any node of its location instead. With a tenant's token, the
    /// name gets the prefix TENANT--.
    #[command(after_help = "\
Examples:
  vpsctl volume create archive --size 100GiB --for web1
  vpsctl volume attach archive web1")]
    Create(CreateVolumeArgs),
    /// Grow a volume, whether or not it is attached
    Resize {
        #[command(flatten)]
        name: VolumeName,
        /// The new size; whole GiB for a tenant's volume
        #[arg(long, value_name = "SIZE", value_parser = parse::disk_bytes)]
        size: u64,
        #[command(flatten)]
        detach: Detach,
    },
    /// Delete an unattached volume and its data
    Delete {
        #[command(flatten)]
        name: VolumeName,
        #[command(flatten)]
        yes: Yes,
    },
    /// Attach a volume as the last disk of a domain on the same node; supports hot-plug
    Attach {
        #[command(flatten)]
        name: VolumeName,
        #[command(flatten)]
        domain: DomainName,
        /// Attach it read-only
        #[arg(long)]
        read_only: bool,
        /// Attach it as installation media (ISO)
        #[arg(long)]
        cdrom: bool,
        /// The disk's controller [default: like that of the domain's first disk]
        #[arg(long, value_name = "BUS", conflicts_with = "cdrom")]
        bus: Option<super::devices::BusChoice>,
        /// I/O limits: iops=…, bps=… or both, comma-separated [default: none]
        #[arg(long, value_name = "LIMITS", value_parser = parse::limits)]
        limits: Option<DiskLimits>,
    },
    /// Detach a volume from its domain; it stays on the node with its data
    ///
    /// Unmount the disk in a running guest first. If the guest does not release it within a minute,
    /// it stays attached. For a Xen guest, detaching a mounted disk is rejected if the QEMU guest
    /// agent is running; without the agent, unwritten data can be lost.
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
    /// Size, a multiple of 1 MiB, or of 1 GiB for a tenant [default: the image's size]
    #[arg(long, value_name = "SIZE", value_parser = parse::disk_bytes)]
    pub(crate) size: Option<u64>,
    /// The image to copy into the volume [default: a blank volume]
    #[arg(long, value_name = "IMAGE", value_parser = parse::image)]
    pub(crate) image: Option<String>,
    /// Create it on this domain's node
    #[arg(long = "for", value_name = "DOMAIN", value_parser = parse::domain)]
    pub(crate) for_domain: Option<String>,
    /// Also attach it to that domain; if that fails, the volume is deleted again
    #[arg(long, requires = "for_domain")]
    pub(crate) attach: bool,
    /// The owner of a volume that outlives its domains [default: the token's tenant]
    #[arg(long, value_parser = parse::tenant)]
    pub(crate) tenant: Option<String>,
    /// The location of a tenant's volume [default: the only one]
    #[arg(long, value_parser = parse::location, conflicts_with = "for_domain")]
    pub(crate) location: Option<String>,
    /// Create it on this node [default: the node with the most free space]
    #[arg(long, value_name = "NODE", value_parser = parse::node, conflicts_with = "for_domain")]
    pub(crate) node: Option<String>,
    /// The storage pool [default: the node's first pool]
    #[arg(long, value_name = "POOL", value_parser = parse::pool)]
    pub(crate) pool: Option<String>,
    #[command(flatten)]
    pub(crate) detach: Detach,
}

#[derive(Debug, Subcommand)]
pub(crate) enum SnapshotCommand {
    /// Take a snapshot of all of a domain's disks
    ///
    /// The QEMU guest agent freezes a running guest's filesystems during the snapshot. Without the
    /// agent the snapshot is only crash-consistent. A snapshot follows its domain to another
    /// node in the background, and is deleted with its domain.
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
        /// Only snapshots of this domain
        #[arg(long, value_name = "DOMAIN", value_parser = parse::domain)]
        domain: Option<String>,
        /// Only snapshots on this node
        #[arg(long, value_name = "NODE", value_parser = parse::node)]
        node: Option<String>,
    },
    /// Show one snapshot
    Show(SnapshotName),
    /// Revert a domain's disks to a snapshot; their current data is lost
    Restore {
        #[command(flatten)]
        name: SnapshotName,
        /// Power a running domain off first, and start it again afterwards
        #[arg(long)]
        allow_restart: bool,
        /// Also revert this volume of the tenant; repeatable [default: such volumes keep their data]
        #[arg(long = "volume", value_name = "VOLUME", value_parser = parse::volume)]
        volumes: Vec<String>,
        #[command(flatten)]
        yes: Yes,
        #[command(flatten)]
        detach: Detach,
    },
    /// Delete a snapshot; the domain's disks are not affected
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
    /// Import an image from a local file or a URL
    ///
    /// The image is stored in a pool on one node, and other nodes copy it on demand. Ctrl-C or
    /// --timeout aborts the import and discards the partial image.
    ///
    /// The image is private. To offer it to all tenants, add --visibility public.
    #[command(after_help = "\
Examples:
  vpsctl image import debian13 --file debian13.qcow2 --sha512 SHA512SUMS --visibility public
  vpsctl image import debian13 --url https://images.example/debian13.raw --format raw \\
      --sha256 e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855")]
    Import(Box<ImportArgs>),
    /// Import the current version of an image in the catalogue
    ///
    /// The version gets a name with the date, and the entry's name points to the newest version
    /// wherever an image is named. The first version is public. Nothing is downloaded if the published checksum is unchanged.
    #[command(after_help = "\
Examples:
  vpsctl image pull debian-13
  vpsctl domain create web1 --memory 1GiB --disk image=debian-13,size=10GiB")]
    Pull(PullArgs),
    /// List the images that can be pulled, or change the catalogue
    Catalog {
        #[command(subcommand)]
        command: Option<CatalogCommand>,
    },
    /// Create an image from a disk of a snapshot
    ///
    /// The image is private to the tenant of the snapshot's domain, unless you use --visibility or
    /// --owner. It contains everything on the disk, including keys and passwords.
    Create(Box<CreateImageArgs>),
    /// Create an image from the first disk of a running or stopped domain
    ///
    /// The image is private to the domain's tenant. It contains everything on the disk, including
    /// keys and passwords. The cluster finishes the copy even if this command is interrupted.
    #[command(after_help = "Example:\n  vpsctl image capture web-template --domain web1")]
    Capture {
        #[command(flatten)]
        name: ImageName,
        /// The domain to copy
        #[arg(long, value_parser = parse::domain)]
        domain: String,
        #[command(flatten)]
        detach: Detach,
    },
    /// List the images with the nodes that have a copy
    List,
    /// Show one image
    Show(ImageName),
    /// Change an image's details, or which tenants may list and install it
    Set(Box<SetImageArgs>),
    /// Delete an image; volumes created from it are not affected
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
    /// A local file to upload
    #[arg(long, value_name = "PATH", value_parser = parse::image_file)]
    pub(crate) file: Option<PathBuf>,
    /// An http:// or https:// URL for the node to download
    #[arg(long, value_name = "URL", value_parser = parse::url)]
    pub(crate) url: Option<String>,
    /// Accept only this format [default: detected from the content]
    #[arg(long, value_name = "FORMAT")]
    pub(crate) format: Option<Format>,
    /// The disk to import from a tar or OVA archive that has several
    #[arg(long, value_name = "NAME", conflicts_with = "format", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub(crate) member: Option<String>,
    /// Expected SHA-256: a hex digest, a line of sha256sum output, or a checksum file
    #[arg(long, value_name = "SUM")]
    pub(crate) sha256: Option<String>,
    /// Expected SHA-512, in the same forms as --sha256
    #[arg(long, value_name = "SUM")]
    pub(crate) sha512: Option<String>,
    /// Store it on this node [default: the node with the most free space]
    #[arg(long, value_name = "NODE", value_parser = parse::node)]
    pub(crate) node: Option<String>,
    /// The storage pool [default: the node's first pool]
    #[arg(long, value_name = "POOL", value_parser = parse::pool)]
    pub(crate) pool: Option<String>,
    #[command(flatten)]
    pub(crate) access: ImageAccessArgs,
    #[command(flatten)]
    pub(crate) details: ImageDetailsArgs,
}

#[derive(Args, Debug)]
pub(crate) struct CreateImageArgs {
    #[command(flatten)]
    pub(crate) name: ImageName,
    /// The snapshot to copy
    #[arg(long, value_name = "SNAPSHOT", value_parser = parse::snapshot)]
    pub(crate) snapshot: String,
    /// The index of the disk, from 0
    #[arg(long, value_name = "N", default_value = "0", value_parser = parse::number)]
    pub(crate) disk: u32,
    #[command(flatten)]
    pub(crate) access: ImageAccessArgs,
    #[command(flatten)]
    pub(crate) details: ImageDetailsArgs,
}

#[derive(Args, Debug)]
#[command(group = clap::ArgGroup::new("change").required(true).multiple(true).args([
    "visibility", "owner", "no_owner", "hidden", "retired",
    "title", "os_family", "default_user", "min_disk", "firmware", "disk_bus", "interface_model",
]))]
pub(crate) struct SetImageArgs {
    #[command(flatten)]
    pub(crate) name: ImageName,
    #[command(flatten)]
    pub(crate) access: ImageAccessArgs,
    /// Make the provider its owner
    #[arg(long, conflicts_with = "owner")]
    pub(crate) no_owner: bool,
    /// Omit the image from tenants' lists; it can still be installed by name
    #[arg(long, value_name = "on|off")]
    pub(crate) hidden: Option<Switch>,
    /// Refuse new installations; existing domains are not affected
    #[arg(long, value_name = "on|off")]
    pub(crate) retired: Option<Switch>,
    #[command(flatten)]
    pub(crate) details: ImageDetailsArgs,
}

#[derive(Args, Debug, Default)]
pub(crate) struct ImageAccessArgs {
    /// Which tenants may list and install the image; a new image is private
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

/// The format of an image file.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum Format {
    /// A raw disk image or ISO file
    Raw,
    /// QEMU qcow2, without a backing file, external data file or encryption
    Qcow2,
}

impl Format {
    /// Converts to the shared type, which can validate a file's header.
    pub(crate) fn checked(self) -> ImageFormat {
        match self {
            Self::Raw => ImageFormat::Raw,
            Self::Qcow2 => ImageFormat::Qcow2,
        }
    }
}
