//! `make bench-balance`: replays a day of load through the controller's workflows with default
//! settings, and through Ganeti's `hbal`. docs/benchmarks.md describes the method.

mod cases;
mod hbal;
mod replay;
mod trace;
#[path = "../../tests/fleet/virtual_cluster.rs"]
mod virtual_cluster;

use std::path::PathBuf;

use clap::Parser;
use serde_json::json;

use replay::{Balancer, Score, replay};
use trace::Trace;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

#[derive(Parser)]
struct Args {
    /// A CSV file of CPU use, optionally gzipped, or a folder with one whose name contains "cpu"
    #[arg(long)]
    trace: Option<PathBuf>,
    /// The number of replays for each cluster size, each with another order of the domains
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=100))]
    runs: u64,
    /// The cluster sizes
    #[arg(long, value_delimiter = ',', default_value = "10,40", value_parser = clap::value_parser!(u32).range(2..=200))]
    nodes: Vec<u32>,
    /// Skip the cases that need no trace
    #[arg(long)]
    replay_only: bool,
}

fn main() -> std::process::ExitCode {
    match run(&Args::parse()) {
        Ok(()) => std::process::ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error}");
            std::process::ExitCode::FAILURE
        }
    }
}

fn run(args: &Args) -> Result<()> {
    let trace = args.trace.as_deref().map_or_else(|| Ok(Trace::generate()), Trace::read)?;
    hbal::check_installed()?;
    println!("{} domains, {:.1} hours\n", trace.guests.len(), trace.hours());
    println!("nodes  run  balancer  node-hours above 90 %  migrations      TB");
    let mut sizes = Vec::new();
    for &nodes in &args.nodes {
        let (mut ours, mut theirs) = (Score::default(), Score::default());
        for run in 0..args.runs {
            let trace = trace.shuffled(run);
            let [_, drover, hbal] = replay_all(&trace, nodes, run)?;
            ours += drover;
            theirs += hbal;
        }
        let overload = ratio(ours.overload_hours, theirs.overload_hours);
        sizes.push((nodes, overload, ratio(ours.terabytes, theirs.terabytes)));
    }
    let mut summary = if args.replay_only { json!({}) } else { cases::run()? };
    // The totals are those of the cluster size that is worse for Drover.
    summary["overload_ratio"] = sizes.iter().map(|size| size.1).fold(0.0, f64::max).into();
    summary["bytes_ratio"] = sizes.iter().map(|size| size.2).fold(0.0, f64::max).into();
    for (nodes, overload, bytes) in sizes {
        summary[format!("nodes_{nodes}")] =
            json!({"overload_ratio": overload, "bytes_ratio": bytes});
    }
    println!("{summary}");
    Ok(())
}

fn replay_all(trace: &Trace, nodes: u32, run: u64) -> Result<[Score; 3]> {
    let balancers = [Balancer::Off, Balancer::Drover, Balancer::Hbal];
    let scores = std::thread::scope(|scope| {
        let threads = balancers.map(|balancer| scope.spawn(move || replay(trace, nodes, balancer)));
        threads.map(|thread| thread.join().unwrap_or_else(|_| Err("a replay has failed".into())))
    });
    let [off, drover, hbal] = scores;
    let scores = [off?, drover?, hbal?];
    for (balancer, score) in balancers.into_iter().zip(scores) {
        let Score { overload_hours, migrations, terabytes } = score;
        let (name, run) = (format!("{balancer:?}").to_lowercase(), run + 1);
        println!(
            "{nodes:>5}  {run:>3}  {name:<8}  {overload_hours:>21.2}  {migrations:>10}  {terabytes:>6.2}"
        );
    }
    Ok(scores)
}

/// Equal figures give 1, also if both are 0. If only the peer's is 0, the ratio is null in JSON.
fn ratio(ours: f64, theirs: f64) -> f64 {
    if ours == theirs { 1.0 } else { (ours / theirs * 1000.0).round() / 1000.0 }
}
