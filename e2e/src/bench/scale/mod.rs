//! Measures three controllers on loopback with a thousand simulated agents.
//!
//! The agents use the real protocol and report every second, but run no guests. Each domain has a
//! disk, an address and a daily backup.
//!
//! For each cluster size the benchmark measures call rate and latency, the
//! leader's memory and CPU use, and the time of a leader change. Clients, agents and controllers share this
//! machine, so more cores give better figures.

mod agents;
pub(super) mod api;
mod calls;
mod etcd;
mod group;
mod hetzner;
pub(super) mod store;
mod versions;
mod web_ui;

use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use clap::Args;
use clap::builder::RangedU64ValueParser;
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use super::stats::{Spread, heading, rounded, row};
use crate::{Error, Result, paths};
use agents::Agents;
use api::{Caller, Protocol};
use calls::Calls;
use group::Group;

/// Timeout for agents to become ready and for new domains to start.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(300);
/// Sampling period for the leader's CPU use.
const IDLE: Duration = Duration::from_secs(10);
/// Duration of the measurement at each concurrency.
const CREATES: Duration = Duration::from_secs(5);
/// Creates per second in the open-loop measurement, and its number of clients.
const STEADY_RATE: u32 = 500;
const STEADY_CALLERS: usize = 256;
const STEADY_TIME: Duration = Duration::from_secs(10);
/// The comparison with backups takes the median round. The rate nearly saturates two cores, so a
/// single stall decides a round's latency.
const STEADY_ROUNDS: usize = 3;
/// The leader's metrics are scraped at this interval during that measurement, from its beginning.
const SCRAPE_INTERVAL: Duration = Duration::from_secs(5);
/// A controller closes the connection of a scrape after this time.
const SCRAPE_TIMEOUT: Duration = Duration::from_secs(10);
const READS: usize = 20;
/// Concurrency while the cluster is filled between measurements.
const FILL_CALLERS: usize = 64;

/// Arguments of `drover-lab bench scale`.
#[derive(Debug, Clone, Args)]
pub(super) struct ScaleArgs {
    /// Simulated agents. Each has room for 256 domains, and the measurements add thousands.
    #[arg(long, default_value_t = 1000, value_parser = at_least(128))]
    nodes: usize,
    /// Measure at this number of domains; repeatable.
    #[arg(long, value_name = "COUNT", default_values_t = [1_000, 10_000, 100_000], value_delimiter = ',')]
    domains: Vec<usize>,
    /// Number of concurrent calls; repeatable.
    #[arg(long, value_name = "COUNT", default_values_t = [1, 16, 256], value_delimiter = ',', value_parser = at_least(1))]
    callers: Vec<usize>,
    /// Omit the last step, which gives each domain 14 backups.
    #[arg(long)]
    skip_backups: bool,
    /// Only create the domains, and then measure restarts and creates without and with backups.
    #[arg(long, conflicts_with = "skip_backups")]
    only_backups: bool,
}

fn at_least(least: u64) -> RangedU64ValueParser<usize> {
    (least..=10_000).into()
}

pub(super) fn measure(args: &ScaleArgs) -> Result<()> {
    let runtime = Runtime::new().map_err(|e| Error::other(format!("no runtime: {e}")))?;
    let mut group = Group::start()?;
    let agents = Agents::start(&runtime, group.addresses(), args.nodes)?;
    let result = runtime.block_on(async {
        group.wait_leader(SETTLE_TIMEOUT).await?;
        let calls = Calls::new(group.addresses())?;
        calls.wait_ready(args.nodes, SETTLE_TIMEOUT).await?;
        calls.make_network().await?;
        calls.make_target(group.backup_directory()?, bench_backups(&[])?).await?;
        println!("{} nodes are ready", args.nodes);
        let mut levels = Vec::new();
        for count in &args.domains {
            fill(&calls, &agents, *count, args.nodes).await?;
            if !args.only_backups {
                levels.push(Box::pin(level(&mut group, &calls, &agents, args)).await?);
            }
        }
        let mut line = json!({ "bench": "scale", "nodes": args.nodes, "levels": levels });
        if !args.skip_backups {
            line["backups"] =
                Box::pin(with_backups(&mut group, &calls, &agents, args.nodes)).await?;
        }
        Ok::<_, Error>(line)
    });
    let line = result.map_err(|error| Error::other(format!("{error}\n{}", group.logs())))?;
    println!("{line}");
    Ok(())
}

/// Creates domains until `count` are running, and gives each of them a meter.
async fn fill(calls: &Calls, agents: &Agents, count: usize, nodes: usize) -> Result<()> {
    let begun = Instant::now();
    let made = calls.create_up_to(count, FILL_CALLERS).await?;
    agents.wait_running(calls.made(), SETTLE_TIMEOUT).await?;
    let count = calls.made();
    println!(
        "\n{count} domains ({made} made and started in {:.1} s)",
        begun.elapsed().as_secs_f64()
    );
    agents.book_usage(nodes).await
}

/// Takes all measurements for the current cluster size.
async fn level(
    group: &mut Group,
    calls: &Calls,
    agents: &Agents,
    args: &ScaleArgs,
) -> Result<Value> {
    println!("{}", heading());
    let mut figures = json!({ "domains": calls.made() });
    let mut show = |label: &str, key: &str, spread: Spread| {
        println!("{}", row(label, &spread));
        figures[key] = spread.json();
    };
    let ms =
        |times: Vec<Duration>| Spread::of(times.iter().map(|time| 1000.0 * time.as_secs_f64()));
    show("ListDomains 1000, ms", "list_domains_ms", ms(calls.list_domains(READS).await?));
    show("GetNode, ms", "get_node_ms", ms(calls.get_node(READS).await?));
    show("PlanDrain, ms", "plan_drain_ms", ms(calls.plan_drain(READS).await?));
    let leader = group.wait_leader(SETTLE_TIMEOUT).await?;
    let (cpu, memory) = (group.cpu(leader)?, group.memory_mib(leader)?);
    tokio::time::sleep(IDLE).await;
    let cores = (group.cpu(leader)? - cpu).as_secs_f64() / IDLE.as_secs_f64();
    println!("idle leader: {memory} MiB, {cores:.2} cores");
    figures["leader_mib"] = memory.into();
    figures["leader_idle_cores"] = rounded(cores).into();
    figures["steady"] = steady(group, calls).await?;
    let mut creates = Vec::new();
    for callers in &args.callers {
        let begun = Instant::now();
        let times = calls.create_for(CREATES, *callers).await?;
        let answered = begun.elapsed().as_secs_f64();
        agents.wait_running(calls.made(), SETTLE_TIMEOUT).await?;
        let all_run = begun.elapsed().as_secs_f64();
        let (made, rate) = (times.len() as f64, times.len() as f64 / answered);
        let at = quantiles(times);
        println!(
            "{callers:>3} callers: {rate:.0} creates a second, answered in {:.1} ms (p50), {:.1} ms (p99); \
             {:.0} a second until all run",
            at(0.5),
            at(0.99),
            made / all_run
        );
        creates.push(json!({
            "callers": callers, "creates_per_second": rounded(rate), "p50_ms": rounded(at(0.5)),
            "p99_ms": rounded(at(0.99)), "running_per_second": rounded(made / all_run),
        }));
    }
    figures["creates"] = creates.into();
    let leader = group.wait_leader(SETTLE_TIMEOUT).await?;
    let killed = Instant::now();
    group.kill(leader)?;
    calls.write_once(SETTLE_TIMEOUT).await?;
    let silence = killed.elapsed().as_secs_f64();
    group.start_member(leader)?;
    let lost = calls.lost_nodes(args.nodes, SETTLE_TIMEOUT).await?;
    println!("leader killed: next write after {silence:.2} s; {lost} nodes were marked lost");
    figures["failover_s"] = rounded(silence).into();
    figures["nodes_lost"] = lost.into();
    Ok(figures)
}

/// The latency of creates at a steady rate, while the leader's metrics are scraped.
async fn steady(group: &Group, calls: &Calls) -> Result<Value> {
    let leader = group.wait_leader(SETTLE_TIMEOUT).await?;
    let cpu = group.cpu(leader)?;
    let (creates, scrapes) = tokio::try_join!(
        calls.create_at(STEADY_RATE, STEADY_CALLERS, STEADY_TIME),
        scrape(&group.metrics_addresses[leader]),
    )?;
    let cpu = group.cpu(leader)?.saturating_sub(cpu).as_secs_f64();
    let (at, scrape_ms) = (quantiles(creates), quantiles(scrapes)(1.0));
    let (p50, p99) = (at(0.5), at(0.99));
    println!(
        "a steady {STEADY_RATE} creates a second: {p50:.1} ms (p50), {p99:.1} ms (p99); \
         slowest scrape {scrape_ms:.0} ms, leader's CPU time {cpu:.1} s"
    );
    Ok(json!({
        "creates_per_second": STEADY_RATE, "p50_ms": rounded(p50), "p99_ms": rounded(p99),
        "scrape_ms": rounded(scrape_ms), "leader_cpu_s": rounded(cpu),
    }))
}

/// Scrapes a member's metrics during the steady creates, and returns each scrape's duration.
async fn scrape(address: &str) -> Result<Vec<Duration>> {
    let (caller, end) = (Caller::new(address, "", Protocol::Rest), Instant::now() + STEADY_TIME);
    let (mut times, mut due) = (Vec::new(), Instant::now());
    while due + SCRAPE_INTERVAL / 2 < end {
        tokio::time::sleep_until(due.into()).await;
        let begun = Instant::now();
        let scraped = caller.send("GET", "/metrics", Vec::new()).await;
        // A scrape that is too slow is a result of the measurement.
        if begun.elapsed() < SCRAPE_TIMEOUT {
            scraped?;
        }
        times.push(begun.elapsed());
        due += SCRAPE_INTERVAL;
    }
    Ok(times)
}

/// Runs the controller's example of that name, and returns its output.
fn bench_backups(data_dirs: &[PathBuf]) -> Result<String> {
    let program = paths::example("bench_backups");
    let output = Command::new(&program).args(data_dirs).stderr(Stdio::inherit()).output();
    let output = output.map_err(Error::io("cannot run", &program))?;
    match output.status.success() {
        true => Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned()),
        false => Err(Error::other(format!("{}: {}", program.display(), output.status))),
    }
}

/// Compares a restarted cluster without backups and with 14 for each domain.
async fn with_backups(
    group: &mut Group,
    calls: &Calls,
    agents: &Agents,
    nodes: usize,
) -> Result<Value> {
    let mut figures = json!({});
    for (key, adds) in [("without", false), ("with", true)] {
        agents.wait_running(calls.made(), SETTLE_TIMEOUT).await?;
        let leader = group.wait_leader(SETTLE_TIMEOUT).await?;
        let count = group
            .restart(leader, |dirs| if adds { bench_backups(dirs) } else { Ok("no".into()) })?;
        let begun = Instant::now();
        calls.write_once(SETTLE_TIMEOUT).await?;
        let start = begun.elapsed().as_secs_f64();
        let (lost, busy_until) =
            tokio::try_join!(calls.lost_nodes(nodes, SETTLE_TIMEOUT), wait_idle(group))?;
        let idle = (busy_until - begun).as_secs_f64();
        let leader = group.wait_leader(SETTLE_TIMEOUT).await?;
        let mib = group.memory_mib(leader)?;
        println!(
            "\n{} domains, {count} backups added: restarted in {start:.1} s, idle after {idle:.0} s, \
             {lost} nodes lost, leader {mib} MiB",
            calls.made()
        );
        figures[key] = json!({
            "leader_mib": mib, "start_s": rounded(start), "idle_s": rounded(idle), "nodes_lost": lost,
        });
        figures["domains"] = calls.made().into();
        let mut rounds = Vec::new();
        for _ in 0..STEADY_ROUNDS {
            rounds.push(steady(group, calls).await?);
            wait_idle(group).await?;
        }
        let p50 = |round: &Value| round["p50_ms"].as_f64().unwrap_or(f64::NAN);
        rounds.sort_by(|a, b| p50(a).total_cmp(&p50(b)));
        figures[key]["steady"] = rounds.swap_remove(STEADY_ROUNDS / 2);
    }
    let ratio = |path: &str| {
        let of = |key: &str| figures[key].pointer(path).and_then(Value::as_f64).unwrap_or(f64::NAN);
        of("with") / of("without")
    };
    let (memory, latency) = (ratio("/leader_mib"), ratio("/steady/p50_ms"));
    println!("create latency (p50) with backups: {latency:.2} times that without");
    figures["memory_ratio"] = rounded(memory).into();
    figures["create_latency_ratio"] = rounded(latency).into();
    figures["steady"] = figures["with"]["steady"].clone();
    Ok(figures)
}

/// Waits until the leader has worked off its backlog, such as the agents' new sessions, and returns
/// when that was.
async fn wait_idle(group: &Group) -> Result<Instant> {
    const SAMPLE: Duration = Duration::from_secs(3);
    let deadline = Instant::now() + SETTLE_TIMEOUT;
    while Instant::now() < deadline {
        let leader = group.wait_leader(SETTLE_TIMEOUT).await?;
        let (begun, cpu) = (Instant::now(), group.cpu(leader)?);
        tokio::time::sleep(SAMPLE).await;
        if group.cpu(leader)?.saturating_sub(cpu) < SAMPLE / 2 {
            return Ok(begun);
        }
    }
    Err(Error::Timeout { what: "an idle leader".into(), seconds: SETTLE_TIMEOUT.as_secs() })
}

/// A quantile (0 to 1) of the durations, in milliseconds.
fn quantiles(mut times: Vec<Duration>) -> impl Fn(f64) -> f64 {
    times.sort();
    move |share| 1000.0 * times[(share * (times.len() - 1) as f64) as usize].as_secs_f64()
}
