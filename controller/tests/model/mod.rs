//! A model-based test of tenant isolation (I8) and of address ownership (I9).
//!
//! Two tenants, billing and staff make random REST calls to three real controllers with simulated
//! agents. Backups, restores and leader changes come in between. After each step the cluster
//! settles and is compared with the model.
//!
//! To cover a new feature, add a line to [`actions::ACTIONS`], and any new read call or rule to
//! [`invariants`].
//!
//! | variable | effect |
//! | --- | --- |
//! | `DROVER_MODEL_SEED=n` | runs only this seed, or starts with it |
//! | `DROVER_MODEL_TIME=15m` | runs seed after seed for this long |
//!
//! A seed fixes the calls, but not their timing or the generated uids. A failure prints the calls
//! so far.

mod actions;
mod cluster;
mod invariants;

use std::collections::BTreeMap;
use std::time::Instant;

use futures::StreamExt;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

use crate::billing::text;
use actions::{ACTIONS, Call, Choice, Effect};
use cluster::Cluster;

const TENANTS: [&str; 2] = ["acme", "bob"];
const NODES: [&str; 2] = ["a", "b"];
/// The default number of seeds, and how many run at a time: they mostly wait.
const SEEDS: usize = 3;
/// Each round has every action, a backup, a restore and a leader change.
const ROUNDS: usize = 2;

/// The expected state, derived from the calls that succeeded.
#[derive(Default)]
struct Model {
    /// The tenant of each existing domain, by the domain's name.
    domains: BTreeMap<String, &'static str>,
    /// The tenant of each private value that ever existed: uids, operation names, image digests and
    /// secrets.
    private: BTreeMap<String, &'static str>,
}

struct Run {
    seed: u64,
    random: StdRng,
    cluster: Cluster,
    model: Model,
    log: Vec<String>,
}

impl Drop for Run {
    fn drop(&mut self) {
        if std::thread::panicking() {
            println!("{}\nrepeat with DROVER_MODEL_SEED={}", self.log.join("\n"), self.seed);
        }
    }
}

impl Run {
    async fn round(&mut self, backups: &mut Vec<Vec<u8>>) {
        let mut actions: Vec<_> = ACTIONS
            .iter()
            .flat_map(|(count, action)| std::iter::repeat_n(action, *count))
            .collect();
        actions.shuffle(&mut self.random);
        let count = actions.len();
        let [backup, restore, election] = [0..count / 2, count * 3 / 4..count, 0..count]
            .map(|steps| self.random.random_range(steps));
        actions.splice(backup..backup, actions::AROUND_BACKUP);
        for (step, action) in actions.into_iter().enumerate() {
            let call = action(&Choice::new(&mut self.random, &self.model));
            self.call(call).await;
            // Both happen before the cluster has settled.
            if step == backup {
                self.log.push(format!("backup {}", backups.len()));
                backups.push(self.cluster.backup().await);
            }
            if step == election {
                self.log.push("leader change".into());
                self.cluster.change_leader().await;
            }
            self.cluster.settle().await;
            invariants::check(&self.cluster, &mut self.model).await;
            if step == restore {
                let index = self.random.random_range(0..backups.len());
                self.log.push(format!("restore of backup {index}"));
                let before = self.cluster.list("admin", "domains").await;
                self.cluster.restore(&backups[index]).await;
                invariants::check_restore(&self.cluster, &mut self.model, &before).await;
                invariants::check(&self.cluster, &mut self.model).await;
            }
        }
    }

    async fn call(&mut self, call: Call) {
        let owner = invariants::owner(&self.cluster, &self.model, &call.subject).await;
        let answer = self.cluster.call(call.caller, &call.request, &call.body).await;
        let error = &answer["error"];
        let outcome = error["message"].as_str().unwrap_or("ok");
        self.log.push(format!("{}: {} {} => {outcome}", call.caller, call.request, call.body));
        // An error may repeat the name that the caller has sent.
        let said = answer.to_string().replace(&call.subject, "");
        invariants::check_answer(&self.model, call.caller, &said.into());
        if !error.is_null() {
            return assert_ne!(error["code"], 500, "{error}");
        }
        let is_foreign = TENANTS.contains(&call.caller) && owner != Some(call.caller);
        assert!(!is_foreign, "I8: {} used {} of {owner:?}", call.caller, call.subject);
        let owner = match call.effect {
            Effect::Creates(tenant) => {
                assert_eq!(self.model.domains.insert(call.subject, tenant), None);
                Some(tenant)
            }
            Effect::Deletes => self.model.domains.remove(&call.subject),
            Effect::Keeps => owner,
        };
        let operation = Some(text(&answer["name"])).filter(|name| name.starts_with("operations/"));
        self.model.private.extend(operation.zip(owner));
    }
}

async fn run(seed: u64) {
    let mut model = Model::default();
    for tenant in TENANTS {
        model.private.insert(actions::secret(tenant), tenant);
        model.private.insert(actions::network(tenant), tenant);
        model.private.insert(actions::floating_address(tenant), tenant);
        model.private.insert(cluster::disk_image(tenant).digest, tenant);
    }
    let (random, cluster) = (StdRng::seed_from_u64(seed), Cluster::start().await);
    let mut run = Run { seed, random, cluster, model, log: Vec::new() };
    for tenant in TENANTS.repeat(2) {
        let call = actions::order(&Choice { tenant, ..Choice::new(&mut run.random, &run.model) });
        run.call(call).await;
    }
    for tenant in TENANTS {
        let choice = Choice { tenant, ..Choice::new(&mut run.random, &run.model) };
        run.call(actions::create_network(&choice)).await;
        run.call(actions::create_floating_address(&choice)).await;
    }
    run.cluster.settle().await;
    invariants::check(&run.cluster, &mut run.model).await;
    let mut backups = Vec::new();
    for _ in 0..ROUNDS {
        run.round(&mut backups).await;
    }
    let accepted = run.log.iter().filter(|line| line.ends_with("=> ok")).count();
    println!("seed {seed}: {} steps, {accepted} accepted calls", run.log.len());
    assert!(accepted * 5 > run.log.len(), "too few calls were accepted to show anything");
    run.cluster.stop().await;
}

#[tokio::test]
async fn tenants_stay_isolated_and_addresses_have_one_holder() {
    let first = std::env::var("DROVER_MODEL_SEED").ok().map(|seed| seed.parse().unwrap());
    let time = std::env::var("DROVER_MODEL_TIME")
        .ok()
        .map(|time| humantime::parse_duration(&time).unwrap());
    let (start, count) = (Instant::now(), if first.is_some() { 1 } else { SEEDS });
    let seeds = (first.unwrap_or(1)..).enumerate();
    let seeds =
        seeds.take_while(|(done, _)| time.map_or(*done < count, |time| start.elapsed() < time));
    // A runtime for each seed, so that all of its controllers' tasks end with it.
    let runs = seeds.map(|(_, seed)| {
        tokio::task::spawn_blocking(move || {
            tokio::runtime::Runtime::new().unwrap().block_on(run(seed))
        })
    });
    futures::stream::iter(runs).buffer_unordered(SEEDS).for_each(async |end| end.unwrap()).await;
}
