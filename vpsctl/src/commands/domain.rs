//! `vpsctl domain`.

use std::time::SystemTime;

use drover_proto::v1::{
    AddInterfaceRequest, Boot, BootOrder, CloudInit, CreateDomainRequest, DeleteDomainRequest,
    Disk, Domain, DomainSpec, DrainPolicy, Firmware, GetDomainRequest, GetPlanRequest,
    MigrateDomainRequest, Operation, OperationState, PlacementRules, Plan, Platform, RestartPolicy,
    StartDomainRequest, StopDomainRequest, UpdateDomainRequest,
    domain_service_client::DomainServiceClient, plan_service_client::PlanServiceClient,
};
use drover_types::{CD_DRIVES, DISKS_MAX, INTERFACES_MAX, LABELS_MAX, MachineVersion, format_size};

use super::{
    Context,
    account::{Account, owner_of},
    backup::identity::tenant_of,
    call, cdrom, console, files,
    firewall::retried,
    hardware, import_xl, lifecycle,
    operation::ended,
    prompt::confirm_or_warn,
    request_id, screen, self_service,
    target_backup::require_support,
};
use crate::{
    args::{
        CreateArgs, Detach, DomainCommand, FirmwareKind, OnDrain, PlatformKind, ResourceKind,
        Restart, SeedArgs, SetDomainArgs, Yes, proto_duration,
    },
    error::Error,
    out::{
        human::{enum_name, plural, short, short_or_dash},
        json, pages, print,
    },
    parse::change_node_labels,
    wait,
};

/// Also stated in `--help`.
const COMMAND_LINE_DEFAULT: &str = "console=ttyS0";

pub(super) async fn run(context: &Context, command: DomainCommand) -> Result<(), Error> {
    match command {
        DomainCommand::Set(args) => Box::pin(set(context, *args)).await,
        DomainCommand::Create(args) => Box::pin(create(context, *args)).await,
        DomainCommand::List(args) => super::domain_list::run(context, args).await,
        DomainCommand::Show(name) => {
            let domain = get(context, &name.domain).await?;
            let plan = if context.json { None } else { plan_of(context, &domain).await };
            let page = || pages::domain(&domain, plan.as_ref(), SystemTime::now());
            context.answer(|| json::object(&domain), page)
        }
        DomainCommand::Start { name, discard_saved, from_cd, detach } => {
            let request = StartDomainRequest {
                name: name.domain.clone(),
                request_id: request_id(),
                discard_saved,
                boot_from_cd: from_cd,
            };
            let operation = call!(context, DomainServiceClient::start_domain, request)?;
            if from_cd {
                warn_without_drives(&get(context, &name.domain).await?, "--from-cd");
            }
            follow(context, operation, &detach).await
        }
        DomainCommand::Import(args) => Box::pin(super::import_domain::run(context, *args)).await,
        DomainCommand::ImportXl(args) => Box::pin(import_xl::run(context, *args)).await,
        DomainCommand::Stop(args) => {
            let request = StopDomainRequest {
                name: args.name.domain,
                request_id: request_id(),
                force: args.force,
                grace_period: args.grace.map(proto_duration),
            };
            let operation = call!(context, DomainServiceClient::stop_domain, request)?;
            follow(context, operation, &args.detach).await
        }
        DomainCommand::Restart { stop, from_cd } => {
            self_service::restart(context, stop, from_cd).await
        }
        DomainCommand::Delete { name, force, yes, detach } => {
            confirm_delete(context, &name.domain, yes).await?;
            let request = DeleteDomainRequest {
                name: name.domain,
                etag: String::new(),
                request_id: request_id(),
                force,
            };
            let operation = call!(context, DomainServiceClient::delete_domain, request)?;
            follow(context, operation, &detach).await
        }
        DomainCommand::Migrate(args) => {
            require_support(context, args.pool.as_ref().map(|_| "--pool")).await?;
            let request = MigrateDomainRequest {
                name: args.name.domain,
                request_id: request_id(),
                to_node: args.to.unwrap_or_default(),
                limits: args.limits.message()?,
                pool: args.pool.unwrap_or_default(),
                disks: args.disk,
            };
            let operation = call!(context, DomainServiceClient::migrate_domain, request)?;
            follow(context, operation, &args.detach).await
        }
        DomainCommand::Resize(args) => lifecycle::resize(context, args).await,
        DomainCommand::AddInterface { name, interface, detach } => {
            let request = AddInterfaceRequest {
                name: name.domain,
                request_id: request_id(),
                interface: Some(interface),
            };
            let operation = call!(context, DomainServiceClient::add_interface, request)?;
            follow(context, operation, &detach).await
        }
        DomainCommand::RemoveInterface { name, interface, detach } => {
            hardware::remove_interface(context, name.domain, &interface, &detach).await
        }
        DomainCommand::SetSystem { name, system, devices, from_cd, clear_tpm, detach } => {
            let (settings, options) = ((&system, devices), (from_cd, clear_tpm));
            hardware::set_system(context, name.domain, settings, options, &detach).await
        }
        DomainCommand::Reinstall(args) => lifecycle::reinstall(context, args).await,
        DomainCommand::Rescue(args) => lifecycle::rescue(context, args).await,
        DomainCommand::Cdrom(args) => cdrom::change(context, args).await,
        DomainCommand::Save { name, detach } => {
            lifecycle::save(context, name.domain, &detach).await
        }
        DomainCommand::Restore { name, detach } => {
            lifecycle::restore(context, name.domain, &detach).await
        }
        DomainCommand::Metrics(args) => super::inspect::metrics(context, args).await,
        DomainCommand::Diagnose(args) => super::inspect::diagnose(context, args).await,
        DomainCommand::Guest(name) => lifecycle::guest(context, name.domain).await,
        DomainCommand::SetPassword { name, user, allow_restart } => {
            lifecycle::set_password(context, name.domain, user, allow_restart).await
        }
        DomainCommand::SetHostName { name, host_name } => {
            self_service::set_host_name(context, name.domain, host_name).await
        }
        DomainCommand::Console(args) => console::run(context, args).await,
        DomainCommand::Vnc(args) => screen::vnc(context, args).await,
        DomainCommand::Screenshot { name, file } => {
            screen::screenshot(context, &name.domain, &file).await
        }
    }
}

pub(super) async fn get(context: &Context, name: &str) -> Result<Domain, Error> {
    let request = GetDomainRequest { name: name.to_owned() };
    call!(context, DomainServiceClient::get_domain, request)
}

/// Newer controllers refuse a boot from CD before machine version 4, but older ones ignore it.
fn warn_without_drives(domain: &Domain, flag: &str) {
    if !MachineVersion::from(domain.machine_version).has_pc_devices() {
        eprintln!("warning: {flag} had no effect: upgrade the controllers");
    }
}

/// The domain's version of its plan, if it has one and the caller may read it. Tenants may not.
async fn plan_of(context: &Context, domain: &Domain) -> Option<Plan> {
    let contract = domain.contract.as_ref().filter(|contract| !contract.plan.is_empty())?;
    let request = GetPlanRequest { name: contract.plan.clone(), version: contract.plan_version };
    call!(context, PlanServiceClient::get_plan, request).ok()
}

pub(super) async fn follow(
    context: &Context,
    operation: Operation,
    detach: &Detach,
) -> Result<(), Error> {
    let done = wait::accepted(&context.cluster, operation, detach, context.json).await?;
    done.map_or(Ok(()), |operation| ended(context, operation))
}

fn drain_policy(policy: Option<OnDrain>) -> DrainPolicy {
    match policy {
        None => DrainPolicy::Unspecified,
        Some(OnDrain::Migrate) => DrainPolicy::Migrate,
        Some(OnDrain::Stay) => DrainPolicy::Stay,
    }
}

/// Reads the domain, and writes the fields that the flags name.
async fn update(context: &Context, args: &SetDomainArgs) -> Result<Domain, Error> {
    let mut domain = get(context, &args.name.domain).await?;
    let mut spec = domain.spec.take().unwrap_or_default();
    let mut paths = Vec::new();
    if !args.label.is_empty() || !args.unset_label.is_empty() {
        change_labels(&mut spec, args);
        paths.push("spec.labels");
    }
    if let Some(location) = &args.location {
        spec.location.clone_from(location);
        paths.push("spec.location");
    }
    let removes_rules =
        args.anywhere || !args.unset_node_label.is_empty() || !args.leave_group.is_empty();
    if removes_rules || args.placement.is_given() {
        let mut rules = spec.placement.take().filter(|_| !args.anywhere).unwrap_or_default();
        change_node_labels(&mut rules.node_labels, &[], &args.unset_node_label);
        rules.groups.retain(|rule| !args.leave_group.contains(&rule.group));
        spec.placement = args.placement.applied_to(rules);
        paths.push("spec.placement");
    }
    if args.on_reboot.is_some() {
        spec.set_on_reboot(restart_policy(args.on_reboot));
        paths.push("spec.on_reboot");
    }
    if args.on_crash.is_some() {
        spec.set_on_crash(restart_policy(args.on_crash));
        paths.push("spec.on_crash");
    }
    if args.drain_policy.is_some() {
        spec.set_drain_policy(drain_policy(args.drain_policy));
        paths.push("spec.drain_policy");
    }
    if let Some(paravirtual) = args.paravirtual {
        spec.paravirtual = paravirtual;
        paths.push("spec.paravirtual");
    }
    if args.cpu_credits.is_some() {
        spec.cpu_credits = args.cpu_credits;
        paths.push("spec.cpu_credits");
    }
    if let Some(percent) = args.cpu_cap {
        spec.cpu_cap_percent = percent;
        paths.push("spec.cpu_cap_percent");
    }
    if let Some(first) = args.boot_order {
        spec.boot.get_or_insert_default().set_order(first.into());
        paths.push("spec.boot.order");
    }
    if let Some(kind) = args.system.guest {
        spec.set_guest_system(kind.into());
        paths.push("spec.guest_system");
    }
    if let Some(tpm) = args.system.tpm {
        spec.tpm = tpm;
        paths.push("spec.tpm");
    }
    if !args.disable_hyper_v_hints.is_empty() {
        spec.disabled_hyper_v_hints.clear();
        for hint in &args.disable_hyper_v_hints {
            spec.push_disabled_hyper_v_hints((*hint).into());
        }
        paths.push("spec.disabled_hyper_v_hints");
    }
    if let Some(firmware) = args.system.firmware {
        spec.boot.get_or_insert_default().set_firmware(firmware.into());
        paths.push("spec.boot.firmware");
    }
    paths.extend(hardware::select_devices(&mut spec, &args.disk_bus, &args.interface_model)?);
    if args.protection.given().is_some() {
        let plan = Box::pin(plan_in_force(context, &domain)).await?;
        paths.extend(args.protection.apply(&mut spec, plan.as_ref()).map_err(Error::Usage)?);
    }
    if paths.is_empty() {
        return Err(Error::Usage(
            "nothing to change: specify a label, placement rule, policy, boot setting or CPU cap"
                .into(),
        ));
    }
    let paths = paths.into_iter().map(str::to_owned).collect();
    let request = UpdateDomainRequest {
        etag: domain.etag.clone(),
        domain: Some(Domain { spec: Some(spec), ..domain }),
        update_mask: Some(prost_types::FieldMask { paths }),
        request_id: request_id(),
        validate_only: args.dry_run,
    };
    call!(context, DomainServiceClient::update_domain, request)
}

fn change_labels(spec: &mut DomainSpec, args: &SetDomainArgs) {
    spec.labels.retain(|key, _| !args.unset_label.contains(key));
    // The controller keeps this label when it is omitted, and removes it when it is empty.
    if args.unset_label.iter().any(|key| key == "tenant") {
        spec.labels.insert("tenant".to_owned(), String::new());
    }
    spec.labels.extend(args.label.iter().cloned());
}

/// The domain's version of its plan, without the schedule of optional backups that are switched off.
async fn plan_in_force(context: &Context, domain: &Domain) -> Result<Option<Plan>, Error> {
    let Some(contract) = domain.contract.as_ref().filter(|contract| !contract.plan.is_empty())
    else {
        return Ok(None);
    };
    let request = GetPlanRequest { name: contract.plan.clone(), version: contract.plan_version };
    let mut plan = match call!(context, PlanServiceClient::get_plan, request) {
        Err(Error::Refused(status)) if status.code() == tonic::Code::NotFound => return Ok(None),
        plan => plan?,
    };
    if plan.backup_price.is_some()
        && !contract.scheduled_backups
        && let Some(backup) = &mut plan.backup
    {
        backup.interval = None;
        backup.window.clear();
    }
    Ok(Some(plan))
}

async fn set(context: &Context, args: SetDomainArgs) -> Result<(), Error> {
    let stored = get(context, &args.name.domain).await?;
    if args.dry_run {
        Box::pin(super::target_backup::require_dry_run(context, &stored)).await?;
    }
    let mut spec = stored.spec.unwrap_or_default();
    let seller = tenant_of(&spec).to_owned();
    change_labels(&mut spec, &args);
    let yes = Yes { yes: args.yes.yes || args.dry_run };
    super::tenant::announce_transfer(context, &stored.name, (&seller, tenant_of(&spec)), yes)
        .await?;
    require_support(context, args.protection.given()).await?;
    let domain = retried(async || Box::pin(update(context, &args)).await).await?;
    let id = short(&domain.name);
    let sets_devices = !args.disk_bus.is_empty() || !args.interface_model.is_empty();
    let outcome = match args.dry_run {
        true => "can be updated; nothing was changed",
        false if sets_devices && domain.spec.iter().any(hardware::has_pending_devices) => {
            "is updated; its devices change at the next start"
        }
        false => "is updated",
    };
    context.answer(|| json::object(&domain), || format!("{id} {outcome}\n"))?;
    if let Some(text) = pages::expiring_backups(domain.expiring_backups()) {
        eprintln!("warning: {text}");
    }
    let rejected = domain.placement.iter().flat_map(|placement| &placement.rejected);
    for rejected in rejected.filter(|rejected| rejected.node == domain.node) {
        eprintln!(
            "warning: {id} stays on {}, which violates its placement rules: {}. To migrate it: \
             vpsctl domain migrate {id}",
            short(&domain.node),
            rejected.reason
        );
    }
    Ok(())
}

/// Asks for confirmation if the domain has disks, which are deleted with it.
async fn confirm_delete(context: &Context, name: &str, yes: Yes) -> Result<(), Error> {
    if yes.yes {
        return Ok(());
    }
    let domain = get(context, name).await?;
    let owner = owner_of(&domain);
    let mut disks = domain.spec.map(|spec| spec.disks).unwrap_or_default();
    // A tenant's volumes are only detached. If they cannot be listed, all disks count.
    let kept = Account::new(context, owner.as_deref()).list(ResourceKind::Volume).await;
    disks.retain(|disk| kept.iter().flatten().all(|it| it.name != disk.volume));
    if disks.is_empty() {
        return Ok(());
    }
    let bytes = disks.iter().map(|disk| disk.size_bytes).sum();
    let (id, disks) = (short(name), plural(disks.len(), "disk"));
    let what = format!("{id}, its {disks} ({}) and its snapshots will be lost", format_size(bytes));
    confirm_or_warn(yes, &what)
}

async fn create(context: &Context, args: CreateArgs) -> Result<(), Error> {
    let dry_run = args.dry_run;
    let detach = Detach { detach: args.detach.detach };
    let policy_flag = args.protection.given();
    let is_cd_first = args.boot_order.map(BootOrder::from) == Some(BootOrder::CdFirst);
    super::location::require_support(context, args.location.is_some()).await?;
    hardware::require_support(context, args.tpm.then_some("--tpm")).await?;
    hardware::require_support(context, args.cpu_credits.map(|_| "--cpu-credits")).await?;
    hardware::require_support(context, args.paravirtual.then_some("--paravirtual")).await?;
    let request = create_request(args)?;
    require_support(context, policy_flag).await?;
    let is_blank = request.domain.as_ref().is_some_and(boots_nothing);
    let chooses_devices =
        request.domain.iter().flat_map(|it| &it.spec).any(hardware::chooses_devices);
    let operation = call!(context, DomainServiceClient::create_domain, request)?;
    if dry_run {
        return report_dry_run(context, operation);
    }
    let done = wait::accepted(&context.cluster, operation, &detach, context.json).await?;
    let Some(operation) = done else { return Ok(()) };
    if context.json || operation.state() != OperationState::Succeeded {
        return ended(context, operation);
    }
    let domain = get(context, &operation.target).await?;
    let state = enum_name(domain.state().as_str_name(), "DOMAIN_STATE_");
    let node = short_or_dash(&domain.node);
    let id = short(&domain.name);
    print(&format!("{id} is {state} on {node}\n"))?;
    if is_cd_first {
        warn_without_drives(&domain, "--boot-order");
    }
    if chooses_devices && !MachineVersion::from(domain.machine_version).has_device_choice() {
        eprintln!("warning: the choice of devices had no effect: upgrade the controllers");
    }
    if is_blank {
        eprintln!(
            "The first disk is blank. To install a system:\n  \
             vpsctl domain reinstall {id} --image IMAGE     from an image\n  \
             vpsctl backup restore DIR BACKUP {id}          from a backup\n  \
             vpsctl domain rescue {id} --image IMAGE        manually, from a rescue system"
        );
    }
    Ok(())
}

/// Whether the first disk is blank and there is no kernel or ISO to boot.
fn boots_nothing(domain: &Domain) -> bool {
    let Some(spec) = &domain.spec else { return false };
    let has_kernel = spec.boot.as_ref().is_some_and(|boot| !boot.kernel.is_empty());
    let has_medium = spec.disks.iter().any(|disk| disk.cdrom);
    !has_kernel && !has_medium && spec.disks.first().is_some_and(|disk| disk.image.is_empty())
}

/// Prints a dry run's result. Its operation is not stored, and reports the node that would be
/// chosen or why none fits.
pub(super) fn report_dry_run(context: &Context, operation: Operation) -> Result<(), Error> {
    let page = || match operation.status_message.as_str() {
        "" => format!("{} can be created\n", short(&operation.target)),
        message => format!("{}: {message}\n", short(&operation.target)),
    };
    context.answer(|| json::object(&operation), page)?;
    wait::succeeded(operation).map(|_| ())
}

fn create_request(args: CreateArgs) -> Result<CreateDomainRequest, Error> {
    at_most(CD_DRIVES.into(), "--cdrom", args.cdrom.len())?;
    at_most(DISKS_MAX, "--disk", args.disk.len() + args.cdrom.len())?;
    at_most(INTERFACES_MAX, "--net and --network", args.interfaces.0.len())?;
    at_most(LABELS_MAX, "--label", args.label.len())?;
    let boot = boot(&args);
    let medium = |image| Disk { image, read_only: true, cdrom: true, ..Disk::default() };
    let mut spec = DomainSpec {
        vcpus: args.vcpus.get(),
        cpu_cap_percent: args.cpu_cap.unwrap_or(0),
        cpu_credits: args.cpu_credits,
        paravirtual: args.paravirtual,
        memory_bytes: args.memory.get(),
        boot: Some(boot),
        disks: args.disk.into_iter().chain(args.cdrom.into_iter().map(medium)).collect(),
        interfaces: args.interfaces.0,
        cloud_init: seed(args.seed)?,
        labels: args.label.into_iter().collect(),
        placement: args.placement.applied_to(PlacementRules::default()),
        location: args.location.unwrap_or_default(),
        clock_zone: args.clock_zone.map(|zone| zone.to_string()).unwrap_or_default(),
        ..DomainSpec::default()
    };
    args.protection.apply(&mut spec, None).map_err(Error::Usage)?;
    spec.tpm = args.tpm;
    spec.smbios_uuid = args.smbios_uuid.map(|uuid| uuid.to_string()).unwrap_or_default();
    for disk in spec.disks.iter_mut().filter(|disk| disk.has_bus() && disk.bus == 0) {
        disk.set_bus(args.devices.bus().unwrap_or_default());
    }
    for interface in spec.interfaces.iter_mut().filter(|interface| interface.model == 0) {
        interface.set_model(args.devices.model().unwrap_or_default());
    }
    if let Some(kind) = args.guest {
        spec.set_guest_system(kind.into());
    }
    if let Some(PlatformKind::Xen) = args.platform {
        spec.set_platform(Platform::Xen);
    }
    spec.set_on_reboot(restart_policy(args.on_reboot));
    spec.set_on_crash(restart_policy(args.on_crash));
    spec.set_drain_policy(drain_policy(args.drain_policy));
    let domain = Domain { name: args.name.domain, spec: Some(spec), ..Domain::default() };
    Ok(CreateDomainRequest {
        request_id: request_id(),
        validate_only: args.dry_run,
        leave_stopped: args.stopped || boots_nothing(&domain),
        domain: Some(domain),
        node: args.node.unwrap_or_default(),
        only_listed_addresses: false,
    })
}

fn at_most(max: usize, flags: &str, given: usize) -> Result<(), Error> {
    match given {
        given if given > max => {
            Err(Error::Usage(format!("{flags}: {given}; accepted: at most {max}")))
        }
        _ => Ok(()),
    }
}

/// Builds the boot settings. A disk's boot loader configures its own console, but a directly booted
/// kernel needs `console=`.
fn boot(args: &CreateArgs) -> Boot {
    let command_line = if args.kernel.is_some() { COMMAND_LINE_DEFAULT } else { "" };
    Boot {
        kernel: args.kernel.clone().unwrap_or_default(),
        initramfs: args.initramfs.clone().unwrap_or_default(),
        command_line: args.command_line.clone().unwrap_or_else(|| command_line.to_owned()),
        firmware: match args.firmware {
            None => Firmware::Unspecified,
            Some(FirmwareKind::Bios) => Firmware::Bios,
            Some(FirmwareKind::Uefi) => Firmware::Uefi,
        }
        .into(),
        order: args.boot_order.map(BootOrder::from).unwrap_or_default().into(),
    }
}

/// The cloud-init settings, if any of their flags is given.
pub(super) fn seed(args: SeedArgs) -> Result<Option<CloudInit>, Error> {
    let anything = args.host_name.is_some() || args.user_data.is_some();
    if !args.cloud_init && !anything && args.ssh_key.is_empty() {
        return Ok(None);
    }
    files::cloud_init(&args.ssh_key, args.user_data.as_deref(), args.host_name).map(Some)
}

fn restart_policy(policy: Option<Restart>) -> RestartPolicy {
    match policy {
        None => RestartPolicy::Unspecified,
        Some(Restart::Restart) => RestartPolicy::Restart,
        Some(Restart::Stop) => RestartPolicy::Stop,
    }
}
