//! `vpsctl node verify`: tests a node with a temporary guest.
//!
//! The guest is an ordinary domain, so the test uses the same code as a customer's.

mod domain;
mod guest;
mod report;

use std::net::Ipv4Addr;
use std::time::Instant;

use drover_proto::v1::{
    Domain, Finding, Firmware, GetNodeRequest, ListFindingsRequest, Operation, Verdict,
    doctor_service_client::DoctorServiceClient, node_service_client::NodeServiceClient,
};
use drover_types::{MachineVersion, StablePhrase, TEST_GUEST_KERNEL};

use self::guest::{ClockOffset, GuestConsole};
use self::report::{REPORT_BUG, Report};
use super::{Context, call, domain::get, hardware, request_id};
use crate::args::VerifyNodeArgs;
use crate::error::{Error, Exit};
use crate::out::human::{plural, short, time};
use crate::wait;

pub(super) async fn run(context: &Context, args: VerifyNodeArgs) -> Result<(), Error> {
    if args.peer.as_ref() == Some(&args.name.node) {
        return Err(Error::Usage("--peer: must be another node than the one to verify".into()));
    }
    let mut test = NodeTest {
        context,
        args: &args,
        domain: format!("domains/verify-{}", &request_id()[..8]),
        node: args.name.node.clone(),
        stage: "boot",
        console: GuestConsole::default(),
        report: Report::default(),
    };
    for node in [&args.name.node].into_iter().chain(&args.peer) {
        test.describe(node).await?;
    }
    let outcome =
        wait::until_stopped(&context.cluster, "the verification", Box::pin(test.run())).await;
    if let Err(error) = Box::pin(domain::delete(context, &test.domain)).await {
        let message = format!("cannot delete {}: {error}", test.domain);
        let advice = "the controller deletes it 30 minutes after its creation";
        if outcome.is_err() {
            eprintln!("warning: {message}; {advice}");
        }
        test.add(Finding::new("cleanup", message).fail(advice));
    }
    outcome?;
    context.answer(|| test.report.json(), || test.report.text())?;
    match test.report.errors() {
        0 => Ok(()),
        errors => Err(Error::Unhealthy(plural(errors, "check"))),
    }
}

struct NodeTest<'a> {
    context: &'a Context,
    args: &'a VerifyNodeArgs,
    domain: String,
    /// The node that runs the guest.
    node: String,
    /// The check under which a failure of the current step is reported.
    stage: &'static str,
    console: GuestConsole,
    report: Report,
}

impl NodeTest<'_> {
    fn add(&mut self, finding: Finding) {
        self.report.findings.push(Finding { subject: self.node.clone(), ..finding });
    }

    fn is_paravirtual(&self) -> bool {
        self.report.nodes[0].cpu_model.as_ref().is_some_and(|cpu| cpu.is_paravirtual())
    }

    async fn describe(&mut self, name: &str) -> Result<(), Error> {
        if self.report.nodes.iter().all(|node| node.name != name) {
            let request = GetNodeRequest { name: name.into() };
            self.report.nodes.push(call!(self.context, NodeServiceClient::get_node, request)?);
        }
        Ok(())
    }

    /// Returns an error if the test cannot begin. Later failures become findings.
    async fn run(&mut self) -> Result<(), Error> {
        let request = ListFindingsRequest { node: self.node.clone() };
        let doctor = call!(self.context, DoctorServiceClient::list_findings, request)?.findings;
        let is_shown = |f: &Finding| {
            f.verdict() != Verdict::Ok || ["interrupts", "paravirtual"].contains(&&*f.check)
        };
        self.report.findings.extend(doctor.into_iter().filter(is_shown));
        let creation =
            domain::create(self.context, &self.domain, self.args, self.is_paravirtual()).await?;
        let Err(error) = Box::pin(self.exercise(creation)).await else { return Ok(()) };
        let mut message = error.to_string();
        let reason = get(self.context, &self.domain).await.unwrap_or_default().state_reason;
        if !message.contains(&reason) {
            message += &format!(" ({reason})");
        }
        let advice = match error.exit() {
            // An older agent looks for a file of that name.
            _ if message.contains(TEST_GUEST_KERNEL) => "upgrade the node's agent",
            _ if self.is_paravirtual() && self.stage == "boot" => "check the paravirtual-kernel",
            Exit::NoRoom => "fix the reason above, or choose another node with --peer",
            _ => REPORT_BUG,
        };
        self.add(Finding::new(self.stage, message).fail(advice));
        if self.stage != "migration" {
            self.report.console = std::mem::take(&mut self.console.lines).into();
        }
        Ok(())
    }

    async fn exercise(&mut self, creation: Operation) -> Result<(), Error> {
        let (context, start) = (self.context, Instant::now());
        wait::succeeded(wait::finished(&context.cluster, creation).await?)?;
        let domain = get(context, &self.domain).await?;
        self.console.attach(context, &self.domain).await?;
        self.console.wait_for_boot().await?;
        let pool = domain.spec.iter().flat_map(|spec| &spec.disks).map(|disk| &*disk.pool).next();
        let (took, version) = (time(start.elapsed()), domain.machine_version);
        let pool = pool.unwrap_or_default();
        let booted = format!("ready in {took}, machine version {version}, disk in pool {pool}");
        self.add(Finding::new("boot", booted));

        let request = check_request(&domain).unwrap_or_else(|| {
            let advice = "to test the uplink, name a network with an IPv4 gateway in --network";
            self.add(Finding::new("gateway", "not tested").warn_if(true, advice));
            "check".into()
        });
        let at_boot = self.console.clock_offset().await?;
        self.check(&request, at_boot).await?;
        for to in [self.args.peer.clone().unwrap_or_default(), self.args.name.node.clone()] {
            self.stage = "migration";
            let migration = match domain::migrate(context, &self.domain, &to).await {
                Err(error @ Error::Refused(_)) if to.is_empty() && error.exit() == Exit::NoRoom => {
                    let advice = "add a second node, or name a cordoned one with --peer";
                    let skipped = Finding::new("migration", format!("not tested: {error}"));
                    self.add(skipped.warn_if(true, advice));
                    break;
                }
                migration => migration?,
            };
            self.node.clone_from(&migration.to_node);
            self.describe(&migration.to_node).await?;
            self.add(report::migration(&migration));
            self.console.attach(context, &self.domain).await?;
            self.check(&request, at_boot).await?;
        }
        // The guests of agents without machine version 5 lack this check.
        let is_current = MachineVersion::from(self.report.nodes[0].machine_version).has_pc_timers();
        if is_current && MachineVersion::from(version).has_hot_add() {
            self.stage = "hot-add";
            domain::grow(context, &self.domain).await?;
            self.console.attach(context, &self.domain).await?;
            for finding in
                report::guest_checks(self.console.request("hot-add").await?, &["hot-add"])
            {
                self.add(finding);
            }
            // The guest has changed to a new VMM process, as in an in-place upgrade.
            self.check(&request, at_boot).await?;
        }
        if is_current && !self.is_paravirtual() && hardware::is_supported(context).await? {
            self.stage = "firmware";
            Box::pin(self.run_firmware(Firmware::Bios, "BIOS", "Booting from Hard Disk")).await?;
            Box::pin(self.run_firmware(Firmware::Uefi, "UEFI", "\"UEFI Misc Device\"")).await?;
        }
        Ok(())
    }

    /// Replaces the guest by one whose firmware prints `attempt` when it tries the empty disk.
    async fn run_firmware(
        &mut self,
        firmware: Firmware,
        title: &str,
        attempt: &str,
    ) -> Result<(), Error> {
        let (context, name) = (self.context, &self.domain);
        Box::pin(domain::delete(context, name)).await?;
        self.console = GuestConsole::default();
        let start = Instant::now();
        let creation = match domain::create_with_firmware(context, name, self.args, firmware).await
        {
            Err(error) if error.exit() == Exit::NoRoom => {
                let skipped = Finding::new("firmware", format!("{title} not tested: {error}"));
                self.add(skipped.warn_if(true, "only guests with this firmware are affected"));
                return Ok(());
            }
            creation => creation?,
        };
        // A BIOS that finds nothing to boot stops the domain, which can fail the operation.
        let created = wait::succeeded(wait::finished(&context.cluster, creation).await?);
        let mut tried = self.console.read_from_start(context, name, attempt).await;
        if tried.is_err() && firmware == Firmware::Bios {
            // The console ends with the VMM, sometimes before the last lines.
            let stopped = domain::wait_until_stopped(context, name).await?;
            if StablePhrase::NoBootableDisk.is_in(&stopped.state_reason) {
                tried = Ok(());
            }
        }
        tried.map_err(|error| created.err().unwrap_or(error))?;
        let message = format!("{title} has tried to boot its disk after {}", time(start.elapsed()));
        self.add(Finding::new("firmware", message));
        Ok(())
    }

    async fn check(&mut self, request: &str, at_boot: ClockOffset) -> Result<(), Error> {
        self.stage = "guest";
        eprintln!("running the checks on {}", short(&self.node));
        let mut expected = vec!["cpu", "clock", "memory", "disk", "network", "kernel"];
        expected.extend((request != "check").then_some("gateway"));
        for finding in report::guest_checks(self.console.request(request).await?, &expected) {
            self.add(finding);
        }
        let now = self.console.clock_offset().await?;
        self.add(report::time(at_boot, now));
        Ok(())
    }
}

/// The request that includes the gateway check, if the domain has an IPv4 gateway.
fn check_request(domain: &Domain) -> Option<String> {
    let interface = domain.spec.as_ref()?.interfaces.first()?;
    let address: Ipv4Addr = interface.addresses.iter().find_map(|text| text.parse().ok())?;
    let gateway: Ipv4Addr = interface.gateway.parse().ok()?;
    Some(format!("check {address} {gateway}"))
}
