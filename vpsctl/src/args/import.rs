//! `vpsctl domain import`.

use std::{path::PathBuf, time::Duration};

use clap::{Args, ValueEnum};
use drover_types::{MemoryBytes, TimeZone};

use super::{GuestKind, PlatformKind, Switch};
use crate::{
    guest_import::{
        Content, GuestAddress, GuestBus, GuestMac, GuestModel, GuestNetwork, GuestUuid,
    },
    parse,
};

#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  vpsctl domain import web1 --network lan --dry-run      check a guest of this host
  vpsctl domain import web1 --network lan                copy its disks while it runs
  vpsctl domain import web1 --network lan --stop-source --start
  vpsctl domain import appliance.ova --network lan --address new --start
  vpsctl domain import 100 --disk-bus virtio --interface-model virtio --dry-run
  vpsctl domain import export.xva --network lan --address 192.0.2.10
  vpsctl domain import --all --guest-list guests.csv --network lan --stop-source --start")]
pub(crate) struct ImportDomainArgs {
    /// A file (libvirt XML, a Proxmox VM configuration, OVA, OVF, XVA or xl.cfg), or the name or number
    /// of a guest on this host
    #[arg(value_name = "FILE|GUEST", required_unless_present = "all")]
    pub(crate) guests: Vec<String>,
    /// Import every guest of this host, and continue after failures
    #[arg(long, conflicts_with = "guests")]
    pub(crate) all: bool,
    /// The platform of this host [default: the one whose tools are installed]
    #[arg(long, value_name = "PLATFORM")]
    pub(crate) from: Option<SourcePlatform>,
    /// Run all checks and change nothing; -o json also prints the domain's specification
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Shut the source down after the first pass, and finish the import
    #[arg(long)]
    pub(crate) stop_source: bool,
    /// How long the source has to shut down; it is never powered off
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = parse::grace)]
    pub(crate) grace: Duration,
    /// Confirm that the source is shut down, where this machine cannot tell
    #[arg(long, conflicts_with = "stop_source")]
    pub(crate) source_stopped: bool,
    /// Start the domain after the import. Of several guests, only those that were running start
    #[arg(long)]
    pub(crate) start: bool,
    /// Import a guest although a check predicts that it will not boot or will have no network
    #[arg(long)]
    pub(crate) force: bool,
    /// A CSV file with the columns guest, name, tenant, plan, external_id, addresses, networks and macs.
    /// Its cells override the flags, and guests without a row are skipped
    #[arg(long, value_name = "FILE")]
    pub(crate) guest_list: Option<PathBuf>,
    /// The domain's name [default: the name in the configuration]
    #[arg(long, value_name = "DOMAIN", value_parser = parse::domain)]
    pub(crate) name: Option<String>,
    /// The tenant that owns the domain
    #[arg(long, value_parser = parse::tenant)]
    pub(crate) tenant: Option<String>,
    /// The plan for billing and limits; the guest keeps its size
    #[arg(long, value_parser = parse::plan)]
    pub(crate) plan: Option<String>,
    /// The ID of this VPS in the billing system
    #[arg(long, value_name = "TEXT")]
    pub(crate) external_id: Option<String>,
    /// Attach all interfaces, or interface N, to this network, keeping their addresses; may be
    /// repeated [default: the bridges in the configuration]
    #[arg(long, value_name = "[N=]NETWORK")]
    pub(crate) network: Vec<GuestNetwork>,
    /// An address of interface N (default 0) that the configuration does not list; may be repeated.
    /// `new` lets --network assign an address of each family (IPv4, IPv6) that the
    /// network has and no other --address gives; you then configure them in the guest
    #[arg(long, value_name = "[N=]ADDRESS|new")]
    pub(crate) address: Vec<GuestAddress>,
    /// The MAC address of interface N (default 0), or `new` to generate one; may be repeated
    /// [default: the one in the configuration, or else the one that the guest's network settings name]
    #[arg(long, value_name = "[N=]MAC|new")]
    pub(crate) mac: Vec<GuestMac>,
    /// Import interface N although it is disconnected on the source; its link is then up. May be
    /// repeated
    #[arg(long, value_name = "N")]
    pub(crate) connect_interface: Vec<usize>,
    /// The network card of all interfaces, or of interface N; may be repeated [default: as configured,
    /// or else the nearest that the guest supports]
    #[arg(long, value_name = "[N=]virtio|e1000")]
    pub(crate) interface_model: Vec<GuestModel>,
    /// The controller of all disks, or of one; may be repeated [default: as configured, or else the
    /// nearest that the guest supports]
    #[arg(long, value_name = "[NAME=]virtio|scsi|sata")]
    pub(crate) disk_bus: Vec<GuestBus>,
    /// The system UUID that the guest sees, or `new` for a second copy of a guest [default: as
    /// configured]
    #[arg(long, value_name = "UUID|new")]
    pub(crate) smbios_uuid: Option<GuestUuid>,
    /// Read the TPM's state from this file, device or directory of swtpm [default: as configured]
    #[arg(long, value_name = "PATH")]
    pub(crate) tpm_state: Option<PathBuf>,
    /// The domain's memory, such as 2GiB [default: as configured]
    #[arg(long, value_name = "SIZE", value_parser = parse::memory)]
    pub(crate) memory: Option<MemoryBytes>,
    /// Anti-spoofing: drop the guest's packets from any other address [default: on]
    #[arg(long, value_name = "on|off", hide_possible_values = true)]
    pub(crate) source_check: Option<Switch>,
    /// Read a disk from this file or device; may be repeated. An extension such as .qcow2 or .raw
    /// overrides the format in the configuration. A CD becomes a read-only disk
    #[arg(long, value_name = "NAME=PATH", value_parser = disk)]
    pub(crate) disk: Vec<(String, Content)>,
    /// Leave this disk out; may be repeated
    #[arg(long, value_name = "NAME")]
    pub(crate) skip_disk: Vec<String>,
    /// Leave the guest's firewall out, so that the domain accepts all traffic until you add rules
    #[arg(long)]
    pub(crate) skip_firewall: bool,
    /// A directory with backing files that the configuration does not list; may be repeated
    #[arg(long, value_name = "DIR", value_parser = parse::directory)]
    pub(crate) backing_dir: Vec<PathBuf>,
    /// The devices that a Xen guest gets [default: xen; for an exported HVM guest, virtio]
    #[arg(long)]
    pub(crate) platform: Option<PlatformKind>,
    /// The guest's operating system; `windows` also states that it has virtio drivers [default: found
    /// on its disks]
    #[arg(long, value_name = "SYSTEM")]
    pub(crate) guest: Option<GuestKind>,
    /// Time zone of the hardware clock [default: as configured; for local time, this machine's]
    #[arg(long, value_name = "ZONE", value_parser = parse::time_zone)]
    pub(crate) clock_zone: Option<TimeZone>,
    /// Storage pool for the disks [default: the node's first pool]
    #[arg(long, value_name = "POOL", value_parser = parse::pool)]
    pub(crate) pool: Option<String>,
    /// Place the domain on this node [default: chosen by the scheduler]
    #[arg(long, value_name = "NODE", value_parser = parse::node)]
    pub(crate) node: Option<String>,
}

/// A platform whose guests can be listed.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum SourcePlatform {
    /// Also VirtFusion, SolusVM and Virtualizor; uses virsh
    Libvirt,
    /// Uses qm and pvesm
    Proxmox,
    /// Uses xl and /etc/xen
    Xen,
}

fn disk(text: &str) -> Result<(String, Content), String> {
    match text.split_once('=') {
        Some((name, path)) if !name.is_empty() && !path.is_empty() => {
            Ok((name.to_owned(), Content::File(path.into())))
        }
        _ => Err("expected a disk's name and a path, such as vda=web1.qcow2".to_owned()),
    }
}
