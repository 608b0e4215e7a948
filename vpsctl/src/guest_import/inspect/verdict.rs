//! Judges what was found on a guest's disks. A check fails only on evidence; where that is missing,
//! it reports that it could not be made.

use drover_proto::v1::{DiskBus, Firmware, GuestSystem, Platform};

use super::evidence::{Check, Evidence, Outcome, Verdict};
use super::{Files, Findings, LVM_DEVICES, addresses, drivers, interfaces, macs};
use crate::guest_import::description::Description;
use crate::guest_import::plan::{Plan, bus_of};

/// The filesystems of folders that a host shares with its guest.
const SHARED_FOLDERS: [&str; 7] =
    ["virtiofs", "9p", "vboxsf", "vmhgfs", "fuse.vmhgfs-fuse", "prl_fs", "fuse.prl_fsd"];
/// With one of these words, a line of `/etc/fstab` does not stop the boot.
const OPTIONAL: [&str; 5] = ["swap", "nofail", "noauto", "nobootwait", "x-systemd.automount"];
const SHOWN_MAX: usize = 8;
/// Without boot entries, UEFI starts only the default boot loader.
const NO_VARIABLES: &str =
    "without its UEFI variables, the guest boots only if it has \\EFI\\BOOT\\BOOTX64.EFI";

/// Checks a guest. `has_drivers` is the operator's statement that a Windows guest has been prepared.
pub(crate) fn checks(
    guest: &Description,
    plan: &Plan,
    findings: &Findings,
    has_drivers: bool,
) -> Vec<Check> {
    let is_marked = plan.spec.guest_system() == GuestSystem::Windows;
    let mut verdicts = if plan.spec.platform() == Platform::Xen {
        // Its devices keep their names, so only what it loses is reported.
        let verdict = findings.fstab.as_ref().judge(|fstab| {
            lost_mounts(fstab).unwrap_or_else(|| (Outcome::Passed, "no mount is lost".to_owned()))
        });
        Vec::from_iter((verdict.outcome() >= Outcome::Warning).then_some(("disk names", verdict)))
    } else if findings.is_windows.unwrap_or(is_marked) {
        let detail = "Windows sees a new network adapter, which uses DHCP until it is configured";
        vec![
            (
                "drivers",
                Evidence::configured(plan)
                    .judge(|plan| drivers::of_windows(guest, plan, has_drivers)),
            ),
            (
                "interface names",
                Evidence::configured(()).judge(|()| (Outcome::Warning, detail.to_owned())),
            ),
        ]
    } else {
        vec![
            (
                "drivers",
                findings.kernel.as_ref().judge(|kernel| match kernel {
                    Some(kernel) => drivers::of_linux(guest, plan, kernel),
                    None => (Outcome::Unchecked, String::new()),
                }),
            ),
            ("disk names", disk_names(plan, findings)),
            ("interface names", interfaces::check(guest, &plan.spec, findings)),
        ]
    };
    verdicts.extend(boot_loader(plan, findings).map(|verdict| ("boot loader", verdict)));
    verdicts.extend(macs::check(guest, plan, findings).map(|verdict| ("MAC address", verdict)));
    verdicts.extend(addresses::check(plan, findings).map(|verdict| ("addresses", verdict)));
    verdicts.extend(disk_size(guest, plan, findings).map(|verdict| (super::DISK_SIZE, verdict)));
    verdicts.into_iter().map(|(subject, verdict)| Check { subject, verdict }).collect()
}

/// `None` unless a disk is damaged, or smaller than expected.
fn disk_size(guest: &Description, plan: &Plan, findings: &Findings) -> Option<Verdict> {
    let disks = plan.disks.iter().zip(findings.disks.clues());
    let short = disks.filter_map(|((label, _), facts)| {
        if let Some(reason) = &facts.truncation {
            return Some((Outcome::Failed, format!("{label} is {reason}; copy or export it again")));
        }
        let stated = guest.disks.iter().find(|disk| disk.label == *label)?.storage.capacity;
        (1..stated).contains(&facts.bytes).then(|| {
            let [size, stated] = [facts.bytes, stated].map(drover_types::format_size);
            let detail = format!("{label} has {size}, but its configuration states {stated}: check that the file is complete");
            (Outcome::Warning, detail)
        })
    });
    let damaged = findings.damage.iter().map(|error| (Outcome::Failed, error.clone()));
    let verdict = |found| Evidence::new(found, None).judge(|found| found);
    damaged.chain(short).map(verdict).reduce(Verdict::and)
}

/// `None` if the guest does not boot with firmware.
fn boot_loader(plan: &Plan, findings: &Findings) -> Option<Verdict> {
    let boot = plan.spec.boot.as_ref().filter(|boot| boot.kernel.is_empty())?;
    let firmware = Some(boot.firmware()).filter(|firmware| *firmware != Firmware::Unspecified)?;
    let passed = |detail: &str| (Outcome::Passed, detail.to_owned());
    let missing = |problem: &str| {
        let remedy = "after the import, run `vpsctl domain set NAME --firmware auto` while the \
                      domain is stopped";
        (Outcome::Warning, format!("{problem}: {remedy}"))
    };
    Some(findings.disks.as_ref().judge(|disks| {
        match (firmware, disks.first().and_then(|disk| disk.has_boot_code)) {
            (_, None) => (Outcome::Unchecked, String::new()),
            (Firmware::Uefi, _) if disks.iter().any(|disk| disk.has_efi_partition) => {
                match disks.iter().filter_map(|disk| disk.has_default_loader).max() {
                    _ if plan.variables.is_some() => {
                        passed("the guest has an EFI system partition")
                    }
                    Some(true) => passed("the guest has the default boot loader of UEFI"),
                    Some(false) => (Outcome::Warning, format!("{NO_VARIABLES}, which it lacks")),
                    None => (Outcome::Unchecked, format!("could not be checked: {NO_VARIABLES}")),
                }
            }
            (Firmware::Uefi, _) => missing("no disk has an EFI system partition, which UEFI needs"),
            (_, Some(true)) => passed("the first disk has boot code in its MBR"),
            (_, Some(false)) => {
                missing("the first disk has no MBR boot code, which the BIOS needs")
            }
        }
    }))
}

/// Whether a path names a disk by its bus or model, which change.
fn changes(path: &str, unchanged: &[String]) -> bool {
    let Some(name) = path.strip_prefix("/dev/") else { return false };
    let by_hardware = [
        "disk/by-path/",
        "disk/by-id/ata-",
        "disk/by-id/scsi-",
        "disk/by-id/virtio-",
        "disk/by-id/wwn-",
        "nvme",
    ];
    let disk = name.trim_end_matches(|letter: char| letter.is_ascii_digit());
    let is_lettered = ["sd", "hd", "vd", "xvd"]
        .iter()
        .any(|bus| disk.strip_prefix(bus).is_some_and(|letter| letter.len() == 1));
    let is_kept = |whole: &str| unchanged.iter().any(|kept| kept == whole);
    match by_hardware.iter().any(|prefix| name.starts_with(prefix)) {
        true => !is_kept(name) && !disk.strip_suffix("-part").is_some_and(is_kept),
        false => is_lettered && !is_kept(disk),
    }
}

/// The root device of the first entry. GRUB's own `set root=` has neither of its forms.
pub(super) fn root_device(text: &str) -> Option<&str> {
    let words = text.split_whitespace();
    let mut roots = words.filter_map(|word| Some(word.rsplit_once("root=")?.1.trim_matches('"')));
    roots.find(|root| root.starts_with("/dev/") || root.contains('='))
}

/// The fields of each line of `/etc/fstab`, and whether the boot needs that line.
fn mounts(fstab: &str) -> impl Iterator<Item = (Vec<&str>, bool)> {
    fstab.lines().map(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let mut words = fields.iter().skip(2).take(2).flat_map(|field| field.split(','));
        let is_needed = !words.any(|word| OPTIONAL.contains(&word));
        (fields, is_needed)
    })
}

/// Judges the lines that mount a folder of the old host, or need a CD.
fn lost_mounts(fstab: &str) -> Option<(Outcome, String)> {
    let mut lost: Vec<_> = mounts(fstab)
        .filter(|(fields, is_needed)| match fields[..] {
            [device, _, kind, ..] => {
                let is_cd = ["/dev/sr", "/dev/cdrom", "/dev/dvd"]
                    .iter()
                    .any(|name| device.starts_with(name));
                SHARED_FOLDERS.contains(&kind)
                    || device.contains(".host:/")
                    || (is_cd && *is_needed)
            }
            _ => false,
        })
        .collect();
    lost.sort_by_key(|(_, is_needed)| !is_needed);
    let (outcome, remedy) = match lost.first()?.1 {
        true => (Outcome::Failed, ": remove these lines, or add nofail"),
        false => (Outcome::Warning, ""),
    };
    let lines: Vec<String> = lost
        .iter()
        .take(SHOWN_MAX)
        .map(|(fields, _)| format!("\"{}\"", fields[..3].join(" ")))
        .collect();
    Some((
        outcome,
        format!(
            "shared folders and CDs are not imported, but /etc/fstab mounts {}{remedy}",
            lines.join(", ")
        ),
    ))
}

/// The selected devices that `root=` and `/etc/fstab` name, and whether the boot needs any of them.
fn named_devices(
    fstab: &str,
    boot_files: &Files,
    is_selected: impl Fn(&&str) -> bool,
) -> Option<(String, bool)> {
    let roots = boot_files.iter().filter_map(|(place, text)| {
        Some((format!("root={} in {place}", root_device(text).filter(&is_selected)?), true))
    });
    let lines = mounts(fstab).filter_map(|(fields, is_needed)| {
        let device = fields.first().copied().filter(&is_selected)?;
        Some((format!("{device} in /etc/fstab"), is_needed))
    });
    let mut named: Vec<(String, bool)> = roots.chain(lines).collect();
    named.sort_by_key(|(_, is_needed)| !is_needed);
    let is_needed = named.first()?.1;
    let list: Vec<String> = named.into_iter().take(SHOWN_MAX).map(|(device, _)| device).collect();
    Some((list.join(", "), is_needed))
}

fn renamed_devices(plan: &Plan, fstab: &str, boot_files: &Files) -> Option<(Outcome, String)> {
    let (list, is_needed) =
        named_devices(fstab, boot_files, |device| changes(device, &plan.unchanged_devices))?;
    let outcome = if is_needed { Outcome::Failed } else { Outcome::Warning };
    Some((outcome, format!("these devices get other names, so replace them with UUID=: {list}")))
}

/// Linux probes the controllers of SCSI and SATA disks in parallel.
fn unstable_devices(plan: &Plan, fstab: &str, boot_files: &Files) -> Option<(Outcome, String)> {
    plan.spec.disks.iter().filter(|disk| bus_of(disk) != DiskBus::Virtio).nth(1)?;
    let (list, _) = named_devices(fstab, boot_files, |device| {
        device.starts_with("/dev/sd") && !changes(device, &plan.unchanged_devices)
    })?;
    let detail = format!("these names may swap at any boot, so replace them with UUID=: {list}");
    Some((Outcome::Warning, detail))
}

/// Judges the entries of LVM that identify a disk by its hardware.
fn pinned_volumes(plan: &Plan, lvm_devices: &str) -> Option<(Outcome, String)> {
    let is_lost = |line: &str| {
        let value = |key| line.split_whitespace().find_map(|word| word.strip_prefix(key));
        match value("IDTYPE=") {
            Some("sys_serial") => {
                plan.spec.disks.iter().all(|disk| Some(&*disk.serial) != value("IDNAME="))
            }
            kind => kind.is_some_and(|kind| kind.contains("wwid")),
        }
    };
    let detail = format!(
        "{LVM_DEVICES} selects a disk by an identifier that may change, and LVM would then ignore \
         that disk: remove the file"
    );
    lvm_devices.lines().any(is_lost).then_some((Outcome::Warning, detail))
}

fn disk_names(plan: &Plan, findings: &Findings) -> Verdict {
    let of_host = plan.spec.boot.iter().filter(|boot| !boot.kernel.is_empty());
    let of_host: Files = of_host
        .map(|boot| ("the kernel's command line".to_owned(), boot.command_line.clone()))
        .collect();
    let boot_files = if of_host.is_empty() {
        findings.boot_files.as_ref()
    } else {
        Evidence::configured(&of_host)
    };
    let skipped =
        plan.skips_disks.then(|| "the guest may mount a disk that is left out".to_owned());
    findings.fstab.as_ref().and(boot_files).unless(skipped).judge(|(fstab, boot_files)| {
        let faults = [
            renamed_devices(plan, fstab, boot_files),
            unstable_devices(plan, fstab, boot_files),
            lost_mounts(fstab),
            pinned_volumes(plan, &findings.lvm_devices),
        ];
        let faults = faults.into_iter().flatten();
        let worst =
            faults.reduce(|one, other| (one.0.max(other.0), format!("{}; {}", one.1, other.1)));
        worst.unwrap_or_else(|| {
            (Outcome::Passed, "/etc/fstab and root= name no device that changes".to_owned())
        })
    })
}
