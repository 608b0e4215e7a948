//! `vpsctl domain`.

use std::{path::PathBuf, time::Duration};

use clap::{ArgMatches, Args, FromArgMatches, Subcommand, ValueEnum};
use drover_proto::v1::{Disk, DiskResize, NetworkInterface};
use drover_types::{MemoryBytes, TimeZone, Vcpus};

use super::{Detach, Limits, PlacementArgs, Yes, firewall::Switch};
use crate::{
    parse,
    xl::{Content, GuestAddress},
};

#[derive(Debug, Subcommand)]
pub(crate) enum DomainCommand {
    /// Create a domain on a node and start it
    ///
    /// Its first disk boots, as its own boot loader says, or --kernel does. A domain whose first
    /// disk is blank is left stopped.
    #[command(after_help = "\
Examples:
  vpsctl domain create web1 --memory 1GiB --disk image=debian13,size=10GiB --network lan \\
      --ssh-key ~/.ssh/id_ed25519.pub
  vpsctl domain create db1 --memory 4GiB --disk image=debian13,size=10GiB,pool=ssd \\
      --disk size=100GiB,iops=2000,bps=200MiB --user-data db.yaml
  vpsctl domain create tiny --memory 256MiB --kernel /var/lib/drover/boot/vmlinuz \\
      --initramfs /var/lib/drover/boot/initramfs.img --net address=10.78.0.11
  vpsctl domain create big --memory 64GiB --vcpus 8 --disk image=debian13 --dry-run")]
    Create(Box<CreateArgs>),
    /// Create a domain out of a Xen guest's configuration, with the disks that it has there
    ///
    /// Reads what `xl` and `xm` take, says what is not taken over and why, and leaves the domain stopped. Its disks
    /// must not change meanwhile: shut the guest down on its old host first.
    #[command(after_help = "\
Examples:
  vpsctl domain import-xl web1.cfg --network lan --dry-run     on its old host, where the disks are
  vpsctl domain import-xl web1.cfg --network lan --address 192.0.2.10 --address 2001:db8::10
  vpsctl domain import-xl web1.cfg --network lan --start
  vpsctl domain import-xl web1.cfg --disk xvda=web1.img --disk xvdb=web1-data
                                                               a file here, and an image of the cluster")]
    ImportXl(Box<ImportXlArgs>),
    /// List the domains and where they run
    #[command(after_help = "\
Examples:
  vpsctl domain list --label tier=gold --label customer=4711
  vpsctl domain list --label backup         whatever the label's value is")]
    List {
        /// Only those on this node
        #[arg(long, value_name = "NODE", value_parser = parse::node)]
        node: Option<String>,
        /// Only those with this label, KEY=VALUE or KEY; may be repeated, and all must match
        #[arg(long, value_name = "KEY[=VALUE]", value_parser = parse::label_filter)]
        label: Vec<String>,
        /// Only those with this text in their name, external id, host name, an address or a label's value
        #[arg(long, value_name = "TEXT")]
        search: Option<String>,
    },
    /// Show one domain, and how its node was chosen
    Show(DomainName),
    /// Change a domain's labels, rules of placement and policies; it may run, and stays where it is
    #[command(after_help = "\
Examples:
  vpsctl domain set web1 --label tier=gold --unset-label trial
  vpsctl domain set db2 --apart db,by=rack          not in the rack of another domain of the group db
  vpsctl domain set db2 --anywhere                  any node will do again")]
    Set(Box<SetDomainArgs>),
    /// Start a stopped or failed domain, or resume a saved one
    Start {
        #[command(flatten)]
        name: DomainName,
        /// Delete the saved memory, and boot
        #[arg(long)]
        discard_saved: bool,
        #[command(flatten)]
        detach: Detach,
    },
    /// Shut a domain down by its power button; power it off when it has not stopped in time
    Stop(StopArgs),
    /// Delete a domain with its disks and snapshots; a running one only with --force
    Delete {
        #[command(flatten)]
        name: DomainName,
        /// Also when it runs: it is powered off
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        yes: Yes,
        #[command(flatten)]
        detach: Detach,
    },
    /// Move a domain to another node, a running one live, and report what it took
    Migrate(MigrateArgs),
    /// Give a domain larger disks, other limits, vCPUs or memory
    ///
    /// Disks grow and get their limits at once, also while it runs; they never shrink. vCPUs and
    /// memory change with its next start.
    #[command(after_help = "\
Examples:
  vpsctl domain resize web1 --disk 0=20GiB
  vpsctl domain resize web1 --vcpus 4 --memory 8GiB
  vpsctl domain resize web1 --limit 0=iops=500,bps=100MiB --limit 1=none")]
    Resize(ResizeArgs),
    /// Replace a disk's content by an image's; what the disk holds is lost
    ///
    /// The domain must be stopped, and stays so. Passwords in its earlier cloud-config are removed:
    /// set a new one with `domain set-password --allow-restart`.
    #[command(after_help = "\
Examples:
  vpsctl domain reinstall web1                            the image that the disk was made of
  vpsctl domain reinstall web1 --image debian13 --ssh-key new-owner.pub --user-data web.yaml")]
    Reinstall(ReinstallArgs),
    /// Boot a stopped domain from a rescue image, with its own disks behind it
    #[command(after_help = "\
Examples:
  vpsctl domain rescue web1 --image rescue    start it from the image
  vpsctl domain stop web1
  vpsctl domain rescue web1 --end             its own disks boot again")]
    Rescue(RescueArgs),
    /// Change a domain's installation medium, or eject it; the domain may run
    ///
    /// A medium that was made for the domain is deleted. A volume that was attached by `volume attach
    /// --cdrom` stays, without a domain.
    #[command(after_help = "\
Examples:
  vpsctl domain cdrom web1 drivers     the image drivers, in place of the medium that is there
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
    /// Show what the agent inside the guest reports: its system, its addresses
    Guest(DomainName),
    /// Set a user's password inside the guest
    ///
    /// The password is asked for on a terminal, and otherwise read from the standard input, where
    /// one line is expected. The guest agent sets it at once, and it is stored nowhere.
    #[command(after_help = "Example:\n  vpsctl domain set-password web1 --user debian < password")]
    SetPassword {
        #[command(flatten)]
        name: DomainName,
        /// The user inside the guest
        #[arg(long, value_name = "USER", default_value = "root", value_parser = parse::user)]
        user: String,
        /// Without a guest agent, store a hash for cloud-init and restart the domain if it is running
        #[arg(long)]
        allow_restart: bool,
    },
    /// Attach to the serial console: its history first, then what it prints
    ///
    /// On a terminal every key goes to the guest; Ctrl-] leaves. Input that is no terminal is typed
    /// into the console; behind its end the command leaves once the console has been silent for
    /// --linger.
    #[command(after_help = "\
Examples:
  vpsctl domain console web1                   attach; Ctrl-] leaves
  vpsctl domain console web1 --history-only    print what it has printed so far
  echo reboot | vpsctl domain console web1     type a line and print the answer")]
    Console(ConsoleArgs),
    /// Let VNC viewers on this machine see the screen and type
    ///
    /// Opens a port on 127.0.0.1 and prints its address, which a viewer takes; no password is asked
    /// for. Viewers stay connected when the domain moves. A domain has a screen when it was booted by
    /// firmware, and no mouse.
    #[command(after_help = "\
Examples:
  vpsctl domain vnc web1                       prints 127.0.0.1:5900, or the next free port
  vncviewer 127.0.0.1:5900")]
    Vnc(VncArgs),
    /// Save a picture of the screen as a PNG file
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
    /// When the guest reboots
    #[arg(long, value_name = "POLICY")]
    pub(crate) on_reboot: Option<Restart>,
    /// When the guest crashes
    #[arg(long, value_name = "POLICY")]
    pub(crate) on_crash: Option<Restart>,
    /// When its node is drained
    #[arg(long, value_name = "POLICY")]
    pub(crate) drain_policy: Option<OnDrain>,
    /// Remove all rules of placement
    #[arg(long, conflicts_with = "PlacementArgs")]
    pub(crate) anywhere: bool,
    /// In place of all rules that it has
    #[command(flatten)]
    pub(crate) placement: PlacementArgs,
}

#[derive(Args, Debug)]
#[command(group = clap::ArgGroup::new("boots")
    .args(["disk", "kernel"]).required(true).multiple(true))]
pub(crate) struct CreateArgs {
    #[command(flatten)]
    pub(crate) name: DomainName,
    /// Memory, a multiple of 1 MiB, at least 32MiB
    #[arg(long, value_name = "SIZE", value_parser = parse::memory)]
    pub(crate) memory: MemoryBytes,
    /// Virtual CPUs, 1 to 64
    #[arg(long, value_name = "N", default_value = "1", value_parser = parse::vcpus)]
    pub(crate) vcpus: Vcpus,
    /// Add a disk, up to 7: image=…, size=…, pool=…, read-only, iops=…, bps=… by commas
    ///
    /// image= fills it, and says its size where size= does not; without image= it is blank. pool=
    /// is the node's first when left out. iops= and bps= limit its requests and its bytes a second.
    /// The guest finds the disks in the order given.
    #[arg(long, value_name = "SETTINGS", value_parser = parse::disk)]
    pub(crate) disk: Vec<Disk>,
    /// An installation medium: an image, such as one made of an ISO file
    ///
    /// The guest finds it as a read-only disk behind the others. It is booted while the disks before it
    /// have no boot loader. `domain cdrom` changes it, also while the guest runs.
    #[arg(long, value_name = "IMAGE", requires = "disk", value_parser = parse::image)]
    pub(crate) cdrom: Option<String>,
    /// The kernel's path on the node: a bzImage or an ELF vmlinux
    /// [default: the one that lies in the first disk]
    #[arg(long, value_name = "PATH", value_parser = parse::node_path)]
    pub(crate) kernel: Option<String>,
    /// The initramfs's path on the node
    #[arg(long, value_name = "PATH", requires = "kernel", value_parser = parse::node_path)]
    pub(crate) initramfs: Option<String>,
    /// The kernel's command line; without --kernel it is appended to the disk's own
    /// [default: console=ttyS0 with --kernel]
    #[arg(
        long,
        value_name = "TEXT",
        allow_hyphen_values = true,
        value_parser = parse::command_line
    )]
    pub(crate) command_line: Option<String>,
    /// Boot what is on the disks by firmware, whatever system it is
    /// [default: only where the hypervisor cannot load the first disk's kernel]
    #[arg(long, value_name = "KIND", requires = "disk", conflicts_with_all = ["kernel", "command_line"])]
    pub(crate) firmware: Option<FirmwareKind>,
    /// The operating system, where it needs another machine than the others
    #[arg(long, value_name = "SYSTEM")]
    pub(crate) guest: Option<GuestKind>,
    /// What the guest's drivers speak to
    /// [default: virtio]
    #[arg(long, value_name = "PLATFORM", conflicts_with_all = ["firmware", "guest"])]
    pub(crate) platform: Option<PlatformKind>,
    /// The time zone of its hardware clock, such as Europe/Berlin; Windows expects its own there
    /// [default: UTC]
    #[arg(long, value_name = "ZONE", value_parser = parse::time_zone)]
    pub(crate) clock_zone: Option<TimeZone>,
    #[command(flatten)]
    pub(crate) interfaces: Interfaces,
    /// When the guest reboots [default: restart]
    #[arg(long, value_name = "POLICY")]
    pub(crate) on_reboot: Option<Restart>,
    /// When the guest crashes [default: stop, as failed]
    #[arg(long, value_name = "POLICY")]
    pub(crate) on_crash: Option<Restart>,
    /// When its node is drained [default: migrate]
    #[arg(long, value_name = "POLICY")]
    pub(crate) drain_policy: Option<OnDrain>,
    /// A label, KEY=VALUE; may be repeated
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse::label)]
    pub(crate) label: Vec<(String, String)>,
    #[command(flatten)]
    pub(crate) placement: PlacementArgs,
    /// Only on this node [default: the scheduler chooses]
    #[arg(long, value_name = "NODE", value_parser = parse::node)]
    pub(crate) node: Option<String>,
    /// Create it stopped. Returns before its disks exist: `vpsctl volume list --watch` shows when they are ready
    #[arg(long)]
    pub(crate) stopped: bool,
    /// Check and place it, and change nothing
    #[arg(long, conflicts_with = "detach")]
    pub(crate) dry_run: bool,
    #[command(flatten)]
    pub(crate) detach: Detach,
    #[command(flatten)]
    pub(crate) seed: SeedArgs,
}

#[derive(Args, Debug)]
pub(crate) struct ImportXlArgs {
    /// The configuration, such as /etc/xen/web1.cfg
    #[arg(value_name = "FILE")]
    pub(crate) file: PathBuf,
    /// Where a disk has its content: an image, or a file here; may be repeated
    /// [default: what the configuration names, if it is here]
    #[arg(long, value_name = "NAME=IMAGE|PATH", value_parser = parse::xl_disk)]
    pub(crate) disk: Vec<(String, Content)>,
    /// The domain's name [default: the guest's]
    #[arg(long, value_name = "DOMAIN", value_parser = parse::domain)]
    pub(crate) name: Option<String>,
    /// Its interfaces are in this network, with the addresses that they have
    /// [default: on bridges of the same names]
    #[arg(long, value_name = "NETWORK", value_parser = parse::network)]
    pub(crate) network: Option<String>,
    /// An address that the guest uses and the vif's ip= does not list, for vif N (default 0); may be
    /// repeated. `new` lets --network assign one, which you then configure in the guest
    #[arg(long, value_name = "[N=]ADDRESS|new")]
    pub(crate) address: Vec<GuestAddress>,
    /// Anti-spoofing: drop the guest's packets from any other address [default: on]
    #[arg(long, value_name = "on|off", hide_possible_values = true)]
    pub(crate) source_check: Option<Switch>,
    /// Skip the check of the boot disk. With virtio, BIOS or UEFI boots it, as the configuration says
    /// [default: xen]
    #[arg(long)]
    pub(crate) platform: Option<PlatformKind>,
    /// The guest's operating system, with virtio drivers installed; implies --platform virtio
    #[arg(long)]
    pub(crate) guest: Option<GuestKind>,
    /// The pool for its disks [default: the node's first]
    #[arg(long, value_name = "POOL", value_parser = parse::pool)]
    pub(crate) pool: Option<String>,
    /// Only on this node [default: the scheduler chooses]
    #[arg(long, value_name = "NODE", value_parser = parse::node)]
    pub(crate) node: Option<String>,
    /// Start it
    #[arg(long)]
    pub(crate) start: bool,
    /// Run all checks, print the domain's specification as JSON, and change nothing
    #[arg(long, conflicts_with = "detach")]
    pub(crate) dry_run: bool,
    #[command(flatten)]
    pub(crate) detach: Detach,
}

/// What cloud-init in the guest is told; any of these gives the guest a seed disk.
#[derive(Args, Debug)]
#[command(next_help_heading = "cloud-init")]
pub(crate) struct SeedArgs {
    /// Give the guest a seed disk even if nothing below is given
    #[arg(long)]
    pub(crate) cloud_init: bool,
    /// A file of public SSH keys, one a line; may be repeated, up to 32 keys
    #[arg(long, value_name = "FILE")]
    pub(crate) ssh_key: Vec<PathBuf>,
    /// A file of user data (#cloud-config, #!/bin/sh …), at most 64 KiB
    #[arg(long, value_name = "FILE")]
    pub(crate) user_data: Option<PathBuf>,
    /// The guest's host name [default: as before, or the domain's name]
    #[arg(long, value_name = "NAME", value_parser = parse::host_name)]
    pub(crate) host_name: Option<String>,
}

/// The two flags that add an interface, as clap sees them.
#[derive(Args, Debug)]
struct InterfaceFlags {
    /// Add a network interface, up to 4: alone, or with network=…, mac=…, bridge=…, address=… by
    /// commas
    #[arg(
        long,
        value_name = "SETTINGS",
        num_args = 0..=1,
        default_missing_value = "default",
        value_parser = parse::interface
    )]
    net: Vec<NetworkInterface>,
    /// Add an interface in this network, which gives it an address; as --net network=NETWORK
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

/// What starts a domain's operating system.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum FirmwareKind {
    /// A PC's BIOS
    Bios,
    /// UEFI, with variables that the domain keeps
    Uefi,
}

/// What a guest's drivers speak to.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum PlatformKind {
    /// Virtio devices: vda, and so on
    Virtio,
    /// Xen's devices, for Linux guests that come from there: xvda, hvc0, and so on
    Xen,
}

/// An operating system that needs another machine than the others.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum GuestKind {
    /// It finds Microsoft Hyper-V's clocks and timers
    Windows,
}

/// What happens to a domain whose guest has rebooted or crashed.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum Restart {
    Restart,
    Stop,
}

/// What a drain does with a domain.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum OnDrain {
    Migrate,
    Stay,
}

#[derive(Args, Debug)]
pub(crate) struct StopArgs {
    #[command(flatten)]
    pub(crate) name: DomainName,
    /// Power it off at once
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
    /// The destination [default: the scheduler chooses]
    #[arg(long, value_name = "NODE", value_parser = parse::node)]
    pub(crate) to: Option<String>,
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
    /// A disk's new limits: N=iops=…,bps=… with one or both, or N=none
    #[arg(long, value_name = "N=LIMITS", value_parser = parse::disk_limits)]
    pub(crate) limit: Vec<DiskResize>,
    #[command(flatten)]
    pub(crate) detach: Detach,
}

#[derive(Args, Debug)]
pub(crate) struct ReinstallArgs {
    #[command(flatten)]
    pub(crate) name: DomainName,
    /// Which disk, counted from 0
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub(crate) disk: u32,
    /// The image [default: the one that the disk was made of]
    #[arg(long, value_name = "IMAGE", value_parser = parse::image)]
    pub(crate) image: Option<String>,
    #[command(flatten)]
    pub(crate) yes: Yes,
    #[command(flatten)]
    pub(crate) detach: Detach,
    #[command(flatten)]
    pub(crate) seed: SeedArgs,
}

#[derive(Args, Debug)]
#[command(group = clap::ArgGroup::new("what").args(["image", "end"]).required(true))]
pub(crate) struct RescueArgs {
    #[command(flatten)]
    pub(crate) name: DomainName,
    /// The rescue image
    #[arg(long, value_name = "IMAGE", value_parser = parse::image)]
    pub(crate) image: Option<String>,
    /// Remove the rescue disk of a stopped domain, so that its own first disk boots again
    #[arg(long)]
    pub(crate) end: bool,
    #[command(flatten)]
    pub(crate) detach: Detach,
}

#[derive(Args, Debug)]
#[command(group = clap::ArgGroup::new("change").args(["image", "eject"]).required(true))]
pub(crate) struct CdromArgs {
    #[command(flatten)]
    pub(crate) name: DomainName,
    /// The new medium: an image, such as one made of an ISO file
    #[arg(value_name = "IMAGE", value_parser = parse::image)]
    pub(crate) image: Option<String>,
    /// Take the medium away
    #[arg(long)]
    pub(crate) eject: bool,
}

#[derive(Args, Debug)]
pub(crate) struct ConsoleArgs {
    #[command(flatten)]
    pub(crate) name: DomainName,
    /// Print the history and leave
    #[arg(long)]
    pub(crate) history_only: bool,
    /// With piped input: leave when the console has been silent for this long
    #[arg(long, value_name = "DURATION", default_value = "2s", value_parser = parse::duration)]
    pub(crate) linger: Duration,
}

#[derive(Args, Debug)]
pub(crate) struct VncArgs {
    #[command(flatten)]
    pub(crate) name: DomainName,
    /// The port [default: the first free one from 5900 on]
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    pub(crate) port: Option<u16>,
}
