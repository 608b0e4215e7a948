//! A vCPU's registers: their values at boot, and how they are saved and restored.
//!
//! The order of KVM's ioctls matters. It is the same as in other hypervisors:
//!
//! - saving: the MP state first, as KVM processes a pending INIT or SIPI when it is read, which
//!   changes other registers; the MSRs before the local APIC, as one of them is its timer
//!   ([`timer`]);
//! - restoring: CPUID before all that depends on it; the special registers (with the APIC's base)
//!   before the local APIC; the APIC before the MSRs; among these the TSC first and the TSC
//!   deadline last, as KVM starts the timer relative to the TSC; pending events at the end.

use std::time::Instant;

use drover_proto::v1::CpuFeatures;
use drover_vmm_api::cpu::model::MSR_ARCH_CAPABILITIES;
use kvm_bindings::{
    CpuId, Msrs, kvm_cpuid_entry2, kvm_debugregs, kvm_dtable, kvm_lapic_state, kvm_mp_state,
    kvm_msr_entry, kvm_regs, kvm_segment, kvm_sregs, kvm_vcpu_events, kvm_xcrs, kvm_xsave,
};
use kvm_ioctls::VcpuFd;
use zerocopy::{FromBytes, Immutable, IntoBytes};

use super::clock::{StoppedClock, cycles, timed};
use super::pae::{self, DirectoryPointers};
use super::tsc_rate::{TscControl, TscRate};
use super::xen::HYPERCALL_MSR;
use crate::loader::{self, BootProtocol, LoadedKernel};
use crate::state::{self, Decoder, Encoder, StateError, StateSection, kind};

/// Version of the vCPU's section.
const VERSION: u32 = 1;
/// The version that ends with PAE's page directory pointers. Only a vCPU that has them uses it.
const VERSION_WITH_POINTERS: u32 = 2;
/// KVM's own limits (`KVM_MAX_CPUID_ENTRIES`, `KVM_MAX_MSR_ENTRIES`).
const ENTRIES_MAX: u32 = 256;

const MSR_TSC: u32 = 0x10;
const MSR_MISC_ENABLE: u32 = 0x1a0;
const MSR_MTRR_DEFAULT_TYPE: u32 = 0x2ff;
const MSR_TSC_DEADLINE: u32 = 0x6e0;
/// Enables asynchronous page faults, whose interrupt vector is in another MSR.
const MSR_ASYNC_FAULTS: u32 = 0x4b56_4d02;

/// An operation on a vCPU that failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{step}: {reason}")]
pub struct VcpuStateError {
    /// The operation.
    pub step: String,
    /// Why it failed.
    pub reason: String,
}

impl From<StateError> for VcpuStateError {
    fn from(error: StateError) -> Self {
        Self { step: "reading the state of a vCPU".into(), reason: error.to_string() }
    }
}

/// The context needed to save and restore a vCPU, apart from its file descriptor.
#[derive(Debug, Clone)]
pub(super) struct VcpuStates {
    /// The MSRs that belong to the state. Those that KVM refuses to read are removed from the list.
    pub msrs: Vec<u32>,
    /// CPUID as the VMM set it. KVM's own copy also reflects control registers of the guest.
    pub cpuid: Vec<kvm_cpuid_entry2>,
    /// The guest reads the host's TSC, so neither its value nor its rate is restored.
    pub is_paravirtual: bool,
    pub tsc_rate: TscRate,
    /// Both the machine version and KVM support PAE's page directory pointers.
    pub has_pae_pointers: bool,
}

/// The MSRs of a guest's state: those that KVM lists, and two groups that it emulates without
/// listing them.
pub(super) fn saved_msrs(listed: &[u32]) -> Vec<u32> {
    let mtrrs = (0x200..=0x20f).chain([0x250, 0x258, 0x259]).chain(0x268..=0x26f);
    // The control registers of KVM's 32 machine-check banks. The other three registers of each bank
    // stay zero, because the VMM injects no machine checks.
    let banks = (0x400..0x480).step_by(4);
    let unlisted = mtrrs.chain([MSR_MTRR_DEFAULT_TYPE]).chain(banks);
    let unlisted = unlisted.filter(|msr| !listed.contains(msr));
    listed.iter().copied().filter(|msr| is_saved(*msr)).chain(unlisted).collect()
}

/// Whether an MSR that KVM lists is part of the guest's state. VMX and performance counter MSRs are
/// not: neither feature is exposed, and KVM rejects writes to some of them.
fn is_saved(msr: u32) -> bool {
    !matches!(msr,
        0x480..=0x492
        // Intel: counters, event selectors, fixed counters, global control, PEBS, offcore.
        | 0xc1..=0xc8 | 0x186..=0x18d | 0x1a6 | 0x1a7 | 0x309..=0x30c | 0x345 | 0x38d..=0x391
        | 0x3f1 | 0x3f2 | 0x4c1..=0x4c8 | 0x600
        // AMD: legacy, core and version 2 counters.
        | 0xc001_0000..=0xc001_0007 | 0xc001_0200..=0xc001_020b | 0xc000_0300..=0xc000_0303)
}

/// Sets the CPUID of a new vCPU.
pub(super) fn set_cpuid(fd: &VcpuFd, entries: &[kvm_cpuid_entry2]) -> Result<(), VcpuStateError> {
    let step = "setting CPUID";
    let cpuid = CpuId::from_entries(entries)
        .map_err(|error| VcpuStateError { step: step.into(), reason: format!("{error:?}") })?;
    check(step, fd.set_cpuid2(&cpuid))
}

/// Sets registers of a new vCPU that a firmware would set after a reset.
pub(super) fn set_up(fd: &VcpuFd) -> Result<(), VcpuStateError> {
    /// MTRRs are enabled, with write-back as the default type.
    const MTRR_ON_WRITE_BACK: u64 = 1 << 11 | 6;
    const FAST_STRINGS: u64 = 1;
    let msrs =
        [entry(MSR_MISC_ENABLE, FAST_STRINGS), entry(MSR_MTRR_DEFAULT_TYPE, MTRR_ON_WRITE_BACK)];
    set_msrs(fd, &msrs)
}

/// Sets the parts of a CPU model that are not in CPUID, which must already be set.
pub(super) fn set_model(
    fd: &VcpuFd,
    model: &CpuFeatures,
    host: &CpuFeatures,
) -> Result<(), VcpuStateError> {
    if !host.has_tsc_of(model) {
        check("setting the TSC frequency", fd.set_tsc_khz(model.tsc_khz))?;
        // KVM keeps the offset that it chose for the host's frequency, so the scaled counter would
        // begin anywhere. Writing 0 also synchronizes it with the vCPU that was set before.
        set_msrs(fd, &[entry(MSR_TSC, 0)])?;
    }
    set_msrs(fd, &[entry(MSR_ARCH_CAPABILITIES, model.arch_capabilities)])
}

/// The first vCPU's registers at a kernel's entry: flat segments, and either 64-bit mode with RSI
/// at the kernel's parameters (Linux's `Documentation/arch/x86/boot.rst`), or 32-bit mode without
/// paging and with EBX at the start info (Xen's `docs/misc/pvh.pandoc`).
pub(super) fn set_entry(fd: &VcpuFd, kernel: &LoadedKernel) -> Result<(), VcpuStateError> {
    const PROTECTED_MODE: u64 = 1;
    const PAGING: u64 = 1 << 31;
    const PHYSICAL_ADDRESS_EXTENSION: u64 = 1 << 5;
    const LONG_MODE_ENABLED_ACTIVE: u64 = 1 << 8 | 1 << 10;
    /// The reserved bit that is always set.
    const FLAGS: u64 = 2;
    let mut sregs = check("reading special registers", fd.get_sregs())?;
    let mut regs = kvm_regs { rip: kernel.entry.0, rflags: FLAGS, ..Default::default() };
    let segment = |selector: u16, kind: u8| kvm_segment {
        base: 0,
        limit: 0xffff_ffff,
        selector,
        type_: kind,
        present: 1,
        db: 1,
        s: 1,
        g: 1,
        ..Default::default()
    };
    (sregs.cr0, sregs.cr4, sregs.efer) = (PROTECTED_MODE, 0, 0);
    match kernel.protocol {
        BootProtocol::Linux { parameters, page_tables } => {
            sregs.cs = kvm_segment { l: 1, db: 0, ..segment(0x10, 0xb) };
            sregs.cr0 |= PAGING;
            sregs.cr3 = page_tables.0;
            sregs.cr4 = PHYSICAL_ADDRESS_EXTENSION;
            sregs.efer = LONG_MODE_ENABLED_ACTIVE;
            regs.rsi = parameters.0;
        }
        BootProtocol::Pvh { start_info } => {
            sregs.cs = segment(0x8, 0xb);
            regs.rbx = start_info.0;
        }
    }
    let data = segment(0x18, 0x3);
    (sregs.ds, sregs.es, sregs.fs, sregs.gs, sregs.ss) = (data, data, data, data, data);
    sregs.tr =
        kvm_segment { limit: 0x67, selector: 0x20, type_: 0xb, present: 1, ..Default::default() };
    let limit = (size_of_val(&loader::GDT) - 1) as u16;
    sregs.gdt = kvm_dtable { base: loader::GDT_START.0, limit, ..Default::default() };
    check("setting special registers", fd.set_sregs(&sregs))?;
    check("setting registers", fd.set_regs(&regs))
}

impl VcpuStates {
    /// Xen's hypercall MSR has the number of Hyper-V's guest OS id, so older VMMs save it for Xen
    /// guests. Writing it makes KVM overwrite guest page 0 and, on a vCPU that has not started,
    /// switch to Xen's 32-bit layout.
    fn is_restored(&self, msr: u32) -> bool {
        msr != HYPERCALL_MSR || self.msrs.contains(&msr)
    }

    /// Saves the state of a parked vCPU. The TSC is calculated back to `at`, when kvmclock was read:
    /// Linux distrusts a TSC that differs from kvmclock by a fraction of a millisecond.
    pub(super) fn save(
        &mut self,
        fd: &VcpuFd,
        index: u32,
        at: Instant,
    ) -> Result<StateSection, VcpuStateError> {
        let mp_state = check("reading the MP state", fd.get_mp_state())?;
        let regs = check("reading registers", fd.get_regs())?;
        let sregs = check("reading special registers", fd.get_sregs())?;
        let pointers = if self.has_pae_pointers { pae::get(fd) } else { Ok(None) };
        let pointers = check("reading page directory pointers", pointers)?;
        let xsave = check("reading the extended state", fd.get_xsave())?;
        let xcrs = check("reading extended control registers", fd.get_xcrs())?;
        let debug = check("reading debug registers", fd.get_debug_regs())?;
        let (mut msrs, lapic) = timer(fd, &mut self.msrs)?;
        if let Some(tsc) = msrs.iter_mut().find(|msr| msr.index == MSR_TSC) {
            let mut indices = vec![MSR_TSC];
            let (now, read_at) = timed(|| get_msrs(fd, &mut indices));
            let passed = cycles(read_at.saturating_duration_since(at), fd.khz());
            tsc.data = now?.first().map_or(tsc.data, |now| now.data.saturating_sub(passed));
        }
        let events = check("reading pending events", fd.get_vcpu_events())?;

        Ok(section(index, pointers, |out| {
            out.u32(self.cpuid.len() as u32);
            for entry in &self.cpuid {
                write(out, entry);
            }
            out.u32(self.tsc_rate.expected_khz(fd));
            write(out, &mp_state);
            write(out, &regs);
            write(out, &sregs);
            write(out, &xsave);
            write(out, &xcrs);
            write(out, &debug);
            write(out, &lapic);
            out.u32(msrs.len() as u32);
            for msr in &msrs {
                out.u32(msr.index);
                out.u64(msr.data);
            }
            write(out, &events);
        }))
    }

    /// Restores a vCPU that has never run. `clock` gives the time for which the guest was stopped.
    /// Without it, as in a rehearsal, the TSC is not written: KVM treats a second write that
    /// differs by less than a second as a request to synchronize with the first.
    ///
    /// A vCPU that is added to the guest gets the section of another one, and takes only its TSC.
    pub(super) fn restore(
        &mut self,
        fd: &VcpuFd,
        index: u32,
        section: &StateSection,
        clock: Option<StoppedClock>,
    ) -> Result<(), VcpuStateError> {
        let mut fields = state::fields(section, VERSION_WITH_POINTERS)?;
        let cpuid = read_cpuid(&mut fields)?;
        let tsc_khz = fields.u32("vcpu tsc rate")?;
        let mp_state: kvm_mp_state = read(&mut fields, "vcpu mp state")?;
        let regs: kvm_regs = read(&mut fields, "vcpu registers")?;
        let sregs: kvm_sregs = read(&mut fields, "vcpu special registers")?;
        let xsave: kvm_xsave = read(&mut fields, "vcpu extended state")?;
        let xcrs: kvm_xcrs = read(&mut fields, "vcpu extended control registers")?;
        let debug: kvm_debugregs = read(&mut fields, "vcpu debug registers")?;
        let lapic: kvm_lapic_state = read(&mut fields, "vcpu local apic")?;
        let count = bounded(fields.u32("vcpu msrs")?, "vcpu msrs")?;
        let mut msrs: Vec<kvm_msr_entry> = (0..count)
            .map(|_| Ok(entry(fields.u32("vcpu msr")?, fields.u64("vcpu msr value")?)))
            .collect::<Result<_, StateError>>()?;
        let events: kvm_vcpu_events = read(&mut fields, "vcpu events")?;
        let pointers = finish(section, fields)?;

        // Once PVM has its MSRs, setting RFLAGS writes to guest memory, depending on the privilege
        // level of the previous state. So a vCPU is restored only once.
        if self.is_paravirtual && clock.is_none() {
            return Ok(());
        }
        let (clock, tsc_khz) = if self.is_paravirtual { (None, 0) } else { (clock, tsc_khz) };
        let advance_tsc = |msrs: &mut Vec<kvm_msr_entry>| {
            msrs.retain(|msr| msr.index != MSR_TSC || clock.is_some());
            let tsc = msrs.iter_mut().find(|msr| msr.index == MSR_TSC);
            if let (Some(tsc), Some(clock)) = (tsc, clock) {
                tsc.data = clock.tsc_at(Instant::now(), tsc.data, tsc_khz);
            }
        };
        if section.instance != index {
            self.tsc_rate.restore(fd, index, tsc_khz);
            msrs.retain(|msr| msr.index == MSR_TSC);
            advance_tsc(&mut msrs);
            return set_msrs(fd, &msrs);
        }
        if !same(&cpuid, &self.cpuid) {
            set_cpuid(fd, &cpuid)?;
            self.cpuid = cpuid;
        }
        self.tsc_rate.restore(fd, index, tsc_khz);
        check("setting the MP state", fd.set_mp_state(mp_state))?;
        check("setting registers", fd.set_regs(&regs))?;
        check("setting special registers", fd.set_sregs(&sregs))?;
        if let Some(pointers) = pointers.filter(|_| self.has_pae_pointers) {
            check("setting page directory pointers", pae::set(fd, pointers))?;
        }
        // SAFETY: KVM reads the size reported by KVM_CAP_XSAVE2. That exceeds this structure only
        // with opt-in features (AMX), which this process does not request.
        check("setting the extended state", unsafe { fd.set_xsave(&xsave) })?;
        check("setting extended control registers", fd.set_xcrs(&xcrs))?;
        check("setting debug registers", fd.set_debug_regs(&debug))?;
        check("setting the local APIC", fd.set_lapic(&lapic))?;
        msrs.retain(|msr| self.is_restored(msr.index));
        advance_tsc(&mut msrs);
        set_msrs(fd, &in_order(msrs))?;
        check("setting pending events", fd.set_vcpu_events(&events))
    }
}

/// Builds a vCPU's section from the `fields` that all its versions have, and the pointers.
fn section(
    index: u32,
    pointers: Option<DirectoryPointers>,
    fields: impl FnOnce(&mut Encoder),
) -> StateSection {
    let version = if pointers.is_some() { VERSION_WITH_POINTERS } else { VERSION };
    state::section(kind::VCPU, index, version, |out| {
        fields(out);
        pointers.iter().for_each(|pointers| write(out, pointers));
    })
}

/// Reads the end of a vCPU's section, after the fields that all its versions have.
fn finish(
    section: &StateSection,
    mut fields: Decoder<'_>,
) -> Result<Option<DirectoryPointers>, StateError> {
    let has_pointers = section.version >= VERSION_WITH_POINTERS;
    let pointers = has_pointers.then(|| read(&mut fields, "vcpu pae pointers")).transpose()?;
    fields.finish("vcpu")?;
    Ok(pointers)
}

/// The ioctls that read a vCPU's timer.
trait TimerRegisters {
    fn msrs(&self, indices: &mut Vec<u32>) -> Result<Vec<kvm_msr_entry>, VcpuStateError>;
    fn lapic(&self) -> Result<kvm_lapic_state, VcpuStateError>;
}

impl TimerRegisters for VcpuFd {
    fn msrs(&self, indices: &mut Vec<u32>) -> Result<Vec<kvm_msr_entry>, VcpuStateError> {
        get_msrs(self, indices)
    }

    fn lapic(&self) -> Result<kvm_lapic_state, VcpuStateError> {
        check("reading the local APIC", self.get_lapic())
    }
}

/// Reads the MSRs and then the local APIC. The timer keeps running while the vCPU is parked, and on
/// expiry KVM may clear the TSC deadline and set the APIC's interrupt bit together. This order
/// captures at least one of the two. The reverse order could miss both, and a guest waiting for the
/// interrupt would never rearm its timer.
fn timer(
    vcpu: &impl TimerRegisters,
    indices: &mut Vec<u32>,
) -> Result<(Vec<kvm_msr_entry>, kvm_lapic_state), VcpuStateError> {
    let msrs = vcpu.msrs(indices)?;
    Ok((msrs, vcpu.lapic()?))
}

/// Extracts the CPUID table from a vCPU's section.
///
/// # Errors
/// Fails if the section is malformed.
pub(super) fn cpuid_of(section: &StateSection) -> Result<Vec<kvm_cpuid_entry2>, StateError> {
    read_cpuid(&mut state::fields(section, VERSION_WITH_POINTERS)?)
}

fn read_cpuid(fields: &mut Decoder<'_>) -> Result<Vec<kvm_cpuid_entry2>, StateError> {
    let count = bounded(fields.u32("vcpu cpuid entries")?, "vcpu cpuid entries")?;
    (0..count).map(|_| read(fields, "vcpu cpuid")).collect()
}

/// Sorts the TSC to the front, and the MSRs that can raise an interrupt to the end.
fn in_order(mut msrs: Vec<kvm_msr_entry>) -> Vec<kvm_msr_entry> {
    msrs.sort_by_key(|msr| match msr.index {
        MSR_TSC => 0,
        MSR_TSC_DEADLINE | MSR_ASYNC_FAULTS => 2,
        _ => 1,
    });
    msrs
}

fn entry(index: u32, data: u64) -> kvm_msr_entry {
    kvm_msr_entry { index, data, ..Default::default() }
}

/// Whether two CPUID tables are equal.
fn same(one: &[kvm_cpuid_entry2], other: &[kvm_cpuid_entry2]) -> bool {
    one.as_bytes() == other.as_bytes()
}

/// Reads these MSRs. Those that KVM refuses to read are removed from the list, so that the next
/// time one ioctl suffices.
fn get_msrs(fd: &VcpuFd, indices: &mut Vec<u32>) -> Result<Vec<kvm_msr_entry>, VcpuStateError> {
    let step = "reading MSRs";
    loop {
        let entries: Vec<_> = indices.iter().map(|index| entry(*index, 0)).collect();
        let mut msrs = Msrs::from_entries(&entries)
            .map_err(|error| VcpuStateError { step: step.into(), reason: format!("{error:?}") })?;
        // KVM stops at the first MSR that it rejects.
        let count = check(step, fd.get_msrs(&mut msrs))?;
        if count >= indices.len() {
            return Ok(msrs.as_slice().to_vec());
        }
        indices.remove(count);
    }
}

/// Writes these MSRs. A rejected MSR is ignored if its value is 0, because the guest did not use
/// it.
fn set_msrs(fd: &VcpuFd, msrs: &[kvm_msr_entry]) -> Result<(), VcpuStateError> {
    let step = "setting MSRs";
    let mut rest = msrs;
    while !rest.is_empty() {
        let batch = Msrs::from_entries(rest)
            .map_err(|error| VcpuStateError { step: step.into(), reason: format!("{error:?}") })?;
        let count = check(step, fd.set_msrs(&batch))?.min(rest.len());
        if let Some(refused) = rest.get(count)
            && refused.data != 0
        {
            let (index, value) = (refused.index, refused.data);
            let reason = format!("KVM rejected {value:#x} in MSR {index:#x}");
            return Err(VcpuStateError { step: step.into(), reason });
        }
        rest = &rest[(count + 1).min(rest.len())..];
    }
    Ok(())
}

fn check<T>(step: &str, result: Result<T, kvm_ioctls::Error>) -> Result<T, VcpuStateError> {
    result.map_err(|error| VcpuStateError { step: step.into(), reason: error.to_string() })
}

/// Writes a structure of the kernel's ABI.
pub(super) fn write(out: &mut Encoder, value: &(impl IntoBytes + Immutable)) {
    out.raw(value.as_bytes());
}

/// Reads what [`write()`] wrote.
pub(super) fn read<T: FromBytes>(
    fields: &mut Decoder<'_>,
    field: &'static str,
) -> Result<T, StateError> {
    let bytes = fields.raw(field, size_of::<T>())?;
    T::read_from_bytes(bytes).map_err(|_| StateError::value(field, bytes.len(), "its size"))
}

fn bounded(count: u32, field: &'static str) -> Result<u32, StateError> {
    if count > ENTRIES_MAX {
        let (value, limit) = (count as usize, ENTRIES_MAX as usize);
        return Err(StateError::TooLarge { field, value, limit });
    }
    Ok(count)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn the_tsc_comes_before_its_deadline() {
        let msrs = [MSR_TSC_DEADLINE, 0x174, MSR_TSC, 0x175].map(|index| entry(index, 1));
        let order: Vec<_> = in_order(msrs.to_vec()).iter().map(|msr| msr.index).collect();
        assert_eq!(order, [MSR_TSC, 0x174, 0x175, MSR_TSC_DEADLINE]);
    }

    /// Older VMMs read only version 1, and refuse further bytes.
    #[test]
    fn only_pae_pointers_change_the_section() {
        for (pointers, version, bytes) in [(None, 1, 4), (Some([1, 2, 3, u64::MAX]), 2, 36)] {
            let saved = section(0, pointers, |out| out.u32(0));
            assert_eq!((saved.version, saved.data.len()), (version, bytes));
            assert!(cpuid_of(&saved).unwrap().is_empty());
            let mut fields = state::fields(&saved, version).unwrap();
            fields.u32("cpuid").unwrap();
            assert_eq!(finish(&saved, fields).unwrap(), pointers);
        }
    }

    /// A vCPU whose timer expires between two ioctls.
    #[derive(Default)]
    struct ExpiringTimer(Cell<bool>);

    /// Byte of the interrupt request register in `kvm_lapic_state`, of which bit 0 is set.
    const REQUESTED: usize = 0x270;

    impl TimerRegisters for ExpiringTimer {
        fn msrs(&self, _: &mut Vec<u32>) -> Result<Vec<kvm_msr_entry>, VcpuStateError> {
            let expired = self.0.replace(true);
            Ok(vec![entry(MSR_TSC_DEADLINE, if expired { 0 } else { 1000 })])
        }
        fn lapic(&self) -> Result<kvm_lapic_state, VcpuStateError> {
            let mut lapic = kvm_lapic_state::default();
            lapic.regs[REQUESTED] = self.0.replace(true).into();
            Ok(lapic)
        }
    }

    #[test]
    fn a_timer_that_expires_meanwhile_is_not_lost() {
        let (msrs, lapic) = timer(&ExpiringTimer::default(), &mut Vec::new()).unwrap();
        assert!(msrs[0].data != 0 || lapic.regs[REQUESTED] != 0);
    }

    /// Clocks and syscall entries are saved, performance counters and VMX are not.
    #[test]
    fn only_a_guests_own_msrs_are_saved() {
        for msr in [MSR_TSC, MSR_TSC_DEADLINE, 0xc000_0080, 0xc000_0082, 0x4b56_4d01, 0x3a, 0x277] {
            assert!(is_saved(msr), "{msr:#x}");
        }
        for msr in [0x480, 0xc1, 0x186, 0xc001_0200, 0x38f] {
            assert!(!is_saved(msr), "{msr:#x}");
        }
    }

    #[test]
    fn mtrrs_and_machine_check_banks_are_saved_once() {
        let saved = saved_msrs(&[MSR_TSC, MSR_MTRR_DEFAULT_TYPE]);
        for msr in [MSR_TSC, MSR_MTRR_DEFAULT_TYPE, 0x200, 0x20f, 0x250, 0x26f, 0x400, 0x47c] {
            assert_eq!(saved.iter().filter(|saved| **saved == msr).count(), 1, "{msr:#x}");
        }
    }

    #[test]
    fn the_hypercall_msr_in_an_older_state_is_skipped_for_xen_only() {
        let xen = VcpuStates {
            msrs: vec![MSR_TSC],
            cpuid: Vec::new(),
            is_paravirtual: false,
            tsc_rate: TscRate::new(false),
            has_pae_pointers: false,
        };
        assert!(!xen.is_restored(HYPERCALL_MSR) && xen.is_restored(MSR_TSC_DEADLINE));
        assert!(VcpuStates { msrs: vec![HYPERCALL_MSR], ..xen }.is_restored(HYPERCALL_MSR));
    }
}
