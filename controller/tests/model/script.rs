//! Turns a seed into steps.
//!
//! Each group of [`SEEDS`] seeds shuffles all stories, and shares them out. The first group tells
//! them undisturbed, so that each reaches the situation that it was written for, and adds single
//! steps afterwards. Later groups also put single steps and interruptions into the stories.

use std::collections::BTreeSet;

use drover_controller::api::access::rights::is_read;
use drover_proto::Method as M;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use serde_json::json;

use super::events::Event;
use super::run::Run;
use super::steps::stories::{self, REPAIRS, Story};
use super::steps::{Action, Call, Choice, Focus, Interruption, Step};
use super::{Milestones, SEEDS};

/// The number of single steps at the end of a run.
const SINGLE_STEPS: usize = 20;

/// The calls whose effect the nodes or the target remember. Only these are mixed in while the clock
/// is wrong, or between a saved state and its restore, which undoes all others.
const REMEMBERED: &[M] = &[
    M::OrderDomain,
    M::DeleteDomain,
    M::StartDomain,
    M::StopDomain,
    M::RestartDomain,
    M::ReinstallDomain,
    M::MigrateDomain,
    M::SuspendDomain,
    M::TerminateDomain,
    M::UndoTermination,
    M::AddAddress,
    M::RemoveAddress,
    M::IsolateDomain,
    M::EndIsolation,
    M::DeleteBackup,
];

struct Script {
    run: Run,
    random: StdRng,
    /// The actions of all stories.
    actions: Vec<Action>,
    is_disturbed: bool,
}

/// Runs a seed. Returns the calls that have succeeded, and the milestones.
pub(super) async fn play(seed: u64) -> (BTreeSet<M>, Milestones) {
    let began = std::time::Instant::now();
    let mut stories = stories::all();
    let actions = stories.iter().flat_map(|(_, actions)| *actions).copied().collect();
    if seed >= SEEDS {
        stories.shuffle(&mut StdRng::seed_from_u64(seed / SEEDS));
    }
    let (run, random) = (Box::pin(Run::start(seed)).await, StdRng::seed_from_u64(seed));
    let mut script = Script { run, random, actions, is_disturbed: seed >= SEEDS };
    for story in stories.into_iter().skip((seed % SEEDS) as usize).step_by(SEEDS as usize) {
        script.tell(story).await;
    }
    for _ in 0..SINGLE_STEPS {
        script.single_step(None).await;
    }
    let run = &mut script.run;
    super::invariants::backups::check_recreation(&run.cluster).await;
    run.charges.check_month_end(&mut run.cluster, &run.model, &run.target).await;
    run.stop().await;
    println!("seed {seed}: {} steps in {:.0?}", run.steps, began.elapsed());
    (run.site.accepted.take(), std::mem::take(&mut run.reached))
}

impl Script {
    async fn tell(&mut self, (title, actions): Story) {
        self.run.log.push(format!("# {title}"));
        let focus = Focus::new(&mut self.random, self.run.model.serial);
        if self.is_disturbed {
            for action in REPAIRS {
                self.directed_step(*action, focus).await;
            }
        }
        for name in [focus.domain, focus.second_domain] {
            if self.run.model.vpses.contains_key(name) {
                let request = json!({"name": name, "force": true});
                self.run.step(Step::Call(Call::new("billing", M::DeleteDomain, request))).await;
            }
        }
        for action in actions {
            self.directed_step(*action, focus).await;
            while self.is_disturbed && self.random.random_bool(0.4) {
                self.single_step(Some(focus)).await;
            }
        }
    }

    fn choose(&mut self, action: Action, focus: Focus, is_directed: bool) -> Step {
        let Run { model, last_answer, cluster, failed_node, .. } = &self.run;
        let failed_node = cluster.nodes[*failed_node].name();
        let dice = self.random.random_range(0..1 << 20);
        action(&Choice { focus, model, last_answer, failed_node, is_directed, dice })
    }

    async fn directed_step(&mut self, action: Action, focus: Focus) {
        let step = match (self.choose(action, focus, true), self.random.random_range(0..40)) {
            (step, 0) if self.is_disturbed => step.interrupted(Interruption::ControllerRestart),
            (step, 1) if self.is_disturbed => step.interrupted(Interruption::Cancellation),
            (step, _) => step,
        };
        self.run.step(step).await;
    }

    /// Any action of any story, often on the domain of the story in progress.
    async fn single_step(&mut self, story: Option<Focus>) {
        loop {
            let other = Focus::new(&mut self.random, 0);
            let focus = story.filter(|_| self.random.random_bool(0.6)).unwrap_or(other);
            let action = *self.actions.choose(&mut self.random).unwrap();
            let step = self.choose(action, focus, false);
            if self.may_mix_in(&step) {
                return self.run.step(step).await;
            }
        }
    }

    fn may_mix_in(&self, step: &Step) -> bool {
        let model = &self.run.model;
        let is_restricted = self.run.saved.is_some() || model.is_clock_wrong;
        match step {
            Step::Call(call) => {
                // Only the controllers store which domains these have.
                let joins = ["sharedFirewalls", "placementGroup"]
                    .iter()
                    .any(|it| !call.request[it].is_null());
                !is_restricted
                    || is_read(call.method)
                    || REMEMBERED.contains(&call.method) && !joins
            }
            // These make sense only in the order of their story.
            Step::Event(
                Event::StateSaved
                | Event::Rehearsal { .. }
                | Event::ClusterRestored
                | Event::ClusterRestoredWithoutNode(_)
                | Event::ClockAhead(_)
                | Event::Outage(_)
                | Event::KeyRemoved(_),
            ) => false,
            Step::Event(_) => !is_restricted,
        }
    }
}
