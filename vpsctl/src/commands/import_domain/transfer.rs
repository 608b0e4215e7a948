//! Creates the domain, copies its disks while the source runs, and copies the changes once the source
//! has stopped.
//!
//! `import_source` keeps the domain from starting. It is cleared only after a pass during which the
//! source was stopped throughout.

use std::{
    cell::RefCell,
    time::{Duration, Instant, SystemTime},
};

use drover_proto::v1::{
    DeleteDomainRequest, Domain, StartDomainRequest, UpdateDomainRequest,
    domain_service_client::DomainServiceClient,
};
use futures::future::try_join_all;
use prost_types::FieldMask;

use super::{
    Import,
    prepare::Prepared,
    report::{PassReport, State},
};
use crate::{
    commands::{call, domain, request_id},
    disk_copy::{self, Location, Pass, Source},
    error::{Error, Exit},
    guest_import::{
        host::{self, Power, on_thread},
        tpm, uefi,
    },
    out::human::{short, time},
    transfer::Transfer,
    wait,
};

/// The most passes while the source runs. Each leaves less for the final pass.
const LIVE_PASSES_MAX: usize = 3;
/// After a live pass with fewer changes, another would not shorten the downtime.
const FEW_CHANGES_BYTES: u64 = 1 << 30;
/// How often the source's state is queried while it shuts down.
const SHUTDOWN_POLL: Duration = Duration::from_millis(250);
/// The same during the final pass. No guest boots and shuts down again in this time.
const WATCH_POLL: Duration = Duration::from_secs(2);

/// Data, and the volume that receives it.
type DiskCopy = (Source, String);

impl Import<'_> {
    pub(super) async fn transfer(
        &mut self,
        prepared: Prepared,
        existing: Option<Domain>,
    ) -> Result<(), Error> {
        let is_new = existing.is_none();
        let domain = match existing {
            Some(domain) => domain,
            None => {
                let operation = call!(
                    self.context,
                    DomainServiceClient::create_domain,
                    prepared.request.clone()
                )?;
                wait::succeeded(wait::finished(&self.context.cluster, operation).await?)?;
                domain::get(self.context, &self.name).await?
            }
        };
        self.report.node.clone_from(&domain.node);
        for address in prepared.unrequested(&domain) {
            self.report.warn(format!(
                "an older controller has also assigned {address}, which may belong to a guest that has \
                 not moved yet: release it with vpsctl vps remove-address {} {address}",
                short(&self.name)
            ));
        }
        self.report.next_step = Some("run the same command again to resume".to_owned());
        let result = Box::pin(self.fill(&prepared, &domain)).await;
        // Bad data or a full pool would fail again. After any other error, the copy can resume.
        let is_lasting = |error: &Error| {
            matches!(error, Error::Local(_)) || matches!(error.exit(), Exit::Usage | Exit::NoRoom)
        };
        if is_new && self.report.passes.is_empty() && result.as_ref().is_err_and(is_lasting) {
            self.delete().await;
        }
        result
    }

    async fn fill(&mut self, prepared: &Prepared, domain: &Domain) -> Result<(), Error> {
        let disks = domain.spec.iter().flat_map(|spec| &spec.disks);
        let (stores, volumes): (Vec<_>, Vec<_>) = disks.partition(|disk| disk.uefi_variables);
        let mut copies: Vec<DiskCopy> = prepared
            .disks
            .iter()
            .zip(volumes)
            .map(|(source, disk)| (source.clone(), disk.volume.clone()))
            .collect();
        let was_running = prepared.power == Power::Running;
        let mut shutdown_time = None;
        let mut was_shut_down = false;
        if prepared.power != Power::Stopped && !self.args.source_stopped {
            self.copy_live(&copies).await?;
            if !self.args.stop_source {
                let confirm = if was_running {
                    "add --stop-source, or shut the source down"
                } else {
                    "shut the source down, add --source-stopped"
                };
                self.report.next_step =
                    Some(format!("to finish, {confirm} and run the command again"));
                self.report.state = State::Precopied;
                return Ok(());
            }
            host::check_current(&self.guest).await.map_err(Error::Conflict)?;
            shutdown_time = Some(Instant::now());
            was_shut_down = self.stop_source().await?;
        }
        if let Some(store) = stores.first()
            && let Some(content) = self.firmware_volume(prepared, domain).await?
        {
            let source = Source::new(Location::Bytes(content), None);
            copies.push((source, store.volume.clone()));
        }
        self.copy_final(&copies).await?;
        // A guest that was merely found stopped may be running on another host with the same storage.
        if !was_shut_down && copies.iter().any(|(source, _)| lacks_modification_time(source)) {
            let changed_bytes = self.copy_final(&copies).await?;
            if changed_bytes > 0 {
                return Err(Error::Conflict(format!(
                    "the disks of {} changed between two final passes: make sure that it does not \
                     run on another host",
                    self.report.source
                )));
            }
        }
        Box::pin(self.release()).await?;
        let id = short(&self.name).to_owned();
        self.report.next_step = Some(format!("start it with vpsctl domain start {id}"));
        if self.args.start && (was_running || !self.is_batch) {
            self.start().await?;
        }
        self.report.downtime_seconds = shutdown_time.map(|time| time.elapsed().as_secs_f64());
        self.report.state = State::Imported;
        Ok(())
    }

    /// The UEFI variables and the TPM's state of the stopped source, which share a volume.
    async fn firmware_volume(
        &mut self,
        prepared: &Prepared,
        domain: &Domain,
    ) -> Result<Option<Vec<u8>>, Error> {
        let mut variables = None;
        if let Some(source) = prepared.variables.clone() {
            let converted = on_thread(move || uefi::convert(&source)).await.flatten();
            variables = Some(converted.map_err(Error::Local)?.store);
        }
        let Some((source, earlier)) = prepared.tpm.clone() else { return Ok(variables) };
        // The VMM discards a state that has another identity than the domain's.
        let id = domain.spec.as_ref().and_then(|spec| spec.tpm_id.parse().ok());
        let id = id.ok_or_else(|| Error::Local(format!("{} has no TPM", short(&self.name))))?;
        // libvirt deletes the state of a transient guest when it stops.
        let is_deleted = matches!(&source.location, Location::Path(path) if !path.exists());
        let state = if is_deleted {
            self.report.warn(format!(
                "{source} is gone, so the TPM has its state from before the shutdown"
            ));
            earlier
        } else {
            on_thread(move || tpm::convert(&source)).await.flatten().map_err(Error::Local)?
        };
        Ok(Some(drover_tpm_state::new_volume(variables.unwrap_or_default(), id, state)))
    }

    async fn copy_live(&mut self, copies: &[DiskCopy]) -> Result<(), Error> {
        for _ in 0..LIVE_PASSES_MAX {
            let pass = self.copy(copies, Pass::Live).await?;
            let is_enough = pass.changed_bytes < FEW_CHANGES_BYTES || !self.args.stop_source;
            self.report.add_pass(pass);
            if is_enough {
                break;
            }
        }
        Ok(())
    }

    /// Returns whether the source had to be shut down.
    async fn stop_source(&mut self) -> Result<bool, Error> {
        let (source, grace) = (self.report.source.clone(), self.args.grace);
        let deadline = Instant::now() + grace;
        // It may have been shut down during the copy.
        if self.is_stopped().await {
            return Ok(false);
        }
        eprintln!("shutting down {source}");
        self.report.next_step = Some(format!(
            "{source} was asked to shut down: run the same command again to finish, or start it on its old host"
        ));
        host::shut_down(&self.guest, grace).await.map_err(Error::Local)?;
        while !self.is_stopped().await {
            if Instant::now() > deadline {
                return Err(Error::Conflict(format!(
                    "{source} has not shut down within {}: shut it down from inside, or pass a longer --grace",
                    time(grace)
                )));
            }
            tokio::time::sleep(SHUTDOWN_POLL).await;
        }
        Ok(true)
    }

    /// Call this only for a guest that this machine has had, or that is confirmed to be stopped.
    async fn is_stopped(&self) -> bool {
        match host::status(&self.guest).await.power {
            Power::Stopped | Power::Absent => true,
            Power::Unknown(_) => self.args.source_stopped,
            Power::Running => false,
        }
    }

    /// Copies the disks of the stopped source, and checks that it stays stopped. Returns the number of
    /// bytes that differed.
    async fn copy_final(&mut self, copies: &[DiskCopy]) -> Result<u64, Error> {
        let before = modification_times(copies);
        let restarted = async {
            while self.is_stopped().await {
                tokio::time::sleep(WATCH_POLL).await;
            }
        };
        let pass = tokio::select! {
            pass = self.copy(copies, Pass::Final) => Some(pass?),
            () = restarted => None,
        };
        match pass {
            Some(pass) if self.is_stopped().await && modification_times(copies) == before => {
                let changed_bytes = pass.changed_bytes;
                self.report.add_pass(pass);
                Ok(changed_bytes)
            }
            _ => Err(Error::Conflict(format!(
                "{} did not stay stopped during the final pass, or its disks were written: make sure \
                 that no control panel or HA manager starts it",
                self.report.source
            ))),
        }
    }

    /// Makes one pass over all disks at once.
    async fn copy(&self, copies: &[DiskCopy], pass: Pass) -> Result<PassReport, Error> {
        let (began, is_final) = (Instant::now(), matches!(pass, Pass::Final));
        let title =
            format!("{} {}", if is_final { "final pass of" } else { "copy" }, short(&self.name));
        let progress =
            &RefCell::new((Transfer::new(title, "compared"), vec![(0, 0); copies.len()]));
        let passes = copies.iter().enumerate().map(|(index, (source, volume))| {
            disk_copy::copy(&self.context.cluster, source, volume, pass, move |report| {
                let (transfer, disks) = &mut *progress.borrow_mut();
                disks[index] = (report.done_bytes, report.size_bytes);
                let total = |field: fn(&(u64, u64)) -> u64| disks.iter().map(field).sum();
                // The total is known once every disk has reported.
                if disks.iter().all(|(_, size)| *size > 0) {
                    transfer.update(total(|disk| disk.0), total(|disk| disk.1));
                }
            })
        });
        Ok(PassReport::new(is_final, &try_join_all(passes).await?, began.elapsed()))
    }

    /// Clears `import_source`, after which the domain can start and its disks cannot be overwritten.
    async fn release(&self) -> Result<(), Error> {
        let request = UpdateDomainRequest {
            domain: Some(Domain { name: self.name.clone(), ..Domain::default() }),
            update_mask: Some(FieldMask { paths: vec!["import_source".to_owned()] }),
            request_id: request_id(),
            ..UpdateDomainRequest::default()
        };
        call!(self.context, DomainServiceClient::update_domain, request).map(drop)
    }

    pub(super) async fn start(&mut self) -> Result<(), Error> {
        let request = StartDomainRequest {
            name: self.name.clone(),
            request_id: request_id(),
            ..Default::default()
        };
        let operation = call!(self.context, DomainServiceClient::start_domain, request)?;
        wait::succeeded(wait::finished(&self.context.cluster, operation).await?)?;
        self.report.started = true;
        self.report.next_step = None;
        Ok(())
    }

    async fn delete(&mut self) {
        let request = DeleteDomainRequest {
            name: self.name.clone(),
            request_id: request_id(),
            ..Default::default()
        };
        let deleted = async {
            let operation = call!(self.context, DomainServiceClient::delete_domain, request)?;
            wait::succeeded(wait::finished(&self.context.cluster, operation).await?)
        };
        let id = short(&self.name);
        self.report.next_step =
            deleted.await.err().map(|_| format!("run vpsctl domain delete {id}"));
    }
}

/// Whether the disk can be written without a trace: it is a block device, or on a server.
fn lacks_modification_time(source: &Source) -> bool {
    match &source.location {
        Location::Path(path) => !path.is_file(),
        Location::Url(_) => true,
        Location::Member { .. }
        | Location::Blocks { .. }
        | Location::Blank(_)
        | Location::Bytes(_) => false,
    }
}

/// The times at which the disks' files last changed. They reveal a writer that the platform's tool
/// does not report, such as a guest on another host.
fn modification_times(copies: &[DiskCopy]) -> Vec<Option<SystemTime>> {
    let time = |(source, _): &DiskCopy| match &source.location {
        Location::Path(path) => {
            path.metadata().ok().filter(std::fs::Metadata::is_file)?.modified().ok()
        }
        _ => None,
    };
    copies.iter().map(time).collect()
}
