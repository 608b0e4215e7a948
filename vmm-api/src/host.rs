//! Probes for the host features that VMMs use. The agent reports the results to the controller.

use std::io;
use std::net::{Ipv4Addr, TcpListener, TcpStream};

use drover_proto::v1::{CpuFeatureWord, CpuFeatures};
use kvm_bindings::{
    KVM_CAP_XEN_HVM, KVM_MAX_CPUID_ENTRIES, KVM_XEN_HVM_CONFIG_EVTCHN_SEND,
    KVM_XEN_HVM_CONFIG_INTERCEPT_HCALL, KVM_XEN_HVM_CONFIG_RUNSTATE,
    KVM_XEN_HVM_CONFIG_SHARED_INFO_HVA,
};
use kvm_ioctls::Kvm;

use crate::cpu::{cpu_features, cpuid};
use crate::ktls::encrypt;

/// A failed KVM call.
#[derive(Debug, thiserror::Error)]
#[error("{step}: {source}")]
pub struct KvmError {
    step: &'static str,
    source: kvm_ioctls::Error,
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

/// Reads the features that a new guest would see here.
///
/// # Errors
/// When KVM cannot be used.
pub fn cpu() -> Result<CpuFeatures, KvmError> {
    let failed = |step| move |source| KvmError { step, source };
    let system = Kvm::new().map_err(failed("opening /dev/kvm"))?;
    let supported = system
        .get_supported_cpuid(KVM_MAX_CPUID_ENTRIES)
        .map_err(failed("reading the supported CPUID"))?;
    let shown = cpuid::adapt(supported.as_slice(), 0, 2);
    // Leaf 0 has the vendor's name in EBX, EDX, ECX.
    let vendor = shown.iter().find(|entry| entry.function == 0).map(|leaf| {
        let name = [leaf.ebx, leaf.edx, leaf.ecx].map(u32::to_le_bytes).concat();
        String::from_utf8_lossy(&name).into_owned()
    });
    let words = cpu_features(&shown).into_iter().map(|word| CpuFeatureWord {
        leaf: word.leaf,
        subleaf: word.subleaf,
        register: word.register.into(),
        bits: word.bits,
    });
    Ok(CpuFeatures { vendor: vendor.unwrap_or_default(), words: words.collect() })
}

/// Whether the kernel supports kTLS, tested on a loopback connection. With a privileged caller this
/// also loads the kernel modules, which jailed VMMs cannot do.
#[must_use]
pub fn has_kernel_tls() -> bool {
    let try_it = || -> io::Result<()> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let here = TcpStream::connect(listener.local_addr()?)?;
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
