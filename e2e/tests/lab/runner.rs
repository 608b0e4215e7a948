//! Selects scenarios from the command line and runs them in one lab.
//!
//! The lab starts with the first scenario. After a failure its logs are saved and it is replaced,
//! so that whatever the failed scenario left behind cannot fail the next one.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::ExitCode;
use std::time::Instant;

use clap::Parser;
use drover_e2e::progress::Progress;
use drover_e2e::{Error, Result, paths, topology};
use libtest_mimic::{Arguments, Completion, Failed, Trial};
use parking_lot::Mutex;

use crate::scenario::{Body, Scenario, Tier};
use crate::world::World;

/// The lab, between two scenarios.
static WORLD: Mutex<Option<World>> = Mutex::new(None);

#[derive(Parser)]
struct Options {
    #[command(flatten)]
    libtest: Arguments,
    /// Further filters. Scenarios run in the order of the filters that select them
    more_filters: Vec<String>,
    /// Run the scenarios of these tiers
    #[arg(long, value_delimiter = ',')]
    tier: Vec<Tier>,
}

pub(crate) fn main(all: &[Scenario]) -> ExitCode {
    let Options { mut libtest, more_filters, tier } = Options::parse();
    let filters = [vec![libtest.filter.take().unwrap_or_default()], more_filters].concat();
    let rank = |scenario: &Scenario| {
        let name = scenario.name();
        filters.iter().position(|word| name == word || (!libtest.exact && name.contains(word)))
    };
    let mut selected = all.to_vec();
    selected.retain(|scenario| {
        rank(scenario).is_some() && (tier.is_empty() || tier.contains(&scenario.tier))
    });
    selected.sort_by_key(|scenario| (rank(scenario), !scenario.uses_shared_guest()));

    let trial = |(index, &scenario): (usize, &Scenario)| {
        let keep_guest = scenario.uses_shared_guest()
            && libtest.skip.is_empty()
            && selected.get(index + 1).is_some_and(Scenario::uses_shared_guest);
        let body = move || match scenario.skip_reason() {
            Some(reason) => Ok(Completion::ignored_with(reason)),
            None => run(scenario, keep_guest).map(|()| Completion::Completed),
        };
        Trial::ignorable_test(scenario.name(), body).with_ignored_flag(tier.is_empty())
    };
    let trials = selected.iter().enumerate().map(trial).collect();
    libtest.test_threads = Some(1);
    if tier.is_empty() && !libtest.ignored && !libtest.include_ignored && !libtest.list {
        println!(
            "\nThe lab's scenarios are ignored, because they need root and QEMU: see docs/lab.md"
        );
        libtest.quiet = libtest.format.is_none();
    }
    let conclusion = libtest_mimic::run(&libtest, trials);
    if let Some(Err(error)) = WORLD.lock().take().map(World::end) {
        eprintln!("error: cannot stop the lab: {error}");
        return ExitCode::FAILURE;
    }
    conclusion.exit_code()
}

fn run(scenario: Scenario, keep_guest: bool) -> Result<(), Failed> {
    let name = scenario.name();
    let _progress = Progress::start(&format!("running {name}"));
    let logs = paths::cache_dir().join("logs/scenarios").join(name.replace("::", "-"));
    let failed = |error: Error| {
        let logs = logs.display();
        let report = format!("{error}\nlogs: {logs}\nrepeat it alone: make scenario NAME={name}");
        // The summary comes only at the end, which an interrupted run never reaches.
        println!("\n{report}");
        Failed::from(report)
    };
    if let Some(used) = WORLD.lock().take_if(|_| scenario.needs_new_lab) {
        used.end().map_err(failed)?;
    }
    let mut world = WORLD.lock().take().map_or_else(|| World::start(&logs), Ok).map_err(failed)?;
    let started = Instant::now();
    let result = catch_unwind(AssertUnwindSafe(|| run_in(&mut world, scenario, keep_guest)))
        .unwrap_or_else(|_| Err(Error::other("the scenario panicked")));
    println!("  {:.1} s", started.elapsed().as_secs_f64());
    match result {
        Ok(()) if scenario.ends_lab() => world.end().map_err(failed)?,
        Ok(()) => *WORLD.lock() = Some(world),
        Err(_) => {
            let saved = world.cluster.save_logs(&logs);
            if scenario.changes_topology {
                let state = topology::describe(world.lab(), &logs);
                println!("{}", state.unwrap_or_else(|error| error.to_string()));
            }
            let ended = world.end();
            if let Err(error) = saved.and(ended) {
                println!("  cannot save the logs and stop the lab: {error}");
            }
        }
    }
    result.map_err(failed)
}

fn run_in(world: &mut World, scenario: Scenario, keep_guest: bool) -> Result<()> {
    world.lab().set_timers_late(!scenario.needs_exact_timers)?;
    match scenario.body {
        Body::OnEmptyCluster(body) => body(world)?,
        Body::OnSharedGuest(body) => {
            let (guest, watch) = world.shared_guest()?;
            body(world, guest, watch)?;
        }
    }
    if scenario.ends_lab() {
        return Ok(());
    }
    if keep_guest { world.reset_shared_guest() } else { world.reset() }
}
