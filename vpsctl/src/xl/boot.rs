//! Decides how an imported guest boots: on the Xen platform, where the hypervisor loads a Linux
//! kernel, or on the virtio platform with firmware.
//!
//! Virtio renames the guest's disks and interfaces and needs drivers, so it is never chosen
//! silently: a guest that needs it is refused with the flag to give.

use drover_proto::v1::{Boot, DomainSpec, Firmware, GuestSystem, Platform};

use super::probe::{self, System};
use super::{Content, Import, disk, disk::XlDisk};

const AS_VIRTIO: &str = "use --platform virtio to boot it with firmware (it needs a boot loader and \
                         virtio drivers), or --platform xen if it is Linux with /boot on ext4 or FAT";
const AS_WINDOWS: &str = "install the virtio-win drivers in the guest, then use --guest windows";

impl Import<'_> {
    /// Sets the platform and the boot method, and may move the boot disk to the front.
    pub(super) fn boot(&mut self, spec: &mut DomainSpec, disks: &mut [(XlDisk, Content)]) {
        let is_hvm = self.text("type").or_else(|| self.text("builder")).as_deref() == Some("hvm");
        let firmware = [self.text("firmware"), self.text("bios")];
        let is_uefi = firmware
            .iter()
            .flatten()
            .any(|name| name == "uefi" || name.to_lowercase().contains("ovmf"));
        if self.options.is_virtio() {
            return self.boot_with_firmware(spec, is_uefi);
        }
        if self.options.is_windows {
            self.wrong
                .push("--platform xen is for Linux; leave it out with --guest windows".into());
        }
        spec.set_platform(Platform::Xen);
        if !spec.boot.insert(self.kernel()).kernel.is_empty() {
            return;
        }
        let system = |(_, content): &(XlDisk, Content)| match content {
            Content::File(path) => probe::system(path),
            Content::Image(_) => None,
        };
        // pv-grub can boot from any disk, and the hypervisor only from the first.
        let first = disks.iter().position(|disk| system(disk) != Some(System::Swap));
        let Some(first) = first else { return };
        disks[..=first].rotate_right(1);
        if self.options.platform.is_some() {
            return;
        }
        let device = &disks[0].0.device;
        match system(&disks[0]) {
            Some(System::Windows) => {
                self.wrong.push(format!("disk {device} contains Windows: {AS_WINDOWS}"));
            }
            Some(System::Unreadable(name)) => self.wrong.push(format!(
                "disk {device}: no kernel can be loaded from {name}: {AS_VIRTIO}, or add kernel= and \
                 ramdisk= with files on the nodes"
            )),
            None if is_hvm && (is_uefi || !device.starts_with("xvd")) => self.wrong.push(format!(
                "type: this HVM guest boots with {}, and no Linux was recognised on {device}: \
                 {AS_VIRTIO}; for Windows, {AS_WINDOWS}",
                if is_uefi { "UEFI" } else { "a BIOS from an emulated disk" }
            )),
            None if is_hvm => self.notes.push(format!(
                "type: hvm: the system on {device} was not recognised and is assumed to be Linux with \
                 /boot on ext4 or FAT; otherwise use --platform virtio or --guest windows"
            )),
            _ if is_hvm => {
                self.notes.push("type: hvm: the guest's kernel is loaded without firmware".into());
            }
            _ => {}
        }
    }

    fn boot_with_firmware(&mut self, spec: &mut DomainSpec, is_uefi: bool) {
        let firmware = if is_uefi { Firmware::Uefi } else { Firmware::Bios };
        spec.set_platform(Platform::Virtio);
        spec.boot.get_or_insert_default().set_firmware(firmware);
        if self.options.is_windows {
            spec.set_guest_system(GuestSystem::Windows);
            self.settings.remove("viridian");
        }
        let note = "the guest gets virtio devices: it needs their drivers, and its interfaces may get \
                    other names";
        self.notes.push(note.to_owned());
    }

    /// A kernel on the node, or the one on the first disk.
    fn kernel(&mut self) -> Boot {
        let kernel = self.text("kernel").unwrap_or_default();
        let initramfs = self.text("ramdisk").or_else(|| self.text("initrd")).unwrap_or_default();
        let root =
            self.text("root").map(|root| format!("root={}", root.trim_start_matches("root=")));
        let (extra, cmdline) = (self.text("extra"), self.text("cmdline"));
        if ["grub", "pvboot", "hvmloader"].iter().any(|name| kernel.contains(name)) {
            if let Some(arguments) = cmdline.or(extra) {
                self.notes.push(format!(
                    "\"{arguments}\" is ignored: it is meant for {kernel}, which is not run; \
                     the kernel on the first disk is booted instead"
                ));
            }
            return Boot::default();
        }
        if kernel.is_empty() {
            // The disk's own boot entry names the root filesystem.
            let command_line = rename_disks(&cmdline.or(extra).unwrap_or_default());
            return Boot { command_line, ..Boot::default() };
        }
        self.notes.push(format!(
            "kernel: {kernel} must exist on every node that may run the domain; remove this \
             setting to boot the kernel on the first disk"
        ));
        let joined = || [root, extra].into_iter().flatten().collect::<Vec<_>>().join(" ");
        let command_line = rename_disks(&cmdline.unwrap_or_else(joined));
        Boot { kernel, initramfs, command_line, ..Boot::default() }
    }
}

/// `root=/dev/hda2` becomes `root=/dev/xvda2`, and likewise `resume=` and other parameters.
fn rename_disks(command_line: &str) -> String {
    let rename = |word: &str| {
        let (key, device) = word.split_once("=/dev/")?;
        Some(format!("{key}=/dev/{}", disk::name(device).ok()?))
    };
    let words = command_line.split(' ').map(|word| rename(word).unwrap_or_else(|| word.to_owned()));
    words.collect::<Vec<_>>().join(" ")
}
