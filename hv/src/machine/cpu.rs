//! Creates a machine's vCPUs, with the features of its machine version and platform.

use std::sync::Arc;

use drover_proto::v1::CpuFeatures;
use drover_types::FieldError;
use drover_vmm_api::config::DomainConfig;
use drover_vmm_api::cpu::{cpuid, limit_features, model, paravirtual};
use drover_vmm_api::host::cpu_model;
use kvm_bindings::{KVM_MAX_CPUID_ENTRIES, kvm_cpuid_entry2};
use kvm_ioctls::{Cap, Kvm, VcpuFd, VmFd};

use super::devices::Devices;
use super::error::{MachineError, kvm};
use super::tsc_rate::TscRate;
use super::vcpu::{Bus, OnExit, Vcpu};
use super::vcpu_state::{self, VcpuStates};
use super::xen::{self, XenGuest};
use super::{hyper_v, pae, slowdown};

/// A machine's parked vCPUs, and their features.
pub(super) struct Cpu {
    pub(super) vcpus: Vec<Vcpu>,
    /// CPUID of the first vCPU.
    pub(super) cpuid: Vec<kvm_cpuid_entry2>,
    /// Empty in machine version 1.
    pub(super) model: CpuFeatures,
    /// The host's vulnerabilities that a guest with this model does not mitigate.
    pub(super) unmitigated: Option<String>,
}

/// Creates the vCPUs.
pub(super) fn create(
    system: &Kvm,
    vm: &VmFd,
    config: &DomainConfig,
    devices: &Arc<Devices>,
    on_exit: &OnExit,
    slowdown: &slowdown::Slowdown,
    xen: Option<&Arc<XenGuest>>,
) -> Result<Cpu, MachineError> {
    if !system.check_extension(Cap::ImmediateExit) {
        let source = kvm_ioctls::Error::new(libc::ENOSYS);
        return Err(MachineError::Kvm { step: "looking for KVM_CAP_IMMEDIATE_EXIT", source });
    }
    let supported =
        kvm("reading the supported CPUID", system.get_supported_cpuid(KVM_MAX_CPUID_ENTRIES))?;
    let msrs = kvm("listing MSRs", system.get_msr_index_list())?;
    let mut msrs = vcpu_state::saved_msrs(msrs.as_slice());
    if config.hyper_v {
        hyper_v::add_registers(&mut msrs);
    }
    if config.xen {
        msrs.retain(|msr| *msr != xen::HYPERCALL_MSR);
    }
    let mut vcpus = Vec::new();
    let mut first = Vec::new();
    let (mut host, mut model) = (CpuFeatures::default(), CpuFeatures::default());
    let has_model = config.machine().has_cpu_model();
    let name = config.named_cpu()?.or_else(cpuid::host_name);
    // All are created first, so that KVM can match their TSCs at another frequency than the host's.
    let fds = (0..config.vcpus).map(|index| vm.create_vcpu(index.into()));
    for (index, fd) in (0..).zip(kvm("creating a vCPU", fds.collect::<Result<Vec<_>, _>>())?) {
        if index == 0 {
            host = host_model(system, supported.as_slice(), &fd, config)?;
        }
        if has_model && index == 0 {
            model = host.limited_to(config.cpu_model.as_ref().unwrap_or(&host));
        }
        let mut cpuid = cpuid::adapt(supported.as_slice(), index, config.vcpus_max());
        if has_model {
            model::apply(&model, &mut cpuid);
        } else if let Some(shown) = &config.cpu_features {
            limit_features(&mut cpuid, shown);
        }
        if config.machine().has_cpu_name() {
            cpuid::add_name_and_async_faults(&mut cpuid, name.as_ref());
        }
        if config.hyper_v {
            let disabled = &config.disabled_hyper_v_hints;
            hyper_v::show(&mut cpuid, config.vcpus, config.machine(), disabled);
            kvm("enabling Hyper-V's interrupt controller", hyper_v::enable(&fd))?;
        }
        let device = |source| MachineError::Device { device: format!("vCPU {index}"), source };
        if let Some(xen) = xen {
            xen::show(&mut cpuid, index);
            xen.add_vcpu(index, &fd).map_err(device)?;
        }
        vcpu_state::set_cpuid(&fd, &cpuid)?;
        vcpu_state::set_up(&fd)?;
        if has_model {
            vcpu_state::set_model(&fd, &model, &host)?;
        }
        let bus = Arc::clone(devices) as Arc<dyn Bus>;
        if index == 0 {
            first.clone_from(&cpuid);
        }
        let states = VcpuStates {
            msrs: msrs.clone(),
            cpuid,
            is_paravirtual: host.is_paravirtual(),
            tsc_rate: TscRate::new(host.tsc_scaling),
            has_pae_pointers: config.machine().saves_pae_pointers() && pae::is_supported(system),
        };
        let on_exit = Arc::clone(on_exit);
        let vcpu = Vcpu::spawn(index, fd, states, bus, on_exit, slowdown, xen.cloned());
        vcpus.push(vcpu.map_err(device)?);
    }
    let unmitigated = host.unmitigated_in(&model).filter(|_| has_model);
    Ok(Cpu { vcpus, cpuid: first, model, unmitigated })
}

/// The host's CPU model. PVM runs only guests that were assigned as paravirtual ones.
fn host_model(
    system: &Kvm,
    supported: &[kvm_cpuid_entry2],
    vcpu: &VcpuFd,
    config: &DomainConfig,
) -> Result<CpuFeatures, FieldError> {
    let host = cpu_model(system, supported, vcpu).for_machine(config.machine());
    match config.paravirtual() {
        Some(_) => Ok(paravirtual::limit(host)),
        None if host.is_paravirtual() => {
            let accepted = "a paravirtual guest, because the node has no hardware virtualization";
            Err(FieldError::new("cpu_model", "that of a hardware node", accepted))
        }
        None => Ok(host),
    }
}
