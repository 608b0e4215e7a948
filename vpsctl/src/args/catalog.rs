//! `vpsctl image pull`, `vpsctl image catalog`, and the flags for an image's details.

use std::time::Duration;

use clap::{Args, Subcommand};
use drover_proto::v1::{Firmware, ImageDetails};

use super::{devices::DeviceArgs, domain::FirmwareChoice};
use crate::parse;

#[derive(Debug, Subcommand)]
pub(crate) enum CatalogCommand {
    /// List the entries with their current version (the default)
    List,
    /// Define an entry, or replace one; it overrides a built-in entry with the same name
    #[command(after_help = "\
Examples:
  vpsctl image catalog define shop --url https://images.example/shop.qcow2.xz \\
      --checksum-url https://images.example/SHA256SUMS --title 'Web shop' --min-disk 20GiB")]
    Define(Box<DefineEntryArgs>),
    /// Delete an entry that you have defined; its images remain
    Delete(EntryName),
    /// Change the mirror, the scheduled refresh or the number of old versions
    #[command(group = clap::ArgGroup::new("change")
        .args(["mirror", "refresh", "keep"]).required(true).multiple(true))]
    Set {
        /// Read built-in entries from URL/HOST/PATH instead of https://HOST/PATH, or none
        #[arg(long, value_name = "URL", value_parser = parse::or_none(parse::url))]
        mirror: Option<String>,
        /// Pull every entry that has been pulled again at this interval, such as 1d, or none
        #[arg(long, value_name = "INTERVAL", value_parser = parse::or_none(parse::lifetime))]
        refresh: Option<Duration>,
        /// Keep this many old versions of each entry; a pull deletes the others
        #[arg(long, value_name = "N", value_parser = parse::number)]
        keep: Option<u32>,
    },
}

#[derive(Args, Debug)]
pub(crate) struct EntryName {
    /// The catalogue entry, such as debian-13
    #[arg(value_name = "ENTRY", value_parser = parse::catalog_entry)]
    pub(crate) entry: String,
}

#[derive(Args, Debug)]
pub(crate) struct PullArgs {
    #[command(flatten)]
    pub(crate) name: EntryName,
    /// Store it on this node [default: the node with the most free space]
    #[arg(long, value_name = "NODE", value_parser = parse::node)]
    pub(crate) node: Option<String>,
    /// The storage pool [default: the node's first pool]
    #[arg(long, value_name = "POOL", value_parser = parse::pool)]
    pub(crate) pool: Option<String>,
}

#[derive(Args, Debug)]
pub(crate) struct DefineEntryArgs {
    #[command(flatten)]
    pub(crate) name: EntryName,
    /// The image's URL; a * in the file name selects the highest version in the directory
    #[arg(long, value_name = "URL", value_parser = parse::url)]
    pub(crate) url: String,
    /// The URL of a file with its SHA-256 or SHA-512; a * stands for the same version
    #[arg(long, value_name = "URL", value_parser = parse::url)]
    pub(crate) checksum_url: String,
    #[command(flatten)]
    pub(crate) details: ImageDetailsArgs,
}

#[derive(Args, Debug, Default)]
pub(crate) struct ImageDetailsArgs {
    /// A human-readable name for the image
    #[arg(long, value_name = "TEXT")]
    title: Option<String>,
    /// The operating system, such as debian; windows, freebsd and other select the domains' guest system
    #[arg(long, value_name = "FAMILY")]
    os_family: Option<String>,
    /// The account that receives the SSH keys
    #[arg(long, value_name = "USER")]
    default_user: Option<String>,
    /// The smallest disk that the image may be installed on, or none
    #[arg(long, value_name = "SIZE", value_parser = parse::or_none(parse::disk_bytes))]
    min_disk: Option<u64>,
    /// The default firmware of domains that are installed from the image
    #[arg(long, value_name = "FIRMWARE")]
    firmware: Option<FirmwareChoice>,
    #[command(flatten)]
    devices: DeviceArgs,
}

impl ImageDetailsArgs {
    /// The details, if any flag is given.
    pub(crate) fn given(&self) -> Option<ImageDetails> {
        self.paths().next().map(|_| ImageDetails {
            title: self.title.clone().unwrap_or_default(),
            os_family: self.os_family.clone().unwrap_or_default(),
            default_user: self.default_user.clone().unwrap_or_default(),
            disk_bytes_min: self.min_disk.unwrap_or_default(),
            firmware: self.firmware.map(Firmware::from).unwrap_or_default().into(),
            disk_bus: self.devices.bus().unwrap_or_default().into(),
            interface_model: self.devices.model().unwrap_or_default().into(),
        })
    }

    /// The update mask of the flags that are given.
    pub(crate) fn paths(&self) -> impl Iterator<Item = &'static str> {
        let paths = [
            self.title.as_ref().map(|_| "details.title"),
            self.os_family.as_ref().map(|_| "details.os_family"),
            self.default_user.as_ref().map(|_| "details.default_user"),
            self.min_disk.map(|_| "details.disk_bytes_min"),
            self.firmware.map(|_| "details.firmware"),
            self.devices.bus().map(|_| "details.disk_bus"),
            self.devices.model().map(|_| "details.interface_model"),
        ];
        paths.into_iter().flatten()
    }
}
