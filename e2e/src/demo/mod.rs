//! `make demo`: drains a node under load, kills the leader and an agent, and fails if the guests'
//! clients notice.
//!
//! This file has the steps, `sites` the guests, `report` the drain's verdict, and `balance` a last step.

mod balance;
mod report;
mod sites;

use std::time::{Duration, Instant};

use clap::Args;
use serde_json::Value;

use self::report::Move;
use self::sites::{GuestKind, Site};
use crate::client::{Watch, fetch_slow};
use crate::cluster::{CONTROLLERS, Cluster, DomainView, list, servers};
use crate::host::has_hardware_virtualization;
use crate::lab::LabOptions;
use crate::process::wait_for;
use crate::progress::Progress;
use crate::topology::{self, Topology};
use crate::vps::BOOT_TIMEOUT;
use crate::{Error, Lab, Result, paths};

const DRAIN_TIMEOUT: Duration = Duration::from_secs(600);
/// For elections, and for whatever else follows a step by itself.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(120);
/// The node that is drained.
const FIRST: &str = "host1";
/// The node of the second Debian guest.
const SECOND: &str = "host2";
/// vCPU overcommit ratio of the hosts.
const OVERCOMMIT: u32 = 3;

/// Arguments of `drover-lab demo`.
#[derive(Debug, Clone, Args)]
pub struct DemoArgs {
    /// The guests to migrate.
    #[arg(long, default_value = "small")]
    guest: GuestKind,
    /// How the guests' traffic reaches the hosts.
    #[arg(long, default_value = "bridged")]
    network: Topology,
    /// Stop the web server of web1 for this long before the drain. Over 10 s fails the demo.
    #[arg(long, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(1..=120))]
    stall: Option<u64>,
    /// Leave the lab running.
    #[arg(long)]
    keep: bool,
}

impl DemoArgs {
    fn encrypts(&self) -> bool {
        self.guest == GuestKind::Small || has_hardware_virtualization()
    }
}

/// Runs the demo, and fails if a client noticed a fault.
pub fn run(name: &str, args: &DemoArgs) -> Result<()> {
    let progress = Progress::start("starting the hosts");
    // One host receives all small guests. A third would only take time to boot.
    let hosts =
        if (args.guest, args.network) == (GuestKind::Small, Topology::Bridged) { 2 } else { 3 };
    progress.say(&format!(
        "starting {hosts} hosts (Debian 13 in QEMU, each with its own kernel and KVM)"
    ));
    let options = LabOptions { name: name.to_owned(), hosts, ..LabOptions::default() };
    let lab = Lab::up(&options, |line| progress.say(line))?;
    progress.begin("starting three controllers and the agents");
    let mut cluster = None;
    let result = Cluster::start(&lab, OVERCOMMIT, args.encrypts(), |line| progress.say(line))
        .and_then(|started| run_steps(cluster.insert(started), args, &progress));
    if result.is_err() {
        let folder = paths::cache_dir().join("logs").join(name);
        progress.begin("saving the logs");
        match cluster.map_or_else(|| lab.save_logs(&folder), |cluster| cluster.save_logs(&folder)) {
            Ok(()) => progress.say(&format!("logs are in {}", folder.display())),
            Err(error) => progress.say(&format!("cannot save the logs: {error}")),
        }
        if args.network != Topology::Bridged {
            progress.say(&topology::describe(&lab, &folder).unwrap_or_else(|e| e.to_string()));
        }
    }
    match args.keep {
        true => print_what_to_try(name),
        false => lab.down()?,
    }
    result
}

fn run_steps(cluster: &mut Cluster, args: &DemoArgs, progress: &Progress) -> Result<()> {
    let lab = cluster.lab().clone();
    progress.say(match args.encrypts() {
        true => "migrations are encrypted",
        false => {
            "migration encryption is off: with disks of this size, it is very slow without KVM"
        }
    });
    // Without timer slack, a guest that shares its emulated core does little but handle ticks.
    lab.set_timers_late(true)?;
    let sites = sites::create(cluster, args.guest, args.network, progress)?;
    progress.say(&cluster.vpsctl().run(&["domain", "list"])?);
    progress.begin("waiting for the guests' websites");
    let targets: Vec<_> = sites.iter().map(|site| (site.name.clone(), site.address)).collect();
    let watch = Watch::start(&lab.netns(), &targets)?;
    watch.wait_all_answer(BOOT_TIMEOUT)?;
    watch.wait_calm(BOOT_TIMEOUT)?;
    progress.say("from now on, each guest must serve a page every second, within 10 s");
    if !has_hardware_virtualization() {
        progress.say(
            "without KVM, a page can take seconds during a migration, also if QEMU migrates the guest",
        );
    }
    if let Some(seconds) = args.stall {
        progress.begin(&format!("stopping the web server of web1 for {seconds} s"));
        let path = format!("/stall?{seconds}");
        lab.netns().run(|| fetch_slow(sites[0].address, &path, DRAIN_TIMEOUT))?;
    }

    let mut moves = drain(cluster, args.guest, &sites, progress)?;
    if args.guest == GuestKind::Debian {
        moves.push(migrate_after_a_killed_agent(cluster, progress)?);
    }
    progress.begin("checking the guests");
    for site in &sites {
        topology::wait_unforwarded(cluster, &site.name)?;
    }
    if args.encrypts() {
        check_encrypted(cluster)?;
    }
    let sites = Vec::from_iter(sites.into_iter().zip(watch.finish()?));
    report::conclude(cluster, args.network, &sites, &moves, progress)?;
    if (args.guest, args.network) == (GuestKind::Small, Topology::Bridged) {
        balance::relieve(cluster, &Vec::from_iter(sites.iter().map(|(site, _)| site)), progress)?;
    }
    let requests: u64 = sites.iter().map(|(_, seen)| seen.pages.requests()).sum();
    progress.say(&format!(
        "passed: all {requests} requests were served, memory and disks are intact, and no guest \
         rebooted or ran twice"
    ));
    Ok(())
}

/// A migration falls back to plaintext, with an event, if one of its nodes cannot encrypt.
fn check_encrypted(cluster: &Cluster) -> Result<()> {
    let events = cluster.vpsctl().run(&["events", "--limit", "500"])?;
    match events.lines().find(|event| event.contains("not encrypted")) {
        Some(event) => Err(Error::other(format!("a migration was not encrypted: {event}"))),
        None => Ok(()),
    }
}

/// Waits until the leader has every node's report, and every domain is running.
fn wait_healthy(cluster: &Cluster) -> Result<()> {
    cluster.wait_nodes_ready(cluster.lab().hosts()?.len(), SETTLE_TIMEOUT)?;
    wait_for("the state RUNNING of all domains", SETTLE_TIMEOUT, || {
        Ok(cluster.domains().is_ok_and(|all| all.iter().all(DomainView::is_running)).then_some(()))
    })
}

/// Drains the first host, and kills the leader during the first migration. If further guests wait,
/// it also kills that host's agent.
fn drain(
    cluster: &mut Cluster,
    kind: GuestKind,
    sites: &[Site],
    progress: &Progress,
) -> Result<Vec<Move>> {
    let vpsctl = cluster.vpsctl();
    wait_healthy(cluster)?;
    let plan = vpsctl.run(&["node", "drain", FIRST, "--dry-run"])?;
    progress.say(&format!("vpsctl node drain {FIRST} --dry-run\n{plan}"));
    let drain = vpsctl.start(&["node", "drain", FIRST])?;
    progress.begin(&format!("draining {FIRST}"));

    let domain = wait_for_migration(cluster, &drain, 0)?;
    let leader = kill_the_leader(cluster, &domain, progress)?;
    if kind == GuestKind::Small {
        let domain = wait_for_migration(cluster, &drain, 1)?;
        kill_agent(cluster, FIRST, &format!("while {domain} migrates"), progress)?;
    }

    let operation = cluster.wait_success(&drain, DRAIN_TIMEOUT)?;
    let moves = Vec::from_iter(list(&operation["moves"]).map(|one| Move::of(&one["domain"], one)));
    let leaders = 1 + operation["resumed_count"].as_u64().unwrap_or(0);
    if moves.len() != sites.iter().filter(|site| site.first_host == FIRST).count() || leaders < 2 {
        return Err(Error::other(format!(
            "expected another drain, under two leaders: {operation}"
        )));
    }
    wait_for(&format!("the end of the VMMs on {FIRST}"), SETTLE_TIMEOUT, || {
        Ok(cluster.vmm_pids(FIRST)?.is_empty().then_some(()))
    })?;
    progress.say(&format!("{FIRST} is drained, under {leaders} successive leaders"));
    progress.begin(&format!("restarting controller {leader}"));
    cluster.start_controller(leader)?;
    wait_healthy(cluster)?;
    vpsctl.run(&["node", "uncordon", FIRST])?;
    progress.say(&format!("vpsctl node uncordon {FIRST}: the node accepts domains again"));
    Ok(moves)
}

/// Waits until a drain has moved at least `moved` domains and copies another, and returns its name.
fn wait_for_migration(cluster: &Cluster, drain: &str, moved: usize) -> Result<String> {
    let vpsctl = cluster.vpsctl();
    wait_for("a migration of the drain", DRAIN_TIMEOUT, || {
        // An overloaded leader may be replaced at any time.
        let Ok(operation) = vpsctl.json(&["operation", "show", drain]) else { return Ok(None) };
        if !matches!(operation["state"].as_str(), Some("pending" | "running")) {
            return Err(Error::other(format!("the drain has ended early: {operation}")));
        }
        let in_state = |state| list(&operation["moves"]).filter(move |one| one["state"] == state);
        let is_copying = |one: &&Value| {
            let name = one["operation"].as_str().unwrap_or_default();
            let migration = vpsctl.json(&["operation", "show", name]).unwrap_or_default();
            migration["migration"]["bytes_sent"].as_u64() > Some(0)
        };
        let is_due = in_state("moved").count() >= moved;
        let copying = in_state("moving").filter(|_| is_due).find(is_copying);
        Ok(copying.map(|one| Move::of(&one["domain"], one).domain))
    })
}

/// Returns the id of the killed controller, once another one leads.
fn kill_the_leader(cluster: &mut Cluster, domain: &str, progress: &Progress) -> Result<u64> {
    let leader = cluster.wait_leader(SETTLE_TIMEOUT)?;
    cluster.kill_controller(leader)?;
    let killed = Instant::now();
    progress.say(&format!("kill -9 of the leader, controller {leader}, while {domain} migrates"));
    let next = wait_for("another leader", SETTLE_TIMEOUT, || {
        Ok(cluster.wait_leader(SETTLE_TIMEOUT).ok().filter(|id| *id != leader))
    })?;
    let seconds = killed.elapsed().as_secs_f64();
    progress.say(&format!("controller {next} leads after {seconds:.1} s, and continues the drain"));
    Ok(leader)
}

/// Kills a host's agent, and waits until systemd has restarted it and it has reported.
fn kill_agent(cluster: &Cluster, host: &str, moment: &str, progress: &Progress) -> Result<()> {
    let agent = cluster.agent_pid(host)?;
    cluster.kill_agent(host)?;
    progress.say(&format!("kill -9 of the agent on {host}, {moment}"));
    cluster.wait_agent(host, agent)?;
    cluster.wait_report(host)?;
    progress.say(&format!("the agent on {host} has restarted, and manages its guests again"));
    Ok(())
}

/// Migrating a domain that a restarted agent has adopted shows that the agent has recovered.
fn migrate_after_a_killed_agent(cluster: &Cluster, progress: &Progress) -> Result<Move> {
    const DOMAIN: &str = "web2";
    progress.begin(&format!("migrating {DOMAIN} with a restarted agent"));
    kill_agent(cluster, SECOND, &format!("which runs {DOMAIN}"), progress)?;
    wait_healthy(cluster)?;
    let migration = wait_for("a migration by the restarted agent", DRAIN_TIMEOUT, || {
        Ok(cluster.vpsctl().start(&["domain", "migrate", DOMAIN]).ok())
    })?;
    let operation = cluster.wait_success(&migration, DRAIN_TIMEOUT)?;
    let moved = Move::of(&operation["target"], &operation["migration"]);
    progress.say(&format!("{DOMAIN} has migrated to {}", moved.to));
    Ok(moved)
}

fn print_what_to_try(name: &str) {
    let lab = format!("{} --name {name}", paths::program("drover-lab").display());
    println!(
        "The lab is still running, with {} controllers at {}. Try:\n",
        CONTROLLERS.len(),
        servers()
    );
    let migrate = format!("ctl domain migrate web1 --to {FIRST}");
    let (console, page) = ("ctl domain console web1", "exec -- curl -s http://ADDRESS/");
    for words in [
        "ctl cluster status",
        "ctl domain list",
        &migrate,
        console,
        page,
        "web",
        "ssh host2",
        "kill host2",
    ] {
        println!("  {lab} {words}");
    }
    println!("  make lab-down\n");
}
