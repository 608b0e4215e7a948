//! Plans the disks: where their data comes from, and which names they get.

use std::path::Path;

use drover_proto::v1::{Disk, DiskBus, DomainSpec, GuestSystem};
use drover_types::{DISKS_MAX, XenDisk};

use super::identity::link_by_id;
use super::{Content, Options, Planner};
use crate::disk_copy::{Location, Source, format_named};
use crate::guest_import::description::{Bus, Format, Medium, Place, SourceDisk, Storage};
use crate::guest_import::xl;

impl<'a> Planner<'a> {
    /// The disks to import, with their data.
    pub(super) fn disks(&mut self) -> Vec<(&'a SourceDisk, Content)> {
        let Options { contents, skipped_disks, buses, .. } = self.options;
        let given = contents.iter().map(|(label, _)| ("--disk", label));
        let buses = buses.iter().filter_map(|given| Some(("--disk-bus", given.label.as_ref()?)));
        for (flag, label) in
            given.chain(buses).chain(skipped_disks.iter().map(|label| ("--skip-disk", label)))
        {
            let media = self.guest.media.iter().map(|medium| &medium.disk);
            let all = self.guest.disks.iter().chain(media);
            if !all.clone().any(|disk| has_label(disk, label)) {
                let labels = all.map(|disk| disk.label.as_str()).collect::<Vec<_>>().join(", ");
                self.wrong.push(format!(
                    "{flag} {label}: the configuration has no such disk; accepted: {labels}"
                ));
            }
        }
        let mut disks: Vec<_> = self.guest.disks.iter().chain(self.media()).collect();
        disks.retain(|disk| !self.is_skipped(disk));
        if disks.len() > DISKS_MAX {
            self.wrong.push(format!("disk: {}; accepted: at most {DISKS_MAX}", disks.len()));
        }
        if disks.is_empty() && !self.options.uploads_images {
            self.wrong.push("the configuration has no disk to import".to_owned());
        }
        let mut found = Vec::new();
        for disk in disks {
            let given = contents.iter().find(|(label, _)| has_label(disk, label));
            let given = given.map(|(_, content)| content);
            let content = match self.options.uploads_images {
                true => image_content(disk, given),
                false => self.volume_content(disk, given),
            };
            match content {
                Ok(content) => found.push((disk, content)),
                Err(wrong) => self.wrong.push(format!("disk {}: {wrong}", disk.label)),
            }
        }
        found
    }

    pub(super) fn is_skipped(&self, disk: &SourceDisk) -> bool {
        self.options.skipped_disks.iter().any(|label| has_label(disk, label))
    }

    /// The media that `--disk` turns into disks. The others get a note.
    fn media(&mut self) -> Vec<&'a SourceDisk> {
        let mut given = Vec::new();
        for Medium { name, disk, is_examined } in &self.guest.media {
            let label = &disk.label;
            if self.options.contents.iter().any(|(other, _)| other == label) {
                given.push(disk);
                continue;
            }
            let doubt = match (is_examined, self.options.uploads_images) {
                (true, _) => String::new(),
                (false, true) => {
                    "; to keep a cloud-init drive, use vpsctl domain import".to_owned()
                }
                (false, false) => format!(
                    "; it cannot be read here, so if it is a cloud-init drive, pass --disk {label}=FILE"
                ),
            };
            self.notes.push(format!(
                "disk {label}: the medium {name} is not imported; use vpsctl image import and vpsctl domain cdrom{doubt}"
            ));
        }
        given
    }

    fn volume_content(
        &self,
        disk: &SourceDisk,
        given: Option<&Content>,
    ) -> Result<Content, String> {
        let mut storage = disk.storage.clone();
        if let Some(Content::File(path)) = given {
            // The file may be a converted copy. Its content is the guest's, so it is not probed.
            let extension = path.extension().and_then(|extension| extension.to_str());
            if let Some(format) = extension.filter(|format| format_named(format).is_some()) {
                storage.format = Some(format.to_owned());
            }
            storage.place = Place::Known(Location::Path(path.clone()));
        }
        let label = &disk.label;
        self.source(storage)
            .map(Content::Disk)
            .map_err(|wrong| format!("{wrong}; pass --disk {label}=FILE, or --skip-disk {label}"))
    }

    pub(super) fn source(&self, storage: Storage) -> Result<Source, String> {
        let location = match storage.place {
            Place::Known(location) => location,
            Place::Lookup(command) => return Err(format!("{} did not run", command.join(" "))),
            Place::Unreadable(reason) => return Err(reason),
        };
        let named = |name: String| {
            format_named(&name).ok_or_else(|| {
                format!("the format {name} is not supported: convert the disk with qemu-img convert -O qcow2")
            })
        };
        let mut source = Source::new(location, storage.format.map(named).transpose()?);
        if let Location::Path(path) = &source.location {
            if !path.exists() {
                return Err(format!(
                    "{} is not on this machine, or is an inactive volume",
                    path.display()
                ));
            }
            // The base of a linked clone in Proxmox lies in a sibling directory.
            let is_in_images = self.guest.format == Format::Proxmox
                && path.ancestors().nth(2).is_some_and(|folder| folder.ends_with("images"));
            let absolute = std::path::absolute(path).unwrap_or_default();
            let folder = absolute.ancestors().nth(if is_in_images { 2 } else { 1 });
            source.permitted = [&storage.backing, self.options.backing_dirs].concat();
            // An appliance is a stranger's file, and must be self-contained.
            source
                .permitted
                .extend(folder.filter(|_| !self.guest.format.is_appliance()).map(Path::to_owned));
        }
        Ok(source)
    }

    /// The store of the UEFI variables, if the guest has one that can be read.
    pub(super) fn variables(&mut self) -> Option<Source> {
        let is_uefi = self.guest.is_uefi && self.is_virtio();
        let has_kernel = self.guest.spec.boot.as_ref().is_some_and(|boot| !boot.kernel.is_empty());
        if !is_uefi || has_kernel || self.options.uploads_images {
            return None;
        }
        let storage = self
            .guest
            .variables
            .clone()
            .ok_or_else(|| "the configuration names no store".to_owned());
        let source = storage.and_then(|storage| self.source(storage));
        source
            .map_err(|reason| self.notes.push(crate::guest_import::uefi::not_imported(&reason)))
            .ok()
    }

    /// Adds the disks to `spec`, and returns the device names that stay the same.
    pub(super) fn add_disks(
        &mut self,
        spec: &mut DomainSpec,
        disks: &[(&SourceDisk, Content)],
    ) -> Vec<String> {
        let is_virtio = self.is_virtio();
        let are_in_order = disks.iter().zip(0..).all(
            |((disk, _), at)| matches!(disk.bus, Bus::Xen(_, name) if name == XenDisk::at(at)),
        );
        let xen_name = |(disk, _): &(&SourceDisk, Content)| match disk.bus {
            Bus::Xen(_, name) => Some(name),
            _ => None,
        };
        let mut taken: Vec<XenDisk> = disks.iter().filter_map(xen_name).collect();
        let mut unchanged = Vec::new();
        let (mut virtio_letters, mut scsi_letters) = ('a'..='z', 'a'..='z');
        for (index, (disk, _)) in disks.iter().enumerate() {
            let (device, bus) = (self.device_name(disk), self.disk_bus(index, disk));
            let name = match disk.bus {
                Bus::Xen(_, name) if !is_virtio => name.to_string(),
                Bus::Xen(_, name) if name.partition().is_some() => {
                    self.wrong
                        .push(format!("disk {device}: a single partition needs --platform xen"));
                    continue;
                }
                _ if !is_virtio => {
                    let free = XenDisk::first_free(&taken);
                    taken.extend(free);
                    free.map(|name| name.to_string()).unwrap_or_default()
                }
                _ if bus == DiskBus::Virtio => {
                    format!("vd{}", virtio_letters.next().unwrap_or('z'))
                }
                _ => format!("sd{}", scsi_letters.next().unwrap_or('z')),
            };
            if disk.bus == Bus::Seed {
                self.notes.push(format!(
                    "the cloud-init drive {} becomes the read-only disk {name}, so that cloud-init \
                     does not configure the guest again",
                    disk.label
                ));
            } else if device == name {
                unchanged.push(device);
            } else if spec.guest_system() != GuestSystem::Windows {
                self.notes
                    .push(format!("disk {device} becomes {name}: check the guest's /etc/fstab"));
            }
            let xen_device = if are_in_order || is_virtio { String::new() } else { name };
            let serial = self.serial(spec, disk);
            unchanged.extend((!serial.is_empty()).then(|| link_by_id(bus, &serial)));
            spec.disks.push(Disk {
                // The default needs no newer machine or cluster version.
                bus: if bus == DiskBus::Virtio { DiskBus::Unspecified } else { bus }.into(),
                serial,
                // Proxmox only displays the stated size.
                size_bytes: if self.guest.format.is_appliance() {
                    disk.storage.capacity
                } else {
                    0
                },
                read_only: disk.read_only,
                xen_device,
                ..Disk::default()
            });
        }
        if scsi_letters.next() > Some('b') && spec.guest_system() != GuestSystem::Windows {
            let note = "each SCSI or SATA disk has a controller of its own, so Linux may swap sda, \
                        sdb and so on at any boot: the guest should mount them by UUID";
            self.notes.push(note.to_owned());
        }
        unchanged
    }

    /// The disk's name on the source. Linux letters the disks of a bus without gaps.
    fn device_name(&self, disk: &SourceDisk) -> String {
        let prefix = |bus: &Bus| match bus {
            Bus::Virtio => "vd",
            Bus::Nvme => "nvme",
            Bus::Seed => "sr",
            _ => "sd",
        };
        let earlier = self.guest.disks.iter().take_while(|other| other.label != disk.label);
        let index = earlier.filter(|other| prefix(&other.bus) == prefix(&disk.bus)).count();
        match &disk.bus {
            Bus::Xen(device, _) => device.clone(),
            Bus::Nvme => format!("nvme0n{}", index + 1),
            bus => format!("{}{}", prefix(bus), ('a'..='z').nth(index).unwrap_or('z')),
        }
    }
}

pub(super) fn has_label(disk: &SourceDisk, label: &str) -> bool {
    disk.label == label || matches!(disk.bus, Bus::Xen(_, name) if xl::disk_name(label) == Ok(name))
}

/// The image or file for a disk of `import-xl`.
fn image_content(disk: &SourceDisk, given: Option<&Content>) -> Result<Content, String> {
    if let Some(content) = given {
        return Ok(content.clone());
    }
    let name = &disk.label;
    let Place::Known(Location::Path(path)) = &disk.storage.place else {
        return Err(format!("specify its source with --disk {name}=FILE"));
    };
    let target = path.display();
    match disk.storage.format.as_deref().filter(|format| !["raw", "qcow2"].contains(format)) {
        Some(format) => Err(format!(
            "{target} has the format {format}; accepted: raw and qcow2. Convert it with \
             qemu-img convert -O qcow2, and pass --disk {name}=FILE"
        )),
        None if path.exists() => Ok(Content::File(path.clone())),
        None => Err(format!(
            "{target} is not on this machine; specify its source with --disk {name}=IMAGE or \
             --disk {name}=FILE"
        )),
    }
}
