//! Probes for the host features that VMMs use. The agent reports the results to the controller.

use std::io;
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::time::Duration;

use drover_proto::v1::{CpuFeatureWord, CpuFeatures};
use kvm_bindings::{
    KVM_CAP_XEN_HVM, KVM_MAX_CPUID_ENTRIES, KVM_XEN_HVM_CONFIG_EVTCHN_SEND,
    KVM_XEN_HVM_CONFIG_INTERCEPT_HCALL, KVM_XEN_HVM_CONFIG_RUNSTATE,
    KVM_XEN_HVM_CONFIG_SHARED_INFO_HVA, Msrs, kvm_cpuid_entry2, kvm_msr_entry,
};
use kvm_ioctls::{Cap, Kvm, VcpuFd};

use crate::cpu::{cpu_features, cpuid, model, paravirtual};
use crate::ktls::encrypt;

/// A failed KVM call.
#[derive(Debug, thiserror::Error)]
#[error("{step}: {source}")]
pub struct KvmError {
    step: &'static str,
    source: kvm_ioctls::Error,
}

fn failed(step: &'static str) -> impl FnOnce(kvm_ioctls::Error) -> KvmError {
    move |source| KvmError { step, source }
}

/// Whether this host's KVM can run Xen guests.
pub fn has_xen() -> bool {
    Kvm::new().is_ok_and(|system| missing_xen_support(&system).is_none())
}

/// Describes the Xen capabilities that KVM lacks, if any.
pub fn missing_xen_support(system: &Kvm) -> Option<String> {
    const NEEDED: u32 = KVM_XEN_HVM_CONFIG_INTERCEPT_HCALL
        | KVM_XEN_HVM_CONFIG_RUNSTATE
        | KVM_XEN_HVM_CONFIG_EVTCHN_SEND
        | KVM_XEN_HVM_CONFIG_SHARED_INFO_HVA;
    let has = system.check_extension_raw(KVM_CAP_XEN_HVM.into()) as u32;
    (has & NEEDED != NEEDED)
        .then(|| format!("KVM lacks required Xen capabilities (has {has:#x}, needs {NEEDED:#x})"))
}

/// Opens KVM, and reads the CPUID that it supports.
fn open() -> Result<(Kvm, Vec<kvm_cpuid_entry2>), KvmError> {
    let system = Kvm::new().map_err(failed("opening /dev/kvm"))?;
    let supported = system.get_supported_cpuid(KVM_MAX_CPUID_ENTRIES);
    Ok((system, supported.map_err(failed("reading the supported CPUID"))?.as_slice().to_vec()))
}

/// Reads the features that a guest of machine version 1 would see here.
///
/// # Errors
/// When KVM cannot be used.
pub fn cpu() -> Result<CpuFeatures, KvmError> {
    let shown = cpuid::adapt(&open()?.1, 0, 2);
    let words = cpu_features(&shown).into_iter().map(|word| CpuFeatureWord {
        leaf: word.leaf,
        subleaf: word.subleaf,
        register: word.register.into(),
        bits: word.bits,
    });
    Ok(CpuFeatures {
        vendor: model::vendor(&shown),
        words: words.collect(),
        ..CpuFeatures::default()
    })
}

/// Reads this host's CPU model, using a temporary VM.
///
/// # Errors
/// When KVM cannot be used.
pub fn probe_cpu_model() -> Result<CpuFeatures, KvmError> {
    let (system, supported) = open()?;
    let vm = system.create_vm().map_err(failed("creating a VM"))?;
    let vcpu = vm.create_vcpu(0).map_err(failed("creating a vCPU"))?;
    Ok(cpu_model(&system, &supported, &vcpu))
}

/// Reads this host's CPU model. The vCPU must be new, so that it has the host's TSC frequency.
pub fn cpu_model(system: &Kvm, supported: &[kvm_cpuid_entry2], vcpu: &VcpuFd) -> CpuFeatures {
    let arch_capabilities = read_msr(model::MSR_ARCH_CAPABILITIES, |msrs| system.get_msrs(msrs));
    let address_range = || read_msr(paravirtual::MSR_ADDRESS_RANGE, |msrs| vcpu.get_msrs(msrs));
    let listed = system.get_msr_index_list().ok();
    let host = CpuFeatures {
        paravirtual: listed.and_then(|msrs| paravirtual::detect(msrs.as_slice(), address_range)),
        // Rounded, so that identical hosts have identical models.
        tsc_khz: (vcpu.get_tsc_khz().unwrap_or(0) + 500) / 1000 * 1000,
        tsc_scaling: system.check_extension(Cap::TscControl),
        ..model::of_host(supported, arch_capabilities)
    };
    if host.is_paravirtual() { paravirtual::limit(host) } else { host }
}

/// An MSR's value, or 0 if KVM does not have it.
fn read_msr(index: u32, get: impl FnOnce(&mut Msrs) -> Result<usize, kvm_ioctls::Error>) -> u64 {
    let msrs = Msrs::from_entries(&[kvm_msr_entry { index, ..Default::default() }]).ok();
    msrs.and_then(|mut msrs| (get(&mut msrs).ok()? == 1).then(|| msrs.as_slice()[0].data))
        .unwrap_or(0)
}

/// Whether the kernel supports kTLS, tested on a loopback connection. With a privileged caller this
/// also loads the kernel modules, which jailed VMMs cannot do.
#[must_use]
pub fn has_kernel_tls() -> bool {
    let try_it = || -> io::Result<()> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let here = TcpStream::connect_timeout(&listener.local_addr()?, Duration::from_secs(5))?;
        let (there, _) = listener.accept()?;
        encrypt(&here, &[1; 32], &[2; 32])?;
        encrypt(&there, &[2; 32], &[1; 32])
    };
    match try_it() {
        Ok(()) => true,
        Err(error) => {
            tracing::debug!(%error, "kernel TLS is not available");
            false
        }
    }
}

/// Whether Landlock is available and enabled.
pub fn has_landlock() -> bool {
    const VERSION_WANTED: libc::c_long = 1;
    let (nothing, call) = (std::ptr::null::<u8>(), libc::SYS_landlock_create_ruleset);
    // SAFETY: with this flag the call reads no memory and only returns the ABI version.
    unsafe { libc::syscall(call, nothing, 0, VERSION_WANTED) > 0 }
}

/// Whether a jailed VMM can use io_uring, tested by a privileged caller. Disks are slower without it.
pub fn has_io_uring() -> bool {
    // SAFETY: the call creates nothing, because it cannot read its parameters.
    unsafe { libc::syscall(libc::SYS_io_uring_setup, 1, std::ptr::null::<u8>()) };
    // A kernel that refuses io_uring does so before it reads them.
    let is_offered = io::Error::last_os_error().raw_os_error() == Some(libc::EFAULT);
    is_offered && (!is_io_uring_limited() || io_uring_group().is_some())
}

/// The group to which io_uring is limited, if any.
pub fn io_uring_group() -> Option<u32> {
    kernel_setting("io_uring_group").filter(|_| is_io_uring_limited())
}

/// 1 allows only a group and privileged processes; 2 disables io_uring for all.
fn is_io_uring_limited() -> bool {
    kernel_setting("io_uring_disabled") == Some(1)
}

/// `None` also for a negative value, which means that no group is set.
fn kernel_setting(name: &str) -> Option<u32> {
    std::fs::read_to_string(format!("/proc/sys/kernel/{name}")).ok()?.trim().parse().ok()
}

/// The TPM emulator, from the package `swtpm`.
pub const SWTPM: &str = "/usr/bin/swtpm";
