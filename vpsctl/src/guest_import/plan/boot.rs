//! Decides how an imported guest boots: on the Xen platform, where the hypervisor loads a Linux
//! kernel, or on the virtio platform with firmware.
//!
//! Virtio renames a Xen guest's disks and interfaces and needs drivers, so a guest from `xl` that needs
//! it is refused with the flag to give. An exported HVM guest keeps its firmware, and is checked.

use drover_proto::v1::{DomainSpec, Firmware, GuestSystem, Platform};

use super::{Content, Planner};
use crate::disk_copy::{Location, Source};
use crate::guest_import::description::{Bus, SourceDisk};
use crate::guest_import::probe::{self, System};

const AS_VIRTIO: &str = "use --platform virtio to boot it with firmware (it needs a boot loader and \
                         virtio drivers), or --platform xen if it is Linux with /boot on ext4, XFS or FAT";
const AS_WINDOWS: &str = "install the virtio-win drivers in the guest, then use --guest windows";

impl Planner<'_> {
    /// Sets the platform and the boot method, and may move the boot disk to the front.
    pub(super) fn boot(&mut self, spec: &mut DomainSpec, disks: &mut [(&SourceDisk, Content)]) {
        if self.is_virtio() {
            return self.boot_on_virtio(spec, disks);
        }
        let (is_hvm, is_uefi) = (self.guest.is_hvm, self.guest.is_uefi);
        if !self.guest.is_from_xen {
            self.wrong.push("--platform xen is only for guests from a Xen host".into());
        }
        if self.options.system.is_some() {
            self.wrong.push("--platform xen is for Linux; leave it out with --guest".into());
        }
        spec.set_platform(Platform::Xen);
        if self.has_host_kernel(spec) {
            return;
        }
        let system = |(_, content): &(&SourceDisk, Content)| match content {
            Content::File(path) | Content::Disk(Source { location: Location::Path(path), .. }) => {
                probe::system(path)
            }
            Content::Disk(source) => probe::system_in(source),
            Content::Image(_) => None,
        };
        // pv-grub can boot from any disk, and the hypervisor only from the first.
        let first = disks.iter().position(|(disk, _)| disk.is_first_in_boot_order).or_else(|| {
            disks
                .iter()
                .position(|disk| disk.0.bus != Bus::Seed && system(disk) != Some(System::Swap))
        });
        let Some(first) = first else { return };
        disks[..=first].rotate_right(1);
        if self.options.platform.is_some() {
            return;
        }
        let device = disks[0].0.configured_name();
        match system(&disks[0]) {
            Some(System::Windows) if self.options.machine.has_device_choice() => {
                self.wrong.push(format!(
                    "disk {device} contains Windows: use --platform virtio to boot it from SATA, or \
                     {AS_WINDOWS}"
                ));
            }
            Some(System::Windows) => {
                self.wrong.push(format!("disk {device} contains Windows: {AS_WINDOWS}"));
            }
            Some(System::Unreadable(name @ ("XFS" | "LVM"))) => {
                self.needs_machine_4 = Some(format!(
                    "disk {device}: a kernel can be loaded from {name} only with machine version 4: run \
                     vpsctl cluster policy set machine-version=4, or {AS_VIRTIO}"
                ));
                if name == "LVM" {
                    self.notes.push(format!("disk {device}: /boot must be on a linear LVM volume of this disk"));
                }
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
                 /boot on ext4, XFS or FAT; otherwise use --platform virtio or --guest windows"
            )),
            _ if is_hvm => {
                self.notes.push("type: hvm: the guest's kernel is loaded without firmware".into());
            }
            _ => {}
        }
    }

    fn boot_on_virtio(&mut self, spec: &mut DomainSpec, disks: &mut [(&SourceDisk, Content)]) {
        spec.set_platform(Platform::Virtio);
        let detected = self.guest.is_windows.then_some(GuestSystem::Windows);
        spec.set_guest_system(self.options.system.or(detected).unwrap_or_default());
        if self.guest.is_from_xen {
            if spec.boot.take().is_some_and(|boot| boot != Default::default()) {
                let note = "the kernel and its command line are ignored: the guest's boot loader is started";
                self.notes.push(note.to_owned());
            }
            let note = "the guest loses Xen's devices: it needs drivers for the new ones, and its \
                        interfaces may get other names";
            self.notes.push(note.to_owned());
        }
        if !self.has_host_kernel(spec) {
            let firmware = if self.guest.is_uefi { Firmware::Uefi } else { Firmware::Bios };
            spec.boot.get_or_insert_default().set_firmware(firmware);
        }
        if let Some(first @ 1..) = disks.iter().position(|(disk, _)| disk.is_first_in_boot_order) {
            disks[..=first].rotate_right(1);
            let label = &disks[0].0.label;
            self.notes.push(format!("disk {label} becomes the first disk, because it is booted"));
        }
    }

    fn has_host_kernel(&mut self, spec: &mut DomainSpec) -> bool {
        let kernel = &spec.boot.get_or_insert_default().kernel;
        if !kernel.is_empty() {
            self.notes.push(format!(
                "kernel: {kernel} must exist on every node that may run the domain; remove this \
                 setting to boot the kernel on the first disk"
            ));
        }
        !kernel.is_empty()
    }
}
