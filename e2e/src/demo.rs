//! `make demo`: drains a node under load, kills the leader and an agent, and fails if the guests'
//! clients notice.

use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::client::{Observations, Watch};
use crate::cluster::{CONTROLLERS, Cluster, DomainView, list, servers};
use crate::host::has_hardware_virtualization;
use crate::lab::LabOptions;
use crate::process::wait_for;
use crate::topology::{self, Block, Landlord, Mode, Topology};
use crate::vps::{self, BOOT_TIMEOUT, Vps};
use crate::{Error, Lab, Result, paths, website};

const DOMAIN_TIMEOUT: Duration = Duration::from_secs(240);
const DRAIN_TIMEOUT: Duration = Duration::from_secs(600);
/// For elections, and for whatever else follows a step by itself.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(120);
/// The node that is drained.
const FIRST: &str = "host1";
/// The node whose agent is killed.
const SECOND: &str = "host2";
/// vCPU overcommit ratio of the hosts.
const OVERCOMMIT: u32 = 3;
/// The initial host of each domain. Two guests that boot on one emulated core take three times as
/// long, so each gets its own host. The third host is the migration target.
const LAYOUT: [&str; 2] = [FIRST, SECOND];
/// The time that the landlord of rented servers takes to move a subnet.
const SWITCH_DELAY: Duration = Duration::from_secs(5);

/// One row of the table at the end.
struct Row {
    domain: String,
    from: String,
    to: String,
    total_us: u64,
    pause_us: u64,
}

/// Prints each step with the time since the beginning.
struct Narrator {
    begin: Instant,
}

impl Narrator {
    fn say(&self, text: &str) {
        let seconds = self.begin.elapsed().as_secs_f64();
        for (n, line) in text.lines().enumerate() {
            if n == 0 {
                println!("[{seconds:6.1} s] {line}")
            } else {
                println!("           {line}")
            }
        }
    }
}

/// Runs the demo, and fails if a client noticed a fault. With `keep` the lab is left running.
pub fn run(name: &str, topology: Topology, keep: bool) -> Result<()> {
    let narrator = Narrator { begin: Instant::now() };
    narrator.say("starting three hosts (Debian 13 in QEMU, each with its own kernel and KVM)");
    let options = LabOptions { name: name.to_owned(), ..LabOptions::default() };
    let lab = Lab::up(&options, |line| narrator.say(line))?;
    let result = run_steps(&lab, topology, &narrator);
    if result.is_err() {
        let folder = paths::cache_dir().join("logs").join(name);
        match lab.save_logs(&folder) {
            Ok(()) => narrator.say(&format!("logs are in {}", folder.display())),
            Err(error) => narrator.say(&format!("cannot save the logs: {error}")),
        }
        if topology != Topology::Bridged {
            narrator.say(&topology::describe(&lab, &folder).unwrap_or_else(|e| e.to_string()));
        }
    }
    if keep {
        print_what_to_try(name, topology);
    } else {
        lab.down()?;
    }
    result
}

fn run_steps(lab: &Lab, topology: Topology, narrator: &Narrator) -> Result<()> {
    narrator.say("starting three controllers and three agents");
    let encrypts = has_hardware_virtualization();
    if !encrypts {
        narrator.say("migration encryption is off, because it is very slow on emulated hosts");
    }
    let mut cluster = Cluster::start(lab, OVERCOMMIT, encrypts, |line| narrator.say(line))?;
    // Timer slack halves the boot time. It is disabled before downtime is measured.
    lab.set_timers_late(true)?;
    vps::prepare(&cluster, FIRST, |line| narrator.say(line))?;
    cluster.vpsctl().run(&["image", "set", vps::IMAGE, "--default-user", "debian"])?;
    build_topology(&cluster, topology, narrator)?;
    let sites = create_sites(&cluster, topology, narrator)?;

    let targets: Vec<_> = sites.iter().map(|s| (s.vps.name.clone(), s.address)).collect();
    let watch = Watch::start(&lab.netns(), &targets)?;
    watch.wait_all_answer(BOOT_TIMEOUT)?;
    narrator.say("both VPSes answer pings (every 50 ms) and HTTP requests (every second)");
    lab.set_timers_late(false)?;
    watch.wait_calm(DOMAIN_TIMEOUT)?;
    narrator.say("first boot finished; measurement starts");

    let mut rows = drain_and_kill_the_leader(&mut cluster, narrator)?;
    rows.push(kill_an_agent(&cluster, narrator)?);

    for site in &sites {
        topology::wait_unforwarded(&cluster, &site.vps.name)?;
    }

    wait_for_replies(&watch)?;
    let seen = watch.stop()?;
    print_table(&sites, &rows, &seen);
    let faults = faults(&cluster, topology, &sites, &rows, &seen)?;
    if faults.is_empty() {
        narrator.say("passed: every page was served, counters and journals are intact, and no guest rebooted or ran twice");
        return Ok(());
    }
    Err(Error::other(format!("customers would have noticed:\n  {}", faults.join("\n  "))))
}

/// Waits until each guest has answered since now, so that a gap at the last migration is measured.
fn wait_for_replies(watch: &Watch) -> Result<()> {
    let before = watch.seen();
    wait_for("answers from every guest after the last migration", SETTLE_TIMEOUT, || {
        // The first page may have been requested earlier.
        let has_answered = |(now, before): (&Observations, &Observations)| {
            now.pings.answered > before.pings.answered
                && now.pages.fetched > before.pages.fetched + 1
        };
        Ok(watch.seen().iter().zip(&before).all(has_answered).then_some(()))
    })
}

/// A customer's website and its network addresses.
struct Site {
    vps: Vps,
    address: Ipv4Addr,
    mac: String,
}

/// The subnets of the site at this index of [`LAYOUT`]. Each site has its own, because the guests
/// of a failover subnet stay on one node.
fn block(index: usize) -> Block {
    Block { index: index as u8, is_dual_stack: true }
}

fn build_topology(cluster: &Cluster, topology: Topology, narrator: &Narrator) -> Result<()> {
    narrator.say(match topology {
        Topology::Bridged => return Ok(()),
        Topology::Rented => "rented servers: one MAC address per port, and failover subnets",
        Topology::Racks => "two racks and a spine: the nodes announce their guests by BGP",
    });
    topology.build(cluster)?;
    for (index, host) in LAYOUT.into_iter().enumerate() {
        topology.create_network(cluster, block(index), host)?;
    }
    if topology == Topology::Rented {
        Landlord::of(cluster.lab()).set(Mode::Work, SWITCH_DELAY)?;
        narrator.say(&format!("the landlord takes {SWITCH_DELAY:?} to move each subnet"));
    }
    Ok(())
}

fn create_sites(cluster: &Cluster, topology: Topology, narrator: &Narrator) -> Result<Vec<Site>> {
    let vpsctl = cluster.vpsctl();
    let user_data = website::user_data(cluster.lab().name())?;
    let begin = |(number, node): (usize, &&str)| {
        let mut vps = Vps::new(cluster, &format!("web{}", number + 1));
        vps.user_data = Some(user_data.clone());
        if topology != Topology::Bridged {
            vps.network = block(number).network();
        }
        let operation = vps.create(&vpsctl, Some(node))?;
        Ok((vps, operation))
    };
    let begun: Vec<(Vps, String)> = LAYOUT.iter().enumerate().map(begin).collect::<Result<_>>()?;
    let mut sites = Vec::new();
    for (vps, operation) in begun {
        succeeded(&cluster.wait_operation(&operation, DOMAIN_TIMEOUT)?)
            .map_err(|e| Error::other(format!("{}: {e}", vps.name)))?;
        let (address, mac) = (vps.address(&vpsctl)?, vps.mac(&vpsctl)?);
        sites.push(Site { vps, address, mac });
    }
    narrator.say(&format!(
        "booting {} Debian VPSes from their disks on Drover's hypervisor\n{}",
        sites.len(),
        vpsctl.run(&["domain", "list"])?
    ));
    Ok(sites)
}

/// Returns the error of an operation that did not succeed.
fn succeeded(operation: &Value) -> Result<()> {
    if operation["state"] == "succeeded" {
        return Ok(());
    }
    Err(Error::other(format!(
        "{} {}: {}",
        operation["name"].as_str().unwrap_or("?"),
        operation["state"].as_str().unwrap_or("?"),
        operation["error"]["message"].as_str().unwrap_or("no reason given")
    )))
}

/// Waits until the leader has every node's report, and every domain is running.
fn wait_healthy(cluster: &Cluster) -> Result<()> {
    cluster.wait_nodes_ready(cluster.lab().hosts()?.len(), SETTLE_TIMEOUT)?;
    wait_for("the state RUNNING of all domains", SETTLE_TIMEOUT, || {
        Ok(cluster.domains().is_ok_and(|all| all.iter().all(DomainView::is_running)).then_some(()))
    })
}

fn drain_and_kill_the_leader(cluster: &mut Cluster, narrator: &Narrator) -> Result<Vec<Row>> {
    let vpsctl = cluster.vpsctl();
    wait_healthy(cluster)?;
    let plan = vpsctl.run(&["node", "drain", FIRST, "--dry-run"])?;
    narrator.say(&format!("vpsctl node drain {FIRST} --dry-run\n{plan}"));
    let drain = vpsctl.start(&["node", "drain", FIRST])?;
    narrator.say(&format!("vpsctl node drain {FIRST}: {drain}"));

    wait_for("the middle of the drain", DRAIN_TIMEOUT, || {
        // An overloaded leader may be replaced at any time.
        let Ok(operation) = vpsctl.json(&["operation", "show", &drain]) else { return Ok(None) };
        if !matches!(operation["state"].as_str(), Some("pending" | "running")) {
            return Err(Error::other(format!("the drain ended before its middle: {operation}")));
        }
        let Some(migration) = operation["moves"][0]["operation"].as_str().filter(|m| !m.is_empty())
        else {
            return Ok(None);
        };
        let migration = vpsctl.json(&["operation", "show", migration]).unwrap_or_default();
        Ok((migration["migration"]["disk_bytes_sent"].as_u64() > Some(0)).then_some(()))
    })?;
    let leader = cluster.wait_leader(SETTLE_TIMEOUT)?;
    cluster.kill_controller(leader)?;
    let killed = Instant::now();
    narrator.say(&format!("kill -9 of the leader, controller {leader}, during the disk copy"));
    let next = wait_for("another leader", SETTLE_TIMEOUT, || {
        Ok(cluster.wait_leader(SETTLE_TIMEOUT).ok().filter(|id| *id != leader))
    })?;
    narrator.say(&format!(
        "controller {next} became leader after {:.1} s and continues the drain",
        killed.elapsed().as_secs_f64()
    ));

    let operation = cluster.wait_operation(&drain, DRAIN_TIMEOUT)?;
    succeeded(&operation)?;
    let rows: Vec<Row> = list(&operation["moves"]).map(Row::of_move).collect();
    if rows.len() != LAYOUT.iter().filter(|host| **host == FIRST).count() {
        return Err(Error::other(format!("the drain moved {} domains: {operation}", rows.len())));
    }
    wait_for(&format!("the end of the VMMs on {FIRST}"), SETTLE_TIMEOUT, || {
        Ok(cluster.vmm_pids(FIRST)?.is_empty().then_some(()))
    })?;
    narrator.say(&format!(
        "{FIRST} is drained: {} VPS migrated with its disk, under {} successive leaders",
        rows.len(),
        1 + operation["resumed_count"].as_u64().unwrap_or(0)
    ));
    cluster.start_controller(leader)?;
    narrator.say(&format!("restarted controller {leader}"));
    wait_healthy(cluster)?;
    vpsctl.run(&["node", "uncordon", FIRST])?;
    narrator.say(&format!("vpsctl node uncordon {FIRST}: the node accepts domains again"));
    Ok(rows)
}

/// Kills an agent, checks that its VMMs survive, and migrates a domain with the restarted agent.
fn kill_an_agent(cluster: &Cluster, narrator: &Narrator) -> Result<Row> {
    let before = cluster.vmm_pids(SECOND)?;
    let agent = cluster.agent_pid(SECOND)?;
    cluster.kill_agent(SECOND)?;
    narrator
        .say(&format!("kill -9 of the agent on {SECOND}, which has {} domain(s)", before.len()));
    cluster.wait_agent(SECOND, agent)?;
    cluster.wait_report(SECOND)?;
    wait_healthy(cluster)?;
    narrator.say(&format!("the new agent has reported\n{}", cluster.startup_phases(SECOND)?));
    let after = cluster.vmm_pids(SECOND)?;
    if before != after || before.is_empty() {
        return Err(Error::other(format!(
            "the VMMs on {SECOND} were {before:?} before its agent was killed and {after:?} after"
        )));
    }
    let domain = cluster
        .domains()?
        .into_iter()
        .filter(|d| d.host() == SECOND)
        .max_by(|a, b| a.name.cmp(&b.name))
        .ok_or_else(|| Error::other(format!("no domain is on {SECOND}")))?;
    // Migrating a re-adopted domain shows that the agent has recovered.
    let vpsctl = cluster.vpsctl();
    let name = domain.name.trim_start_matches("domains/").to_owned();
    let migration = wait_for("a migration by the agent that came back", DRAIN_TIMEOUT, || {
        Ok(vpsctl.start(&["domain", "migrate", &name]).ok())
    })?;
    let operation = cluster.wait_operation(&migration, DRAIN_TIMEOUT)?;
    succeeded(&operation)?;
    let row = Row::of_migration(&name, &operation["migration"]);
    narrator.say(&format!(
        "the agent restarted, reconnected to its running VMMs, and migrated {name} to {}",
        row.to
    ));
    Ok(row)
}

impl Row {
    fn of_move(value: &Value) -> Self {
        Self {
            domain: bare(&value["domain"]),
            from: bare(&value["from_node"]),
            to: bare(&value["to_node"]),
            total_us: value["total_us"].as_u64().unwrap_or(0),
            pause_us: value["pause_us"].as_u64().unwrap_or(0),
        }
    }

    fn of_migration(domain: &str, report: &Value) -> Self {
        Self {
            domain: domain.to_owned(),
            from: bare(&report["from_node"]),
            to: bare(&report["to_node"]),
            total_us: report["total_us"].as_u64().unwrap_or(0),
            pause_us: report["pause_us"].as_u64().unwrap_or(0),
        }
    }
}

/// The last part of a resource's name.
fn bare(name: &Value) -> String {
    let name = name.as_str().unwrap_or_default();
    name.rsplit('/').next().unwrap_or_default().to_owned()
}

fn print_table(sites: &[Site], rows: &[Row], seen: &[Observations]) {
    let header = [
        "domain",
        "from",
        "to",
        "total",
        "downtime",
        "longest ping gap",
        "slowest page",
        "counter",
    ];
    let mut table = vec![header.map(str::to_owned)];
    for (site, seen) in sites.iter().zip(seen) {
        let row = rows.iter().find(|r| r.domain == site.vps.name);
        let cell = |value: Option<String>| value.unwrap_or_else(|| "-".to_owned());
        let pages = &seen.pages;
        let intact = pages.went_back == 0 && pages.reboots == 0 && pages.last.is_some();
        table.push([
            site.vps.name.clone(),
            cell(row.map(|r| r.from.clone())),
            cell(row.map(|r| r.to.clone())),
            cell(row.map(|r| format!("{:.2} s", r.total_us as f64 / 1e6))),
            cell(row.map(|r| format!("{:.0} ms", r.pause_us as f64 / 1e3))),
            format!("{:.0} ms", seen.pings.longest_gap.as_secs_f64() * 1e3),
            format!("{:.0} ms", pages.slowest.as_secs_f64() * 1e3),
            format!(
                "{} {}",
                pages.last.as_ref().map_or(0, |p| p.counter),
                if intact { "intact" } else { "BROKEN" }
            ),
        ]);
    }
    println!();
    for line in &table {
        for (column, cell) in line.iter().enumerate() {
            let width = table.iter().map(|l| l[column].len()).max().unwrap_or(0) + 2;
            print!("{cell:<width$}");
        }
        println!();
    }
    println!();
}

fn faults(
    cluster: &Cluster,
    topology: Topology,
    sites: &[Site],
    rows: &[Row],
    seen: &[Observations],
) -> Result<Vec<String>> {
    let mut faults: Vec<String> = seen.iter().flat_map(Observations::faults).collect();
    let netns = cluster.lab().netns();
    for (site, first) in sites.iter().zip(LAYOUT) {
        let mut expected = vec![first.to_owned()];
        expected.extend(rows.iter().filter(|r| r.domain == site.vps.name).map(|r| r.to.clone()));
        if let Err(error) = netns.run(|| website::check(&site.vps.name, site.address)) {
            faults.push(error.to_string());
        }
        // The switch records where its frames came from. Alternating hosts mean that it ran twice.
        let ran_on = cluster.lab().hosts_of_address(&site.mac)?;
        // A routed guest's frames never reach it.
        if topology == Topology::Bridged && ran_on != expected {
            faults.push(format!(
                "{}: its frames came from {}, and it was moved along {}",
                site.vps.name,
                ran_on.join(", "),
                expected.join(", ")
            ));
        }
    }
    faults.extend(topology::check_no_mac_violations(cluster.lab()).err().map(|e| e.to_string()));
    // The source's VMM may outlive the migration's operation for a moment.
    let mut vmms = 0;
    let counted = wait_for("one VMM for each domain", SETTLE_TIMEOUT, || {
        let hosts = cluster.lab().hosts()?;
        vmms = hosts.iter().map(|host| Ok(cluster.vmm_pids(host)?.len())).sum::<Result<usize>>()?;
        Ok((vmms == sites.len()).then_some(()))
    });
    if let Err(error) = counted {
        faults.push(format!("{vmms} VMMs run for {} domains: {error}", sites.len()));
    }
    Ok(faults)
}

fn print_what_to_try(name: &str, topology: Topology) {
    let site = match topology {
        Topology::Bridged => Ipv4Addr::new(10, 78, 0, 100),
        Topology::Rented | Topology::Racks => block(0).address(0),
    };
    let lab = paths::program("drover-lab");
    let lab = lab.display();
    println!(
        "The lab is still running, with {} controllers at {}. Try:\n\
         \n  {lab} --name {name} ctl cluster status\n\
         \x20 {lab} --name {name} ctl domain list\n\
         \x20 {lab} --name {name} ctl domain migrate web1 --to {FIRST}\n\
         \x20 {lab} --name {name} ctl domain console web1\n\
         \x20 {lab} --name {name} exec -- curl -s http://{site}/\n\
         \x20 {lab} --name {name} web\n\
         \x20 {lab} --name {name} ssh host2\n\
         \x20 {lab} --name {name} kill host3\n\
         \x20 make lab-down\n",
        CONTROLLERS.len(),
        servers()
    );
}
