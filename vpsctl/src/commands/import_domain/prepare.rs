//! The checks before an import, which are also the whole of `--dry-run`.

use std::time::Duration;

use drover_proto::v1::{
    Contract, CreateDomainRequest, Domain, DomainSpec, FirewallAction, GetNetworkRequest,
    GuestSystem, Network, Platform, SourceCheck, domain_service_client::DomainServiceClient,
    network_service_client::NetworkServiceClient,
};
use drover_types::{MIB, MachineVersion, format_size};

use super::{
    Import,
    preflight::{self, cannot_import},
};
use crate::{
    args::GuestKind,
    commands::{backup::identity::found, call, request_id},
    disk_copy::Source,
    error::{Error, Exit},
    guest_import::{
        Content, Description, Options, Plan, bus_of,
        host::{self, Power, on_thread},
        inspect::{self, Findings, Outcome},
        model_of, plan, tpm, uefi,
    },
    out::{human::short, json},
    wait,
};

/// The time limit for reading a guest's filesystems, whose structure the guest controls.
const INSPECTION_TIME_MAX: Duration = Duration::from_secs(120);

/// An import that has passed its checks.
pub(super) struct Prepared {
    pub(super) request: CreateDomainRequest,
    /// The data of each disk.
    pub(super) disks: Vec<Source>,
    /// The store of the UEFI variables, if it can be converted.
    pub(super) variables: Option<Source>,
    /// The TPM's file, and its converted state at the time of the checks.
    pub(super) tpm: Option<(Source, Vec<u8>)>,
    pub(super) power: Power,
}

/// The limits on a plan.
#[derive(Clone, Copy)]
struct Target<'a> {
    machine: MachineVersion,
    /// The domain of an unfinished import.
    created: Option<&'a DomainSpec>,
}

/// Whether an entry of an interface's addresses asks the network for one.
fn is_request(address: &str) -> bool {
    ["0.0.0.0", "::"].contains(&address)
}

/// The settings of the source that the domain of the same name does not have.
fn differing_settings(existing: &DomainSpec, planned: &DomainSpec) -> Vec<&'static str> {
    let assigned: Vec<&String> =
        existing.interfaces.iter().flat_map(|interface| &interface.addresses).collect();
    let mut addresses = planned.interfaces.iter().flat_map(|interface| &interface.addresses);
    let settings = [
        ("vCPUs", existing.vcpus != planned.vcpus),
        ("memory", existing.memory_bytes != planned.memory_bytes),
        (
            "IP addresses",
            addresses.any(|address| !is_request(address) && !assigned.contains(&address)),
        ),
    ];
    settings.into_iter().filter_map(|(name, differs)| differs.then_some(name)).collect()
}

/// Whether the source filters traffic, and the domain does not do so in the same way.
fn lacks_firewall(existing: &DomainSpec, planned: &DomainSpec) -> bool {
    let [existing, planned] = [existing, planned].map(|spec| {
        let own = spec.firewall.clone().unwrap_or_default();
        ([own.incoming(), own.outgoing()].map(|action| action == FirewallAction::Drop), own.rules)
    });
    planned != Default::default() && planned != existing
}

impl Prepared {
    /// The addresses that a controller before 0.4.0 has added to those that an interface lists.
    pub(super) fn unrequested<'a>(&self, created: &'a Domain) -> Vec<&'a str> {
        let planned = self
            .request
            .domain
            .iter()
            .flat_map(|domain| &domain.spec)
            .flat_map(|spec| &spec.interfaces);
        let pairs = planned.zip(created.spec.iter().flat_map(|spec| &spec.interfaces));
        let longer = pairs.filter(|(planned, created)| {
            (1..created.addresses.len()).contains(&planned.addresses.len())
        });
        let added = longer.flat_map(|(planned, created)| {
            created.addresses.iter().filter(|address| !planned.addresses.contains(address))
        });
        added.map(String::as_str).collect()
    }
}

impl Import<'_> {
    /// Checks the source, the guest and the cluster. `existing` is the domain of an unfinished import.
    pub(super) async fn prepare(&mut self, existing: Option<&Domain>) -> Result<Prepared, Error> {
        let created = existing.and_then(|domain| domain.spec.as_ref());
        let target = Target { machine: preflight::machine_version(self.context).await?, created };
        let (guest, mut plan, mut findings) = Box::pin(self.examined_plan(target)).await?;
        plan.notes.drain(..).for_each(|note| self.report.note(note));
        preflight::check_machine_version(self.context, &self.report.source, &plan).await?;
        let power = self.check_source().await?;
        let mut disks = Vec::new();
        for (label, content) in &plan.disks {
            let Content::Disk(source) = content else { continue };
            self.report.add_disk(label, source);
            disks.push(source.clone());
            if matches!(power, Power::Stopped) || self.args.source_stopped {
                let source = source.clone();
                let verified = on_thread(move || source.verify()).await.map_err(Error::Local)?;
                findings.damage.extend(verified.err().map(|error| format!("{label}: {error}")));
            }
        }
        plan.variables = self.check_variables(&plan).await?;
        let mut tpm = self.check_tpm(&plan).await?;
        plan.spec.tpm = tpm.is_some();
        preflight::check_may_upload(self.context, "WriteVolume").await?;
        match created {
            Some(created) => self.check_unchanged(created, &mut plan.spec)?,
            None => self.check_with_cluster(&mut plan.spec).await?,
        }
        match plan.spec.tpm {
            true => self.report.note(tpm::IMPORTED.to_owned()),
            false => tpm = None,
        }
        existing.into_iter().for_each(|domain| self.warn_of_late_billing(domain));
        if self.args.dry_run {
            self.report.spec = Some(json::view(&plan.spec)?);
        }
        findings.target_networks = Box::pin(self.networks(&plan.spec)).await?;
        let is_prepared = matches!(self.args.guest, Some(GuestKind::Windows));
        self.report.add_checks(inspect::checks(&guest, &plan, &findings, is_prepared));
        let mut failed =
            self.report.checks.iter().filter(|check| check.outcome() == Outcome::Failed);
        let mut reasons: Vec<String> =
            failed.clone().map(|check| check.detail().to_owned()).collect();
        if !reasons.is_empty() && !self.args.force {
            let is_damaged = failed.any(|check| check.subject == inspect::DISK_SIZE);
            if !is_damaged && guest.is_from_xen && plan.spec.platform() == Platform::Virtio {
                reasons.push(
                    "a Linux guest from Xen keeps its devices with --platform xen".to_owned(),
                );
            }
            reasons.push(String::from(match is_damaged {
                true => "--force imports a damaged disk without its missing data",
                false => {
                    "prepare the guest on its old host, or pass --force and repair it afterwards"
                }
            }));
            return Err(cannot_import(&self.report.source, &reasons));
        }
        Ok(Prepared {
            request: self.request(plan.spec),
            disks,
            variables: plan.variables,
            tpm,
            power,
        })
    }

    /// The networks that the interfaces join.
    async fn networks(&self, spec: &DomainSpec) -> Result<Vec<Network>, Error> {
        let mut networks = Vec::new();
        for interface in spec.interfaces.iter().filter(|interface| !interface.network.is_empty()) {
            let request = GetNetworkRequest { name: interface.network.clone() };
            networks.extend(found(call!(
                self.context,
                NetworkServiceClient::get_network,
                request
            ))?);
        }
        Ok(networks)
    }

    /// Plans the import, corrects the guest's description from what its disks contain, and plans again.
    async fn examined_plan(
        &self,
        target: Target<'_>,
    ) -> Result<(Description, Plan, Findings), Error> {
        let mut guest = self.guest.clone();
        let mut first = self.plan(&guest, target)?;
        let mut findings = self.examine(&mut first).await?;
        if findings.amend_boot_disk(&mut guest, &first) {
            first = self.plan(&guest, target)?;
            findings = self.examine(&mut first).await?;
        }
        if self.args.guest.is_none() && first.spec.platform() == Platform::Virtio {
            findings.amend_system(&mut guest);
        }
        findings.amend_macs(&mut guest, &self.row.macs);
        findings.amend_names(&mut guest);
        findings.amend_drivers(&mut guest);
        let mut plan = self.plan(&guest, target)?;
        for (disk, examined) in plan.spec.disks.iter_mut().zip(first.spec.disks) {
            (disk.size_bytes, disk.pool) = (examined.size_bytes, examined.pool);
        }
        Ok((guest, plan, findings))
    }

    fn plan(&self, guest: &Description, target: Target<'_>) -> Result<Plan, Error> {
        let (args, host_zone) = (self.args, host::time_zone());
        let options = Options {
            contents: &args.disk,
            skipped_disks: &args.skip_disk,
            backing_dirs: &args.backing_dir,
            networks: &self.row.networks,
            addresses: &self.row.addresses,
            macs: &self.row.macs,
            connected: &args.connect_interface,
            buses: &args.disk_bus,
            models: &args.interface_model,
            smbios_uuid: args.smbios_uuid,
            tpm_state: args.tpm_state.as_deref(),
            machine: target.machine,
            created: target.created,
            memory: args.memory,
            no_source_check: args.source_check.map(SourceCheck::from) == Some(SourceCheck::Off),
            skips_firewall: args.skip_firewall,
            platform: args.platform.map(preflight::platform),
            system: args.guest.map(GuestSystem::from),
            is_renamed: self.row.name.is_some(),
            clock_zone: args.clock_zone.as_ref(),
            host_zone: host_zone.as_ref(),
            uploads_images: false,
        };
        let mut plan =
            plan(guest, options).map_err(|wrong| cannot_import(&self.report.source, &wrong))?;
        if let Some(tenant) = &self.row.tenant {
            plan.spec.labels.insert("tenant".to_owned(), short(tenant).to_owned());
        }
        Ok(plan)
    }

    async fn check_source(&mut self) -> Result<Power, Error> {
        let status = host::status(&self.guest).await;
        status.warnings.into_iter().for_each(|warning| self.report.warn(warning));
        let unknown = match &status.power {
            Power::Running if self.args.source_stopped => {
                return Err(Error::Conflict(format!(
                    "--source-stopped: {} is running",
                    self.report.source
                )));
            }
            Power::Running | Power::Stopped => {
                host::check_current(&self.guest).await.map_err(Error::Conflict)?;
                return Ok(status.power);
            }
            _ if self.args.source_stopped => return Ok(status.power),
            Power::Absent => "libvirt on this machine has no such guest",
            Power::Unknown(reason) => reason,
        };
        let unknown = format!("cannot tell whether the source is running: {unknown}");
        if self.args.stop_source {
            return Err(Error::Usage(format!(
                "--stop-source: {unknown}; shut it down yourself, and pass --source-stopped"
            )));
        }
        self.report.warn(format!("{unknown}; the import finishes only with --source-stopped"));
        Ok(status.power)
    }

    /// Opens the disks, sets their sizes and pool in the plan, and examines their content.
    async fn examine(&self, plan: &mut Plan) -> Result<Findings, Error> {
        let (mut opened, seeds) = (Vec::new(), plan.seeds.clone());
        for (spec, (label, content)) in plan.spec.disks.iter_mut().zip(&plan.disks) {
            let Content::Disk(source) = content.clone() else { continue };
            let disk = on_thread(move || source.open()).await.map_err(Error::Local)?;
            let disk = disk.map_err(|error| {
                cannot_import(&self.report.source, &[format!("disk {label}: {error}")])
            })?;
            if disk.size() == 0 {
                let reason = format!("disk {label} is empty: copy or export it again");
                return Err(cannot_import(&self.report.source, &[reason]));
            }
            spec.size_bytes = disk.size().max(spec.size_bytes).next_multiple_of(MIB);
            spec.pool = self.args.pool.clone().unwrap_or_default();
            opened.push(disk);
        }
        let findings = tokio::time::timeout(
            INSPECTION_TIME_MAX,
            on_thread(move || inspect::examine(opened, &seeds)),
        )
        .await;
        Ok(findings.ok().and_then(Result::ok).unwrap_or_default())
    }

    async fn check_variables(&mut self, plan: &Plan) -> Result<Option<Source>, Error> {
        let Some(source) = plan.variables.clone() else { return Ok(None) };
        match on_thread(move || uefi::convert(&source)).await.map_err(Error::Local)? {
            Ok(converted) => {
                self.report.note(converted.note);
                Ok(plan.variables.clone())
            }
            Err(reason) => {
                self.report.note(uefi::not_imported(&reason));
                Ok(None)
            }
        }
    }

    async fn check_tpm(&mut self, plan: &Plan) -> Result<Option<(Source, Vec<u8>)>, Error> {
        let Some(source) = plan.tpm.clone() else { return Ok(None) };
        let read = move || tpm::convert(&source).map(|state| (source, state));
        match on_thread(read).await.flatten() {
            Ok(found) => Ok(Some(found)),
            Err(reason) if self.args.tpm_state.is_some() => {
                Err(cannot_import(&self.report.source, &[format!("--tpm-state: {reason}")]))
            }
            Err(reason) => {
                self.report.note(tpm::not_imported(&reason));
                Ok(None)
            }
        }
    }

    fn request(&self, spec: DomainSpec) -> CreateDomainRequest {
        let domain = Domain {
            name: self.name.clone(),
            spec: Some(spec),
            import_source: self.source.clone(),
            external_id: self.row.external_id.clone().unwrap_or_default(),
            contract: self.row.plan.clone().map(|plan| Contract { plan, ..Contract::default() }),
            ..Domain::default()
        };
        CreateDomainRequest {
            domain: Some(domain),
            request_id: request_id(),
            leave_stopped: true,
            node: self.args.node.clone().unwrap_or_default(),
            ..CreateDomainRequest::default()
        }
    }

    /// Validates the domain. It gives up its TPM if only that keeps it from all nodes, unless a flag asks
    /// for the TPM.
    async fn check_with_cluster(&mut self, spec: &mut DomainSpec) -> Result<(), Error> {
        match Box::pin(self.validate(spec)).await {
            Err(error)
                if error.exit() == Exit::NoRoom && spec.tpm && self.args.tpm_state.is_none() =>
            {
                spec.tpm = false;
                Box::pin(self.validate(spec)).await?;
                self.report.warn(tpm::not_imported(&error.to_string()));
                Ok(())
            }
            result => result,
        }
    }

    /// The interfaces give up their old PCI slots if the cluster refuses those.
    async fn validate(&self, spec: &mut DomainSpec) -> Result<(), Error> {
        let validate = async |spec: &DomainSpec| {
            let request = CreateDomainRequest { validate_only: true, ..self.request(spec.clone()) };
            call!(self.context, DomainServiceClient::create_domain, request)
        };
        let operation = match Box::pin(validate(spec)).await {
            Err(error) if error.rejects_field("slot") => {
                let on_first_bus = spec.interfaces.iter_mut().filter(|card| card.pci_bus == 0);
                on_first_bus.for_each(|interface| interface.slot = 0);
                Box::pin(validate(spec)).await?
            }
            result => result?,
        };
        wait::succeeded(operation).map(drop)
    }

    /// Reports why `domain` counts as this guest. A difference is not a conflict, because the domain
    /// may have been changed since its import.
    pub(super) fn report_match(&mut self, domain: &Domain) {
        let id = short(&self.name);
        self.report.note(format!(
            "{id} counts as imported because it has this guest's name and MAC addresses; the disks \
             were not compared"
        ));
        let target = Target { machine: MachineVersion::LATEST, created: None };
        let (Some(existing), Ok(plan)) = (&domain.spec, self.plan(&self.guest, target)) else {
            return;
        };
        let settings = differing_settings(existing, &plan.spec).join(", ");
        if !settings.is_empty() {
            self.report.warn(format!(
                "{id} differs from this source ({settings}): if it is another guest, import this \
                 one with another --name and --mac new"
            ));
        }
    }

    /// Warns of billing settings that the run which created the domain did not have.
    fn warn_of_late_billing(&mut self, domain: &Domain) {
        let plan = domain.contract.as_ref().map_or("", |contract| &contract.plan);
        for (what, given, stored) in [
            ("plan", &self.row.plan, plan),
            ("billing id", &self.row.external_id, &domain.external_id),
        ] {
            if let Some(given) = given.as_ref().filter(|given| *given != stored) {
                self.report.warn(format!("the {what} {given} is not applied, because an earlier run created the domain: set it after the import"));
            }
        }
    }

    /// Checks that the domain of an earlier run still fits the guest and the flags.
    fn check_unchanged(&self, created: &DomainSpec, planned: &mut DomainSpec) -> Result<(), Error> {
        let id = short(&self.name);
        let tenant = created.labels.get("tenant");
        if tenant != planned.labels.get("tenant") {
            let flag =
                tenant.map_or_else(|| "no --tenant".to_owned(), |name| format!("--tenant {name}"));
            return Err(Error::Conflict(format!(
                "the import of {id} began with {flag}: pass the same, or run vpsctl domain delete {id}"
            )));
        }
        let disks: Vec<_> = created.disks.iter().filter(|disk| !disk.uefi_variables).collect();
        let same_interfaces = created.interfaces.len() == planned.interfaces.len()
            && created.interfaces.iter().zip(&planned.interfaces).all(|(old, new)| {
                (new.mac.is_empty() || new.mac == old.mac)
                    && (new.network.is_empty() || new.network == old.network)
                    && new
                        .addresses
                        .iter()
                        .all(|address| is_request(address) || old.addresses.contains(address))
            });
        let firmware = |spec: &DomainSpec| spec.boot.as_ref().map(|boot| boot.firmware);
        let differences = [
            ("number of disks", disks.len() != planned.disks.len()),
            ("interfaces", !same_interfaces),
            (
                "vCPUs or memory",
                (created.vcpus, created.memory_bytes) != (planned.vcpus, planned.memory_bytes),
            ),
            (
                "platform or firmware",
                created.platform() != planned.platform() || firmware(created) != firmware(planned),
            ),
        ];
        if let Some((what, _)) = differences.iter().find(|(_, differs)| *differs) {
            return Err(Error::Conflict(format!(
                "the guest's {what} changed since {id} was created: run vpsctl domain delete {id}, and import it again"
            )));
        }
        let mut buses = disks.iter().zip(&planned.disks);
        let mut cards = created.interfaces.iter().zip(&planned.interfaces);
        let flags = [
            ("--disk-bus", buses.any(|(old, new)| bus_of(old) != bus_of(new))),
            ("--interface-model", cards.any(|(old, new)| model_of(old) != model_of(new))),
            ("--smbios-uuid", created.smbios_uuid != planned.smbios_uuid),
        ];
        if let Some((flag, _)) = flags.iter().find(|(_, differs)| *differs) {
            return Err(Error::Conflict(format!(
                "{flag} differs from {id}, which an earlier run created: leave it out, or run vpsctl domain delete {id}"
            )));
        }
        if let Some((index, (_, new))) = disks
            .iter()
            .zip(&planned.disks)
            .enumerate()
            .find(|(_, (old, new))| old.size_bytes < new.size_bytes)
        {
            let (size, mib) = (format_size(new.size_bytes), new.size_bytes / MIB);
            return Err(Error::Conflict(format!(
                "a disk has grown to {size}: run vpsctl domain resize {id} --disk {index}={mib}MiB"
            )));
        }
        if lacks_firewall(created, planned) {
            return Err(Error::Conflict(format!(
                "the guest's firewall differs from that of {id}, which an earlier run created: change \
                 it with vpsctl firewall, or pass --skip-firewall to keep it"
            )));
        }
        planned.interfaces.clone_from(&created.interfaces);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::{DomainSpec, Firewall, FirewallAction, NetworkInterface};

    use super::{differing_settings, lacks_firewall};

    #[test]
    fn a_later_pass_notices_a_firewall_that_the_domain_lacks() {
        let [open, closed] = [FirewallAction::Accept, FirewallAction::Drop].map(|action| {
            let firewall = Some(Firewall { incoming: action.into(), ..Firewall::default() });
            DomainSpec { firewall, ..DomainSpec::default() }
        });
        assert!(lacks_firewall(&open, &closed));
        assert!(!lacks_firewall(&closed, &closed) && !lacks_firewall(&closed, &open));
    }

    #[test]
    fn settings_that_the_domain_lacks_are_named() {
        let spec = |memory_bytes: u64, address: &str| DomainSpec {
            memory_bytes,
            interfaces: vec![NetworkInterface {
                addresses: vec![address.to_owned()],
                ..NetworkInterface::default()
            }],
            ..DomainSpec::default()
        };
        let existing = spec(1, "192.0.2.1");
        assert!(differing_settings(&existing, &existing).is_empty());
        assert!(differing_settings(&existing, &spec(1, "0.0.0.0")).is_empty());
        assert_eq!(
            differing_settings(&existing, &spec(2, "192.0.2.2")),
            ["memory", "IP addresses"]
        );
    }
}
