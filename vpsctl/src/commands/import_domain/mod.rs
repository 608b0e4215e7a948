//! `vpsctl domain import`: moves guests of another platform into the cluster, one after the other.
//!
//! [`prepare`] makes every check and changes nothing, [`transfer`] creates the domain and copies its
//! disks, and [`report`] tells the outcome. The command keeps no state of its own: a domain with an
//! `import_source` is an unfinished import, which the same command resumes.

pub(super) mod preflight;
mod prepare;
mod report;
mod transfer;

use std::path::Path;

use drover_proto::v1::{Domain, DomainState, ExitReason};
use tonic::Code;

use super::{Context, domain};
use crate::{
    args::{ImportDomainArgs, SourcePlatform},
    error::Error,
    guest_import::{
        Description, Format,
        guest_list::{self, Row},
        host::{self, Origin, Power},
    },
    out::human::{plural, short},
    wait,
};
use preflight::cannot_import;
use report::{Report, State};

pub(super) async fn run(context: &Context, args: ImportDomainArgs) -> Result<(), Error> {
    let is_batch = args.all || args.guests.len() > 1;
    if is_batch {
        refuse_flags_of_one_guest(&args)?;
    }
    let rows = args.guest_list.as_deref().map(read_rows).transpose()?;
    let origins = origins(&args).await?;
    let mut batch =
        Batch { context, args: &args, is_batch, rows, used_rows: Vec::new(), reports: Vec::new() };
    let result =
        Box::pin(wait::until_stopped(&context.cluster, "the import", batch.run(&origins))).await;
    // A refused guest has only its error to show.
    let is_refused = !is_batch
        && batch.reports.iter().all(|report| {
            report.state == State::Failed && report.checks.is_empty() && report.node.is_empty()
        });
    if !is_refused {
        report::print(context, &batch.reports, is_batch)?;
    }
    for report in batch.reports.iter().filter(|report| report.state == State::Failed) {
        report.print_next_step();
    }
    result?;
    match batch.reports.iter().filter(|report| report.state == State::Failed).count() {
        0 => Ok(()),
        failed => {
            Err(Error::Left(format!("{failed} of {} failed", plural(batch.reports.len(), "guest"))))
        }
    }
}

fn refuse_flags_of_one_guest(args: &ImportDomainArgs) -> Result<(), Error> {
    let flags = [
        ("--name", args.name.is_some()),
        ("--external-id", args.external_id.is_some()),
        ("--address", !args.address.is_empty()),
        ("--mac", !args.mac.is_empty()),
        ("--connect-interface", !args.connect_interface.is_empty()),
        ("--smbios-uuid", args.smbios_uuid.is_some_and(|given| given.0.is_some())),
        ("--tpm-state", args.tpm_state.is_some()),
        ("--memory", args.memory.is_some()),
        ("--disk", !args.disk.is_empty()),
        ("--skip-disk", !args.skip_disk.is_empty()),
    ];
    match flags.iter().find(|(_, is_given)| *is_given) {
        Some((flag, _)) => Err(Error::Usage(format!(
            "{flag} applies to one guest: import that guest alone, or use --guest-list"
        ))),
        None => Ok(()),
    }
}

fn read_rows(path: &Path) -> Result<Vec<Row>, Error> {
    let (rows, ignored) = guest_list::read(path)
        .map_err(|wrong| Error::Usage(format!("--guest-list: {}: {wrong}", path.display())))?;
    if !ignored.is_empty() {
        eprintln!("note: --guest-list: ignored columns: {}", ignored.join(", "));
    }
    Ok(rows)
}

/// The guests that the arguments select.
async fn origins(args: &ImportDomainArgs) -> Result<Vec<Origin>, Error> {
    let is_file = |guest: &str| Path::new(guest).exists() && !Path::new(guest).is_dir();
    let platform = args.from.map(|platform| match platform {
        SourcePlatform::Libvirt => Format::Libvirt,
        SourcePlatform::Proxmox => Format::Proxmox,
        SourcePlatform::Xen => Format::Xl,
    });
    let needs_host =
        args.all || args.guests.iter().any(|guest| !is_file(guest) && !guest.contains('/'));
    let on_host = match platform.or_else(host::platform).filter(|_| needs_host) {
        Some(format) => host::list(format).await.map(|ids| (format, ids)),
        None => Err("virsh, qm and xl are not installed".to_owned()),
    };
    if args.all {
        let (format, ids) = on_host
            .map_err(|reason| Error::Local(format!("cannot list this host's guests: {reason}")))?;
        if ids.is_empty() {
            return Err(Error::Missing(format!(
                "{format} has no guests on this host; --from selects another platform"
            )));
        }
        return Ok(ids.into_iter().map(|id| Origin::Host(format, id)).collect());
    }
    let origin = |guest: &String| match &on_host {
        _ if is_file(guest) => Ok(Origin::File(guest.into())),
        _ if guest.contains('/') => Err(Error::Usage(format!("{guest} is not a file"))),
        Ok((format, ids)) if ids.contains(guest) => Ok(Origin::Host(*format, guest.clone())),
        Ok((format, _)) => Err(Error::Usage(format!(
            "{guest} is neither a file nor a guest of {format} on this host"
        ))),
        Err(reason) => Err(Error::Usage(format!(
            "{guest} is not a file, and this host's guests cannot be listed: {reason}"
        ))),
    };
    args.guests.iter().map(origin).collect()
}

/// One run of the command.
struct Batch<'a> {
    context: &'a Context,
    args: &'a ImportDomainArgs,
    /// The arguments select several guests, or may do so.
    is_batch: bool,
    rows: Option<Vec<Row>>,
    /// The `guest` cells of the rows that have matched.
    used_rows: Vec<String>,
    reports: Vec<Report>,
}

/// The import of one guest.
struct Import<'a> {
    context: &'a Context,
    args: &'a ImportDomainArgs,
    is_batch: bool,
    guest: Description,
    /// The guest's row, completed from the flags.
    row: Row,
    /// `domains/{id}`.
    name: String,
    /// The domain's `import_source`.
    source: String,
    report: &'a mut Report,
}

impl Batch<'_> {
    async fn run(&mut self, origins: &[Origin]) -> Result<(), Error> {
        for origin in origins {
            self.reports.push(Report::new(origin.to_string(), self.is_batch));
            let Err(error) = Box::pin(self.import(origin)).await else { continue };
            if let Some(report) = self.reports.last_mut() {
                report.fail(&error);
            }
            // The remaining guests would fail in the same way.
            if !self.is_batch || matches!(error, Error::Unavailable { .. }) {
                return Err(error);
            }
        }
        let unused = self.rows.iter().flatten().map(|row| row.guest.as_str());
        let unused: Vec<_> =
            unused.filter(|guest| !self.used_rows.iter().any(|used| used == guest)).collect();
        if self.args.all && !unused.is_empty() {
            eprintln!("note: --guest-list: not found on this host: {}", unused.join(", "));
        }
        Ok(())
    }

    async fn import(&mut self, origin: &Origin) -> Result<(), Error> {
        let guest = host::describe(origin)
            .await
            .map_err(|wrong| cannot_import(&origin.to_string(), &[wrong]))?;
        let row = self.row(&guest)?;
        let Some((report, earlier)) = self.reports.split_last_mut() else { return Ok(()) };
        let Some(row) = row else {
            report.state = State::Skipped;
            return Ok(());
        };
        let name = row.name.clone().or_else(|| guest.domain_id().map(|id| id.name()));
        let name = name.ok_or_else(|| {
            Error::Usage(format!("--name is required: {origin} has no valid domain name"))
        })?;
        if let Some(other) = earlier.iter().find(|other| other.name == name) {
            return Err(Error::Conflict(format!(
                "{} also becomes {}: give one of them a name in --guest-list",
                other.source,
                short(&name)
            )));
        }
        report.name.clone_from(&name);
        let (context, args, is_batch, source) =
            (self.context, self.args, self.is_batch, source_name(&guest));
        Import { context, args, is_batch, guest, row, name, source, report }.run().await
    }

    /// The guest's settings, or `None` if it is to be skipped.
    fn row(&mut self, guest: &Description) -> Result<Option<Row>, Error> {
        let listed: Vec<&Row> =
            self.rows.iter().flatten().filter(|row| row.is_for(guest)).collect();
        let (args, name) = (self.args, guest.name.as_deref().unwrap_or("the guest"));
        let row = match listed[..] {
            [] if self.rows.is_none() => Row::default(),
            [] if self.is_batch => return Ok(None),
            [] => return Err(Error::Usage(format!("--guest-list has no row for {name}"))),
            [row] if !self.used_rows.contains(&row.guest) => row.clone(),
            _ => {
                return Err(Error::Usage(format!(
                    "--guest-list: the row of {name} is ambiguous: list each guest once, by its number"
                )));
            }
        };
        self.used_rows.push(row.guest.clone());
        Ok(Some(Row {
            guest: row.guest,
            name: row.name.or_else(|| args.name.clone()),
            tenant: row.tenant.or_else(|| args.tenant.clone()),
            plan: row.plan.or_else(|| args.plan.clone()),
            external_id: row.external_id.or_else(|| args.external_id.clone()),
            addresses: [&args.address[..], &row.addresses].concat(),
            macs: [&args.mac[..], &row.macs].concat(),
            networks: [&args.network[..], &row.networks].concat(),
        }))
    }
}

impl Import<'_> {
    async fn run(mut self) -> Result<(), Error> {
        let existing = match domain::get(self.context, &self.name).await {
            Err(Error::Refused(status)) if status.code() == Code::NotFound => None,
            found => Some(found?),
        };
        if let Some(domain) = existing.as_ref().filter(|domain| domain.import_source != self.source)
        {
            return self.already_imported(domain).await;
        }
        let prepared = Box::pin(self.prepare(existing.as_ref())).await?;
        if self.args.dry_run {
            self.report.state = State::Checked;
            return Ok(());
        }
        Box::pin(self.transfer(prepared, existing)).await
    }

    /// Accepts a domain of that name if it is this guest, which its MAC addresses show.
    async fn already_imported(&mut self, domain: &Domain) -> Result<(), Error> {
        let given = self.row.macs.iter().filter_map(|given| Some(given.mac?.to_string()));
        let macs = if self.row.macs.is_empty() { self.guest.macs() } else { given.collect() };
        let id = short(&self.name);
        if !domain.import_source.is_empty() {
            let other = &domain.import_source;
            return Err(Error::Conflict(format!(
                "{id} is being imported from {other}: pass another --name, or run vpsctl domain delete {id}"
            )));
        }
        let interfaces = domain.spec.iter().flat_map(|spec| &spec.interfaces);
        if macs.is_empty()
            || !macs.iter().all(|mac| interfaces.clone().any(|interface| interface.mac == *mac))
        {
            return Err(Error::Conflict(format!(
                "the domain {id} already exists: pass another --name"
            )));
        }
        self.report.node.clone_from(&domain.node);
        if host::status(&self.guest).await.power == Power::Running {
            return Err(Error::Conflict(format!(
                "{id} has been imported, but its source is running with the same addresses: shut the \
                 source down, or run vpsctl domain delete {id} and import it again"
            )));
        }
        self.report_match(domain);
        // The previous run may have been interrupted just before the start.
        let has_never_run =
            domain.state() == DomainState::Stopped && domain.last_exit() == ExitReason::Unspecified;
        if self.args.start && has_never_run && !self.is_batch && !self.args.dry_run {
            self.start().await?;
        }
        self.report.state = State::AlreadyImported;
        Ok(())
    }
}

/// Identifies a guest across runs: `libvirt:HOST:NAME`, or `ovf:HOST:DIGEST:PATH`.
fn source_name(guest: &Description) -> String {
    let system = rustix::system::uname();
    let id = guest.fingerprint.as_ref().or(guest.id.as_ref()).or(guest.name.as_ref());
    let id = id.map_or("", String::as_str);
    drover_types::to_line(&format!("{}:{}:{id}", guest.format, system.nodename().to_string_lossy()))
}
