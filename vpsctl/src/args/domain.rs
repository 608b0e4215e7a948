//! `vpsctl domain`.

use std::{path::PathBuf, time::Duration};

use clap::{ArgMatches, Args, FromArgMatches, Subcommand, ValueEnum};
use drover_proto::v1::{
    BootOrder, Disk, DiskBus, DiskLimits, DiskResize, Firmware, GuestSystem, InterfaceModel,
    NetworkInterface,
};
use drover_types::{CD_DRIVES, MemoryBytes, TimeZone, Vcpus};

use super::{
    Detach, Limits, PlacementArgs, ProtectionArgs, Yes,
    devices::{self, DeviceArgs, Selected},
    firewall::Switch,
};
use crate::{
    guest_import::{Content, GuestAddress},
    parse,
};

#[derive(Debug, Subcommand)]
pub(crate) enum DomainCommand {
    /// Create a domain on a node and start it
    ///
    /// The domain boots from its first disk unless --kernel is given. If that disk is blank and
    /// there is no --cdrom or --kernel, the domain is left stopped.
    #[command(after_help = "\
Examples:
  vpsctl domain create web1 --memory 1GiB --disk image=debian13,size=10GiB --network lan \\
      --ssh-key ~/.ssh/id_ed25519.pub
  vpsctl domain create db1 --memory 4GiB --disk image=debian13,size=10GiB,pool=ssd \\
      --disk size=100GiB,iops=2000,bps=200MiB --user-data db.yaml
  vpsctl domain create tiny --memory 256MiB --kernel /var/lib/drover/boot/vmlinuz \\
      --initramfs /var/lib/drover/boot/initramfs.img --net address=10.78.0.11
  vpsctl domain create win1 --memory 4GiB --disk size=60GiB --firmware uefi --guest windows \\
      --cdrom windows --cdrom virtio-win
  vpsctl domain create old1 --memory 1GiB --disk size=20GiB --cdrom installer --guest other \\
      --firmware bios --network lan --disk-bus sata --interface-model e1000
  vpsctl domain create big --memory 64GiB --vcpus 8 --disk image=debian13 --dry-run")]
    Create(Box<CreateArgs>),
    /// Move guests in from libvirt, Proxmox VE, Xen, an OVA or an XVA, with short downtime
    ///
    /// Copies the disks while the source runs. Once the source has stopped, it sends only the
    /// changes. Run the same command again to resume or to finish an import.
    Import(Box<super::ImportDomainArgs>),
    /// Import a Xen guest and its disks from an xl or xm configuration file
    ///
    /// Reports any settings that are ignored, and leaves the domain stopped. Shut the guest down on
    /// its Xen host first: its disks must not change during the import.
    #[command(after_help = "\
Examples:
  vpsctl domain import-xl web1.cfg --network lan --dry-run     on its old host, where the disks are
  vpsctl domain import-xl web1.cfg --network lan --address 192.0.2.10 --address 2001:db8::10
  vpsctl domain import-xl web1.cfg --network lan --start
  vpsctl domain import-xl web1.cfg --disk xvda=web1.img --disk xvdb=web1-data
                                                               a local file and an imported image")]
    ImportXl(Box<ImportXlArgs>),
    /// List the domains and where they run
    #[command(after_help = "\
Examples:
  vpsctl domain list --label tier=gold --label customer=4711
  vpsctl domain list --label backup         match any value of the label")]
    #[command(aliases = ["ls"])]
    List(super::domain_list::ListArgs),
    /// Show one domain, and how its node was chosen
    #[command(aliases = ["info", "status", "dominfo"])]
    Show(DomainName),
    Metrics(super::inspect::MetricsArgs),
    Diagnose(super::inspect::DiagnoseArgs),
    /// Change a domain's labels, placement rules, policies and boot settings, without restarting or
    /// migrating it
    ///
    /// --guest, --firmware and --tpm need a stopped domain.
    #[command(after_help = "\
Examples:
  vpsctl domain set web1 --label tier=gold --unset-label trial
  vpsctl domain set web1 --backup target=offsite,every=1d,daily=7,weekly=4 --failover rebuild
  vpsctl domain set old1 --disk-bus virtio --interface-model virtio     from its next start
  vpsctl domain set db2 --apart db,by=rack          avoid racks with other domains of group db
  vpsctl domain set db2 --anywhere                  remove all placement rules")]
    Set(Box<SetDomainArgs>),
    /// Start a stopped or failed domain, or resume a saved one
    Start {
        #[command(flatten)]
        name: DomainName,
        /// Discard the saved state and boot from disk
        #[arg(long)]
        discard_saved: bool,
        /// Try the CD drives before the disks, for this boot only; needs machine version 4
        #[arg(long)]
        from_cd: bool,
        #[command(flatten)]
        detach: Detach,
    },
    /// Shut a domain down gracefully, and power it off if the grace period expires
    #[command(aliases = ["shutdown"])]
    Stop(StopArgs),
    /// Shut a domain down and start it again; a stopped domain is started
    ///
    /// The controllers complete the restart even if vpsctl is interrupted.
    #[command(after_help = "\
Examples:
  vpsctl domain restart web1
  vpsctl domain restart web1 --force      a hard reset
  vpsctl domain restart web1 --from-cd    boot the ISO in its CD drive once")]
    #[command(aliases = ["reboot"])]
    Restart {
        #[command(flatten)]
        stop: StopArgs,
        /// Try the CD drives before the disks, for this boot only; needs machine version 4
        #[arg(long)]
        from_cd: bool,
    },
    /// Delete a domain with its disks and snapshots
    Delete {
        #[command(flatten)]
        name: DomainName,
        /// Power the domain off first if it is running
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        yes: Yes,
        #[command(flatten)]
        detach: Detach,
    },
    /// Migrate a domain to another node; a running domain is migrated live
    ///
    /// Its snapshots follow in the background.
    #[command(after_help = "\
Examples:
  vpsctl domain migrate web1 --to host2
  vpsctl domain migrate web1 --pool ceph             also move all its disks into the pool ceph
  vpsctl domain migrate web1 --pool hdd --disk 1")]
    Migrate(MigrateArgs),
    /// Change a domain's disk sizes, I/O limits, vCPUs or memory
    ///
    /// Disk sizes and I/O limits change immediately, even while the domain is running. Disks cannot
    /// shrink. A running Linux guest on the virtio platform, with machine version 3, gains vCPUs, and
    /// memory in multiples of 128MiB, at once. Other changes to vCPUs and memory take effect at the
    /// next start or guest reboot.
    #[command(after_help = "\
Examples:
  vpsctl domain resize web1 --disk 0=20GiB
  vpsctl domain resize web1 --vcpus 4 --memory 8GiB
  vpsctl domain resize web1 --limit 0=iops=500,bps=100MiB --limit 1=none")]
    Resize(ResizeArgs),
    /// Add a network interface to a domain, which must then be configured in the guest
    ///
    /// A running domain needs machine version 3 and a Linux guest that is not on the Xen platform. A
    /// tenant can add an interface in one of its private networks.
    #[command(after_help = "Example:\n  vpsctl domain add-interface web1 network=private")]
    AddInterface {
        #[command(flatten)]
        name: DomainName,
        /// Comma-separated network=…, mac=…, bridge=…, vlan=…, address=…, model=…, as for `domain create --net`.
        /// The default model is that of the first interface. A stopped domain also accepts pci-bus=…,
        /// with or without slot=…
        #[arg(value_name = "SETTINGS", value_parser = parse::added_interface)]
        interface: NetworkInterface,
        #[command(flatten)]
        detach: Detach,
    },
    /// Remove a network interface from a domain, and release its addresses
    ///
    /// A running guest is disconnected at once. The other interfaces keep their names. A tenant can
    /// remove the interfaces in its private networks.
    #[command(after_help = "\
Examples:
  vpsctl domain remove-interface web1 private               by its network
  vpsctl domain remove-interface web1 52:54:00:12:34:56")]
    RemoveInterface {
        #[command(flatten)]
        name: DomainName,
        /// The interface's MAC address or network
        #[arg(value_name = "MAC|NETWORK")]
        interface: String,
        #[command(flatten)]
        detach: Detach,
    },
    /// Change the guest system, firmware, TPM or kinds of devices, and restart or start the domain
    ///
    /// The disks' content is not changed. Without any of these flags, the settings are those that
    /// suit the ISO in the CD drive. A tenant needs a plan that allows the change, except for the
    /// kinds of devices.
    #[command(after_help = "\
Examples:
  vpsctl domain set-system win1 --from-cd                   after mounting a Windows ISO
  vpsctl domain set-system web1 --disk-bus sata --interface-model e1000 --from-cd
  vpsctl domain set-system web1 --guest linux --firmware auto --tpm false")]
    SetSystem {
        #[command(flatten)]
        name: DomainName,
        #[command(flatten)]
        system: SystemArgs,
        #[command(flatten)]
        devices: DeviceArgs,
        /// Erase the TPM and the UEFI variables. BitLocker then asks for its recovery key
        #[arg(long)]
        clear_tpm: bool,
        /// Boot from the CD drives, this time only
        #[arg(long)]
        from_cd: bool,
        #[command(flatten)]
        detach: Detach,
    },
    /// Overwrite a disk with an image; all data on the disk is lost
    ///
    /// Without --allow-restart, the domain must be stopped and remains stopped. Passwords in its
    /// previous cloud-config are removed: set a new one with `domain set-password --allow-restart`.
    #[command(after_help = "\
Examples:
  vpsctl domain reinstall web1                            use the disk's original image
  vpsctl domain reinstall web1 --image debian13 --ssh-key new-owner.pub --user-data web.yaml")]
    Reinstall(ReinstallArgs),
    /// Boot a domain from a rescue image, with its own disks attached as additional disks
    ///
    /// With --allow-restart, the rescue system gets a root password that is printed once, and the
    /// domain's SSH keys. Without it, the domain must be stopped.
    #[command(after_help = "\
Examples:
  vpsctl domain rescue web1 --allow-restart          restart from the provider's rescue image
  vpsctl domain rescue web1 --end --allow-restart    restart from its own disks
  vpsctl domain rescue web1 --image debian13         start a stopped domain from this image")]
    Rescue(RescueArgs),
    /// Change or eject a domain's installation media (ISO), even while it is running
    ///
    /// The previous media volume is deleted if it was created for this domain. A volume attached
    /// with `volume attach --cdrom` is only detached.
    #[command(override_usage = "vpsctl domain cdrom [OPTIONS] <DOMAIN> <IMAGE|--eject>")]
    #[command(after_help = "\
Examples:
  vpsctl domain cdrom web1 debian               replace all ISOs with the image named debian
  vpsctl domain cdrom web1 drivers --drive 2    change the second drive only
  vpsctl domain cdrom web1 --eject")]
    Cdrom(CdromArgs),
    /// Write a running domain's memory to a volume, and stop it
    Save {
        #[command(flatten)]
        name: DomainName,
        #[command(flatten)]
        detach: Detach,
    },
    /// Resume a saved domain
    Restore {
        #[command(flatten)]
        name: DomainName,
        #[command(flatten)]
        detach: Detach,
    },
    /// Show the operating system and addresses reported by the QEMU guest agent
    Guest(DomainName),
    /// Set a user's password inside the guest
    ///
    /// Prompts for the password on a terminal, and otherwise reads one line from stdin. The QEMU
    /// guest agent applies it immediately, and Drover does not store it.
    #[command(after_help = "Example:\n  vpsctl domain set-password web1 --user debian < password")]
    SetPassword {
        #[command(flatten)]
        name: DomainName,
        /// The user inside the guest; in a Windows guest, root means Administrator
        #[arg(long, value_name = "USER", default_value = "root", value_parser = parse::user)]
        user: String,
        /// Without a guest agent, store a hash for cloud-init and restart the domain if it is
        /// running
        #[arg(long)]
        allow_restart: bool,
    },
    /// Change the host name that cloud-init gives a Linux guest at its next start
    ///
    /// A reboot from inside the guest does not apply it; `domain restart` does. The guest keeps its
    /// SSH host keys.
    #[command(after_help = "Example:\n  vpsctl domain set-host-name web1 www.example.org")]
    SetHostName {
        #[command(flatten)]
        name: DomainName,
        /// The new host name
        #[arg(value_name = "NAME", value_parser = parse::host_name)]
        host_name: String,
    },
    /// Attach to a domain's serial console
    ///
    /// Prints the console history, then live output. On a terminal all keys go to the guest; press
    /// Ctrl-] to detach. Piped input is sent to the console, and the command exits once the input
    /// has ended and there has been no output for --linger.
    #[command(after_help = "\
Examples:
  vpsctl domain console web1                   attach; Ctrl-] detaches
  vpsctl domain console web1 --history-only    print the output so far
  echo reboot | vpsctl domain console web1     send a line and print the response")]
    Console(ConsoleArgs),
    /// Open a local VNC port for a domain's screen
    ///
    /// Listens on 127.0.0.1 and prints the address. The password for viewers is new each time, and
    /// is printed on stderr, or as `password` with -o json. Viewers stay connected
    /// during live migration. A domain that was booted without firmware shows its serial console.
    #[command(after_help = "\
Examples:
  vpsctl domain vnc web1                       prints 127.0.0.1:5900, or the next free port
  vncviewer 127.0.0.1:5900")]
    Vnc(VncArgs),
    /// Save a screenshot of a domain as a PNG file
    #[command(after_help = "\
Examples:
  vpsctl domain screenshot web1 web1.png
  vpsctl domain screenshot web1 - | display    to the standard output")]
    Screenshot {
        #[command(flatten)]
        name: DomainName,
        /// The file, or - for the standard output
        #[arg(value_name = "FILE")]
        file: PathBuf,
    },
}

#[derive(Args, Debug)]
pub(crate) struct DomainName {
    /// The domain, such as web1 or domains/web1
    #[arg(value_name = "DOMAIN", value_parser = parse::domain)]
    pub(crate) domain: String,
}

#[derive(Args, Debug)]
pub(crate) struct SetDomainArgs {
    #[command(flatten)]
    pub(crate) name: DomainName,
    /// Add or change a label, KEY=VALUE; may be repeated
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse::label)]
    pub(crate) label: Vec<(String, String)>,
    /// Remove a label; may be repeated
    #[arg(long, value_name = "KEY")]
    pub(crate) unset_label: Vec<String>,
    /// Action when the guest reboots
    #[arg(long, value_name = "POLICY")]
    pub(crate) on_reboot: Option<Restart>,
    /// Action when the guest crashes
    #[arg(long, value_name = "POLICY")]
    pub(crate) on_crash: Option<Restart>,
    /// Action when its node is drained
    #[arg(long, value_name = "POLICY")]
    pub(crate) drain_policy: Option<OnDrain>,
    /// Limit all vCPUs together to this percentage of one host CPU, 5 to 6400 (at least 5 per vCPU applies); 0 removes the cap
    #[arg(long, value_name = "PERCENT", value_parser = parse::cpu_cap)]
    pub(crate) cpu_cap: Option<u32>,
    /// CPU credits, such as baseline=20,budget=2h: it earns 20 % of one host CPU, and saves up to 2 CPU hours for bursts; or none
    #[arg(long, value_name = "CREDITS", value_parser = parse::or_none(parse::cpu_credits))]
    pub(crate) cpu_credits: Option<drover_proto::v1::CpuCredits>,
    /// Let it also run on paravirtual nodes, whose isolation is weaker (experimental)
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    pub(crate) paravirtual: Option<bool>,
    /// The first boot device, from its next start
    #[arg(long, value_name = "DEVICE")]
    pub(crate) boot_order: Option<BootDevice>,
    #[command(flatten)]
    pub(crate) system: SystemArgs,
    /// The controller of all disks or of disk N, from its next start: virtio, scsi or sata; may be repeated
    #[arg(long, value_name = "[N=]BUS", value_parser = devices::selected_bus)]
    pub(crate) disk_bus: Vec<Selected<DiskBus>>,
    /// The network card of all interfaces or of interface N, from its next start: virtio or e1000; may be repeated
    #[arg(long, value_name = "[N=]MODEL", value_parser = devices::selected_model)]
    pub(crate) interface_model: Vec<Selected<InterfaceModel>>,
    /// The Hyper-V hints that a Windows guest does not get from its next start, or none
    #[arg(long, value_name = "HINTS", value_delimiter = ',')]
    pub(crate) disable_hyper_v_hints: Vec<HintChoice>,
    #[command(flatten)]
    pub(crate) protection: ProtectionArgs,
    /// Change nothing; check the change, and count the backups that it would delete
    #[arg(long)]
    pub(crate) dry_run: bool,
    #[command(flatten)]
    pub(crate) yes: Yes,
    /// The location in which it must run, or none; migrate it there afterwards
    #[arg(long, value_name = "LOCATION", value_parser = parse::or_none(parse::location))]
    pub(crate) location: Option<String>,
    /// Remove all placement rules, except those that other flags give
    #[arg(long)]
    pub(crate) anywhere: bool,
    /// Remove the placement rule for this node label; may be repeated
    #[arg(long, value_name = "KEY")]
    pub(crate) unset_node_label: Vec<String>,
    /// Remove the placement rules of this group; may be repeated
    #[arg(long, value_name = "GROUP")]
    pub(crate) leave_group: Vec<String>,
    /// The rules for other labels and groups are kept
    #[command(flatten)]
    pub(crate) placement: PlacementArgs,
}

#[derive(Args, Debug)]
#[command(group = clap::ArgGroup::new("boots")
    .args(["disk", "cdrom", "kernel"]).required(true).multiple(true))]
pub(crate) struct CreateArgs {
    #[command(flatten)]
    pub(crate) name: DomainName,
    /// Memory, a multiple of 1 MiB, at least 32MiB
    #[arg(long, value_name = "SIZE", value_parser = parse::memory)]
    pub(crate) memory: MemoryBytes,
    /// Virtual CPUs, 1 to 64
    #[arg(long, value_name = "N", default_value = "1", value_parser = parse::vcpus)]
    pub(crate) vcpus: Vcpus,
    /// Limit all vCPUs together to this percentage of one host CPU, 5 to 6400 (at least 5 per vCPU applies)
    #[arg(long, value_name = "PERCENT", value_parser = parse::cpu_cap)]
    pub(crate) cpu_cap: Option<u32>,
    /// CPU credits, such as baseline=20,budget=2h: it earns 20 % of one host CPU, and saves up to 2 CPU hours for bursts; or none
    #[arg(long, value_name = "CREDITS", value_parser = parse::or_none(parse::cpu_credits))]
    pub(crate) cpu_credits: Option<drover_proto::v1::CpuCredits>,
    /// Let it also run on paravirtual nodes, whose isolation is weaker (experimental)
    #[arg(long)]
    pub(crate) paravirtual: bool,
    /// Add a disk (up to 19, or 7 before machine version 6), with comma-separated image=…, size=…,
    /// pool=…, read-only, iops=…, bps=…, bus=…, serial=…
    ///
    /// Without image= the disk is blank. size= defaults to the image's size, and pool= to the
    /// node's first pool. iops= and bps= limit requests and bytes per second. The guest sees the
    /// disks in the order given. bus= overrides --disk-bus, and serial= sets the serial number.
    #[arg(long, value_name = "SETTINGS", value_parser = parse::disk)]
    pub(crate) disk: Vec<Disk>,
    /// Insert an ISO image into a CD drive; may be given twice
    ///
    /// The guest boots from it as long as the disks have no boot loader. Without firmware, or before
    /// machine version 4, the guest sees it as a read-only disk. Change it with `domain cdrom`.
    #[arg(long, value_name = "IMAGE", value_parser = parse::image)]
    pub(crate) cdrom: Vec<String>,
    /// The first boot device [default: disk]
    #[arg(long, value_name = "DEVICE")]
    pub(crate) boot_order: Option<BootDevice>,
    /// Path of a kernel on the node: a bzImage or an ELF vmlinux [default: the kernel on the first
    /// disk]
    #[arg(long, value_name = "PATH", value_parser = parse::node_path)]
    pub(crate) kernel: Option<String>,
    /// Path of an initramfs on the node
    #[arg(long, value_name = "PATH", requires = "kernel", value_parser = parse::node_path)]
    pub(crate) initramfs: Option<String>,
    /// Kernel command line; without --kernel it is appended to that of the disk's boot entry
    /// [default: console=ttyS0 with --kernel]
    #[arg(
        long,
        value_name = "TEXT",
        allow_hyphen_values = true,
        value_parser = parse::command_line
    )]
    pub(crate) command_line: Option<String>,
    /// Boot with BIOS or UEFI firmware [default: only if the hypervisor cannot load the kernel from
    /// the first disk]
    #[arg(long, value_name = "KIND", conflicts_with_all = ["kernel", "command_line"])]
    pub(crate) firmware: Option<FirmwareKind>,
    /// Adapt the virtual hardware to this guest operating system [default: that of the image or ISO]
    #[arg(long, value_name = "SYSTEM")]
    pub(crate) guest: Option<GuestKind>,
    /// Add a TPM 2.0; needs UEFI and machine version 5
    #[arg(long)]
    pub(crate) tpm: bool,
    #[command(flatten)]
    pub(crate) devices: DeviceArgs,
    /// The system UUID in the SMBIOS tables; needs machine version 7 [default: the domain's uid]
    #[arg(long, value_name = "UUID", value_parser = parse::uuid)]
    pub(crate) smbios_uuid: Option<uuid::Uuid>,
    /// The type of paravirtual devices that the guest sees [default: virtio]
    #[arg(long, value_name = "PLATFORM", conflicts_with_all = ["firmware", "guest"])]
    pub(crate) platform: Option<PlatformKind>,
    /// Time zone of the hardware clock (RTC), such as Europe/Berlin; Windows expects local time
    /// [default: UTC]
    #[arg(long, value_name = "ZONE", value_parser = parse::time_zone)]
    pub(crate) clock_zone: Option<TimeZone>,
    #[command(flatten)]
    pub(crate) interfaces: Interfaces,
    /// Action when the guest reboots [default: restart]
    #[arg(long, value_name = "POLICY")]
    pub(crate) on_reboot: Option<Restart>,
    /// Action when the guest crashes [default: stop, and mark the domain as failed]
    #[arg(long, value_name = "POLICY")]
    pub(crate) on_crash: Option<Restart>,
    /// Action when its node is drained [default: migrate]
    #[arg(long, value_name = "POLICY")]
    pub(crate) drain_policy: Option<OnDrain>,
    #[command(flatten)]
    pub(crate) protection: ProtectionArgs,
    /// A label, KEY=VALUE; may be repeated
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse::label)]
    pub(crate) label: Vec<(String, String)>,
    /// Do not start the domain. Returns before its disks exist: `vpsctl volume list --watch` shows
    /// when they are ready
    #[arg(long)]
    pub(crate) stopped: bool,
    /// Validate the request and show the placement without creating the domain
    #[arg(long, conflicts_with = "detach")]
    pub(crate) dry_run: bool,
    #[command(flatten)]
    pub(crate) detach: Detach,
    #[command(flatten)]
    pub(crate) placement: PlacementArgs,
    /// Place and keep the domain in this location
    #[arg(long, value_name = "LOCATION", value_parser = parse::location)]
    pub(crate) location: Option<String>,
    /// Place the domain on this node [default: chosen by the scheduler]
    #[arg(long, value_name = "NODE", value_parser = parse::node)]
    pub(crate) node: Option<String>,
    #[command(flatten)]
    pub(crate) seed: SeedArgs,
}

#[derive(Args, Debug)]
pub(crate) struct ImportXlArgs {
    /// The configuration, such as /etc/xen/web1.cfg
    #[arg(value_name = "FILE")]
    pub(crate) file: PathBuf,
    /// Source of a disk's data: an image or a local file; may be repeated [default: the path in the
    /// configuration]
    #[arg(long, value_name = "NAME=IMAGE|PATH", value_parser = parse::xl_disk)]
    pub(crate) disk: Vec<(String, Content)>,
    /// The domain's name [default: the name in the configuration]
    #[arg(long, value_name = "DOMAIN", value_parser = parse::domain)]
    pub(crate) name: Option<String>,
    /// Attach the interfaces to this network, keeping their addresses [default: the bridges in the
    /// configuration]
    #[arg(long, value_name = "NETWORK", value_parser = parse::network)]
    pub(crate) network: Option<String>,
    /// An address that the guest uses and the vif's ip= does not list, for vif N (default 0); may
    /// be repeated. `new` lets --network assign an address of each family (IPv4, IPv6) that the
    /// network has and no other --address gives; you then configure them in the guest
    #[arg(long, value_name = "[N=]ADDRESS|new")]
    pub(crate) address: Vec<GuestAddress>,
    /// Anti-spoofing: drop the guest's packets from any other address [default: on]
    #[arg(long, value_name = "on|off", hide_possible_values = true)]
    pub(crate) source_check: Option<Switch>,
    /// Choose the platform and skip the boot disk check. With virtio, the guest boots with BIOS or
    /// UEFI, depending on the configuration [default: xen]
    #[arg(long)]
    pub(crate) platform: Option<PlatformKind>,
    /// The guest's operating system, with virtio drivers installed; implies --platform virtio
    #[arg(long)]
    pub(crate) guest: Option<GuestKind>,
    /// Storage pool for the disks [default: the node's first pool]
    #[arg(long, value_name = "POOL", value_parser = parse::pool)]
    pub(crate) pool: Option<String>,
    /// Place the domain on this node [default: chosen by the scheduler]
    #[arg(long, value_name = "NODE", value_parser = parse::node)]
    pub(crate) node: Option<String>,
    /// Start the domain after the import
    #[arg(long)]
    pub(crate) start: bool,
    /// Run all checks, print the domain's specification as JSON, and change nothing
    #[arg(long, conflicts_with = "detach")]
    pub(crate) dry_run: bool,
    #[command(flatten)]
    pub(crate) detach: Detach,
}

/// cloud-init settings. Any of them gives the guest a seed disk.
#[derive(Args, Debug)]
#[command(next_help_heading = "cloud-init")]
pub(crate) struct SeedArgs {
    /// Attach a cloud-init seed disk even without other cloud-init options
    #[arg(long)]
    pub(crate) cloud_init: bool,
    /// A file of public SSH keys, one per line; may be repeated, up to 32 keys
    #[arg(long, value_name = "FILE")]
    pub(crate) ssh_key: Vec<PathBuf>,
    /// A file of user data (#cloud-config, #!/bin/sh …), at most 64 KiB
    #[arg(long, value_name = "FILE")]
    pub(crate) user_data: Option<PathBuf>,
    /// The guest's host name [default: the domain's name; a reinstall keeps the current one]
    #[arg(long, value_name = "NAME", value_parser = parse::host_name)]
    pub(crate) host_name: Option<String>,
}

/// The two flags that add an interface, as clap sees them.
#[derive(Args, Debug)]
struct InterfaceFlags {
    /// Add a network interface (up to 4), optionally with comma-separated network=…, mac=…,
    /// bridge=…, address=…, model=…, pci-bus=…, slot=…
    ///
    /// model= overrides --interface-model. pci-bus= and slot= give a guest the PCI address from which
    /// it derives the interface's name, such as enp6s18.
    #[arg(
        long,
        value_name = "SETTINGS",
        num_args = 0..=1,
        default_missing_value = "default",
        value_parser = parse::interface
    )]
    net: Vec<NetworkInterface>,
    /// Add an interface with an address from this network; same as --net network=NETWORK
    #[arg(long, value_name = "NETWORK", value_parser = parse::interface_in)]
    network: Vec<NetworkInterface>,
}

/// The interfaces in the order in which they were typed, whichever flag added them: the guest
/// finds them in that order.
#[derive(Debug)]
pub(crate) struct Interfaces(pub(crate) Vec<NetworkInterface>);

impl Args for Interfaces {
    fn augment_args(command: clap::Command) -> clap::Command {
        InterfaceFlags::augment_args(command)
    }
    fn augment_args_for_update(command: clap::Command) -> clap::Command {
        InterfaceFlags::augment_args_for_update(command)
    }
}

impl FromArgMatches for Interfaces {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let mut placed = Vec::new();
        for flag in ["net", "network"] {
            let places = matches.indices_of(flag).into_iter().flatten();
            let given = matches.get_many::<NetworkInterface>(flag).into_iter().flatten();
            placed.extend(places.zip(given.cloned()));
        }
        placed.sort_by_key(|(place, _)| *place);
        Ok(Self(placed.into_iter().map(|(_, interface)| interface).collect()))
    }
    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

/// The firmware that boots a guest.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum FirmwareKind {
    /// Legacy BIOS
    Bios,
    /// UEFI with persistent variables
    Uefi,
}

/// A change of firmware.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum FirmwareChoice {
    /// Detect it again at the next start, preferring direct boot
    Auto,
    /// Legacy BIOS
    Bios,
    /// UEFI with persistent variables
    Uefi,
}

impl From<FirmwareChoice> for Firmware {
    fn from(choice: FirmwareChoice) -> Self {
        match choice {
            FirmwareChoice::Auto => Self::Unspecified,
            FirmwareChoice::Bios => Self::Bios,
            FirmwareChoice::Uefi => Self::Uefi,
        }
    }
}

/// The settings that depend on the operating system.
#[derive(Debug, Args)]
#[group(skip)]
pub(crate) struct SystemArgs {
    /// The guest system
    #[arg(long, value_name = "SYSTEM")]
    pub(crate) guest: Option<GuestKind>,
    /// The firmware
    #[arg(long, value_name = "KIND")]
    pub(crate) firmware: Option<FirmwareChoice>,
    /// Whether there is a TPM 2.0, which needs UEFI
    #[arg(long, value_name = "BOOL")]
    pub(crate) tpm: Option<bool>,
}

/// A recommendation to a Windows guest.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum HintChoice {
    /// Disable no hint
    None,
    /// Flush other vCPUs' TLBs by hypercall
    TlbFlush,
    /// Send inter-processor interrupts by hypercall
    Ipi,
    /// Yield to the host after a long wait for a spinlock
    Spinlocks,
}

impl From<HintChoice> for drover_proto::v1::HyperVHint {
    fn from(choice: HintChoice) -> Self {
        match choice {
            HintChoice::None => Self::Unspecified,
            HintChoice::TlbFlush => Self::TlbFlush,
            HintChoice::Ipi => Self::Ipi,
            HintChoice::Spinlocks => Self::Spinlocks,
        }
    }
}

/// The devices that come first in the boot order.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum BootDevice {
    /// The disks, then the CD drives
    Disk,
    /// The CD drives, then the disks; needs machine version 4
    Cd,
}

impl From<BootDevice> for BootOrder {
    fn from(first: BootDevice) -> Self {
        match first {
            BootDevice::Disk => Self::Unspecified,
            BootDevice::Cd => Self::CdFirst,
        }
    }
}

/// The family of paravirtual devices.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum PlatformKind {
    /// Virtio devices: vda, and so on
    Virtio,
    /// Xen devices, for Linux guests imported from Xen: xvda, hvc0, and so on
    Xen,
}

/// An operating system that needs adapted virtual hardware.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum GuestKind {
    /// The default, which can gain vCPUs and memory while it runs
    Linux,
    /// Provide Hyper-V enlightenments, and a seed for cloudbase-init
    Windows,
    /// Provide a seed for nuageinit
    Freebsd,
    /// Any other system
    Other,
}

impl From<GuestKind> for GuestSystem {
    fn from(kind: GuestKind) -> Self {
        match kind {
            GuestKind::Linux => Self::Unspecified,
            GuestKind::Windows => Self::Windows,
            GuestKind::Freebsd => Self::Freebsd,
            GuestKind::Other => Self::Other,
        }
    }
}

/// The action after a guest reboots or crashes.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum Restart {
    Restart,
    Stop,
}

/// A domain's drain policy.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum OnDrain {
    Migrate,
    Stay,
}

#[derive(Args, Debug)]
pub(crate) struct StopArgs {
    #[command(flatten)]
    pub(crate) name: DomainName,
    /// Power the domain off immediately
    #[arg(long, conflicts_with = "grace")]
    pub(crate) force: bool,
    /// How long the guest has to shut down, at most 1h [default: 60s]
    #[arg(long, value_name = "DURATION", value_parser = parse::grace)]
    pub(crate) grace: Option<Duration>,
    #[command(flatten)]
    pub(crate) detach: Detach,
}

#[derive(Args, Debug)]
pub(crate) struct MigrateArgs {
    #[command(flatten)]
    pub(crate) name: DomainName,
    /// The destination node [default: chosen by the scheduler]
    #[arg(long, value_name = "NODE", value_parser = parse::node)]
    pub(crate) to: Option<String>,
    /// Also move the disks into this pool of the destination node
    #[arg(long, value_name = "POOL", value_parser = parse::pool)]
    pub(crate) pool: Option<String>,
    /// With --pool, move only this disk, counted from 0; may be repeated [default: all disks]
    #[arg(long, value_name = "N", requires = "pool")]
    pub(crate) disk: Vec<u32>,
    #[command(flatten)]
    pub(crate) detach: Detach,
    #[command(flatten)]
    pub(crate) limits: Limits,
}

#[derive(Args, Debug)]
#[command(group = clap::ArgGroup::new("change")
    .args(["vcpus", "memory", "disk", "limit"]).required(true).multiple(true))]
pub(crate) struct ResizeArgs {
    #[command(flatten)]
    pub(crate) name: DomainName,
    /// Virtual CPUs, 1 to 64
    #[arg(long, value_name = "N", value_parser = parse::vcpus)]
    pub(crate) vcpus: Option<Vcpus>,
    /// Memory, a multiple of 1 MiB, at least 32MiB
    #[arg(long, value_name = "SIZE", value_parser = parse::memory)]
    pub(crate) memory: Option<MemoryBytes>,
    /// A disk's new size; the disks are counted from 0
    #[arg(long, value_name = "N=SIZE", value_parser = parse::disk_size)]
    pub(crate) disk: Vec<DiskResize>,
    /// A disk's I/O limits: N=iops=…,bps=…. An omitted limit is kept; none removes a limit or both
    #[arg(long, value_name = "N=LIMITS", value_parser = parse::disk_limits)]
    pub(crate) limit: Vec<(u32, parse::Change<DiskLimits>)>,
    #[command(flatten)]
    pub(crate) detach: Detach,
}

#[derive(Args, Debug)]
pub(crate) struct ReinstallArgs {
    #[command(flatten)]
    pub(crate) name: DomainName,
    /// The disk to overwrite, counted from 0
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub(crate) disk: u32,
    /// The image to install [default: the disk's original image]
    #[arg(long, value_name = "IMAGE", value_parser = parse::image)]
    pub(crate) image: Option<String>,
    /// Power the domain off first if it is running, and start it afterwards
    #[arg(long)]
    pub(crate) allow_restart: bool,
    /// Do not install the SSH keys of the previous installation
    #[arg(long)]
    pub(crate) clear_ssh_keys: bool,
    /// Do not run the user data of the previous installation
    #[arg(long)]
    pub(crate) clear_user_data: bool,
    #[command(flatten)]
    pub(crate) yes: Yes,
    #[command(flatten)]
    pub(crate) detach: Detach,
    #[command(flatten)]
    pub(crate) seed: SeedArgs,
}

#[derive(Args, Debug)]
#[command(group = clap::ArgGroup::new("what")
    .args(["image", "end", "allow_restart"]).required(true).multiple(true))]
pub(crate) struct RescueArgs {
    #[command(flatten)]
    pub(crate) name: DomainName,
    /// The rescue image [default: the one in the cluster's settings]
    #[arg(long, value_name = "IMAGE", value_parser = parse::image)]
    pub(crate) image: Option<String>,
    /// Remove the rescue disk, so that the domain's own first disk boots again
    #[arg(long, conflicts_with = "image")]
    pub(crate) end: bool,
    /// Shut the domain down first if it is running; with --end, also start it afterwards
    #[arg(long)]
    pub(crate) allow_restart: bool,
    #[command(flatten)]
    pub(crate) detach: Detach,
}

#[derive(Args, Debug)]
#[command(group = clap::ArgGroup::new("change").args(["image", "eject"]).required(true))]
pub(crate) struct CdromArgs {
    #[command(flatten)]
    pub(crate) name: DomainName,
    /// The image to insert, usually an imported ISO file
    #[arg(value_name = "IMAGE", value_parser = parse::image)]
    pub(crate) image: Option<String>,
    /// Eject the installation media
    #[arg(long)]
    pub(crate) eject: bool,
    /// Change only this drive, 1 or 2 [default: eject all media, and insert into the first drive]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=i64::from(CD_DRIVES)))]
    pub(crate) drive: Option<u32>,
}

#[derive(Args, Debug)]
pub(crate) struct ConsoleArgs {
    #[command(flatten)]
    pub(crate) name: DomainName,
    /// Print the history and exit
    #[arg(long)]
    pub(crate) history_only: bool,
    /// With piped input, exit after this long without console output
    #[arg(long, value_name = "DURATION", default_value = "2s", value_parser = parse::duration)]
    pub(crate) linger: Duration,
}

#[derive(Args, Debug)]
pub(crate) struct VncArgs {
    #[command(flatten)]
    pub(crate) name: DomainName,
    /// The local port [default: the first free port from 5900]
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    pub(crate) port: Option<u16>,
}
