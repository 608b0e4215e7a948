//! Checks that the guest has drivers for its boot disk and its network cards.

use drover_proto::v1::{DiskBus, InterfaceModel};

use super::evidence::Outcome;
use super::kernel::{CARD_DRIVERS, Kernel, modules};
use crate::guest_import::description::Description;
use crate::guest_import::plan::{Plan, bus_name, bus_of, model_of};

/// The bus of the boot disk, and whether the source has the same.
fn boot_bus(guest: &Description, plan: &Plan) -> (DiskBus, bool) {
    let bus = plan.spec.disks.first().map_or(DiskBus::Virtio, bus_of);
    let label = plan.disks.first().map(|(label, _)| label);
    let booted = guest.disks.iter().find(|disk| Some(&disk.label) == label);
    (bus, booted.is_some_and(|disk| disk.bus.equivalent() == Some(bus)))
}

/// `is_prepared` is the operator's statement that Windows has the virtio drivers.
pub(super) fn of_windows(guest: &Description, plan: &Plan, is_prepared: bool) -> (Outcome, String) {
    let (bus, is_kept) = boot_bus(guest, plan);
    let name = bus_name(bus);
    match bus {
        _ if is_kept => (Outcome::Passed, format!("Windows already boots from a {name} disk")),
        DiskBus::Sata => (
            Outcome::Warning,
            "Windows includes a SATA driver, but may have disabled it: if the boot ends with \
             INACCESSIBLE_BOOT_DEVICE, start Windows once in safe mode"
                .to_owned(),
        ),
        _ if is_prepared => {
            (Outcome::Unchecked, "could not be checked: NTFS cannot be read".to_owned())
        }
        _ => (
            Outcome::Failed,
            format!(
                "Windows does not boot from a {name} disk yet: install virtio-win, boot once with \
                 such a disk attached, then pass --guest windows"
            ),
        ),
    }
}

pub(super) fn of_linux(guest: &Description, plan: &Plan, kernel: &Kernel) -> (Outcome, String) {
    let (outcome, detail) = boot_disk(guest, plan, kernel);
    let faults = [legacy_virtio(plan, kernel), missing_card(guest, plan, kernel)];
    let faults = faults.into_iter().flatten();
    faults.fold((outcome, detail), |(outcome, detail), fault| match outcome {
        Outcome::Passed => fault,
        _ => (outcome.max(fault.0), format!("{detail}; {}", fault.1)),
    })
}

fn boot_disk(guest: &Description, plan: &Plan, kernel: &Kernel) -> (Outcome, String) {
    let ((bus, is_kept), release) = (boot_bus(guest, plan), &kernel.release);
    match kernel.missing(bus).as_deref() {
        _ if is_kept => (
            Outcome::Passed,
            format!("Linux {release} already boots from a {} disk", bus_name(bus)),
        ),
        Some([]) => {
            (Outcome::Passed, format!("Linux {release} has {}", modules(bus).join(" and ")))
        }
        Some(missing) => (
            Outcome::Failed,
            format!(
                "neither Linux {release} nor its initramfs has {}: add the modules to the initramfs",
                missing.join(" and ")
            ),
        ),
        None => (
            Outcome::Unchecked,
            format!(
                "could not be checked: the configuration or initramfs of Linux {release} cannot be read"
            ),
        ),
    }
}

fn legacy_virtio(plan: &Plan, kernel: &Kernel) -> Option<(Outcome, String)> {
    let has_virtio = plan.spec.disks.iter().any(|disk| bus_of(disk) != DiskBus::Sata)
        || plan.spec.interfaces.iter().any(|card| model_of(card) == InterfaceModel::Virtio);
    let (outcome, consequence) = match plan.machine.has_legacy_virtio() {
        true => (Outcome::Warning, "which are untested with so old a kernel"),
        false => (Outcome::Failed, "which need machine version 5; or install Linux 4.0 or later"),
    };
    let detail = format!("Linux {} has only legacy virtio drivers, {consequence}", kernel.release);
    (has_virtio && kernel.predates_virtio_1()).then_some((outcome, detail))
}

/// Judges the cards whose driver changes.
fn missing_card(guest: &Description, plan: &Plan, kernel: &Kernel) -> Option<(Outcome, String)> {
    let supported = kernel.cards.as_ref()?;
    let pairs = guest.interfaces.iter().zip(plan.spec.interfaces.iter().map(model_of));
    let (index, (_, model)) = pairs.enumerate().find(|(_, (source, model))| {
        source.equivalent() != Some(*model) && !supported.contains(model)
    })?;
    let (_, option) = CARD_DRIVERS.iter().find(|(card, _)| *card == model)?;
    let detail = format!(
        "Linux {} lacks {option}, which interface {index} needs: install another kernel, or pass \
         --interface-model",
        kernel.release
    );
    Some((Outcome::Failed, detail))
}
