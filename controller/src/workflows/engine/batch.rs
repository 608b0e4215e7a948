//! Merges the steps of a reconcile pass into a few transactions.
//!
//! Otherwise a thousand guests starting at once would produce a thousand log entries, and every
//! member would have to apply as many revisions.

use std::collections::BTreeSet;

use crate::store::{Guard, TXN_BYTES_ENOUGH, Txn, Write};
use crate::workflows::base::context::Step;

/// The maximum number of steps in one transaction.
const STEPS_MAX: usize = 256;

/// Steps that are committed atomically.
#[derive(Debug, Default)]
pub(crate) struct StepBatch {
    steps: Vec<Step>,
    bytes: usize,
    /// The rows written by the steps.
    written: BTreeSet<(u8, String)>,
}

/// Groups independent steps into batches.
///
/// A batch has the same effect as its steps in sequence: a step never joins a batch that writes a
/// row it depends on.
#[must_use]
pub(crate) fn into_batches(steps: Vec<Step>) -> Vec<StepBatch> {
    let mut all: Vec<StepBatch> = Vec::new();
    for step in steps {
        match all.last_mut().filter(|batch| batch.can_add(&step)) {
            Some(batch) => batch.add(step),
            None => {
                let mut batch = StepBatch::default();
                batch.add(step);
                all.push(batch);
            }
        }
    }
    all
}

impl StepBatch {
    /// The number of steps.
    #[must_use]
    pub(crate) fn len(&self) -> usize {
        self.steps.len()
    }

    /// A description for the log.
    #[must_use]
    pub(crate) fn subject(&self) -> String {
        let first = self.steps.first().map_or("", |step| step.subject.as_str());
        match self.steps.len() {
            0 | 1 => first.to_owned(),
            count => format!("{first} and {} more", count - 1),
        }
    }

    /// Merges the steps into one transaction.
    pub(crate) fn txn(&self) -> Txn {
        self.steps.iter().fold(Txn::new(), |txn, step| txn.and(step.txn.clone()))
    }

    /// Removes the step whose guard failed. Returns `None` if no steps remain.
    #[must_use]
    pub(crate) fn without(mut self, guard: usize) -> Option<Self> {
        let mut before = 0;
        let outdated = self.steps.iter().position(|step| {
            before += step.txn.guards().len();
            guard < before
        });
        self.steps.remove(outdated?);
        (!self.steps.is_empty()).then_some(self)
    }

    fn can_add(&self, step: &Step) -> bool {
        let is_written = |table: &u8, key: &String| self.written.contains(&(*table, key.clone()));
        let rests_on_them = step.txn.guards().iter().any(|guard| match guard {
            Guard::Absent { table, key }
            | Guard::Present { table, key }
            | Guard::Revision { table, key, .. } => is_written(table, key),
            Guard::TermIs(_) => false,
        });
        let overwrites_them = step.txn.writes().iter().any(|write| match write {
            Write::Put { table, key, .. } | Write::Delete { table, key } => is_written(table, key),
        });
        self.steps.len() < STEPS_MAX
            && self.bytes + step.txn.bytes() <= TXN_BYTES_ENOUGH
            && !rests_on_them
            && !overwrites_them
    }

    fn add(&mut self, step: Step) {
        self.bytes += step.txn.bytes();
        self.written.extend(step.txn.writes().iter().map(|write| match write {
            Write::Put { table, key, .. } | Write::Delete { table, key } => (*table, key.clone()),
        }));
        self.steps.push(step);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::EventRecord;
    use crate::store::{Outcome, State, View};

    fn event(id: &str) -> EventRecord {
        EventRecord { id: id.into(), ..EventRecord::default() }
    }

    fn step(txn: Txn) -> Step {
        Step { subject: "s".into(), txn: txn.term_is(1) }
    }

    /// If each of two steps depends on a row that the other writes, only one may commit.
    #[test]
    fn dependent_steps_are_not_batched() {
        let mut state = State::default();
        state.apply(1, &Txn::new().put(&event("a")).put(&event("b")), |_, _| {});
        let view = View::from(state.clone());
        let row = |id| view.get::<EventRecord>(id).unwrap();
        let one = step(Txn::new().unchanged(&row("a")).put(&event("b")));
        let other = step(Txn::new().unchanged(&row("b")).put(&event("a")));
        let batch = into_batches(vec![one, other]);
        assert_eq!(batch.iter().map(StepBatch::len).collect::<Vec<_>>(), [1, 1]);
        let ends: Vec<_> =
            batch.iter().map(|batch| state.apply(1, &batch.txn(), |_, _| {})).collect();
        std::assert_matches!(ends[..], [Outcome::Committed { .. }, Outcome::Rejected { .. }]);
    }

    /// The failed guard identifies the outdated step, and the other steps are committed.
    #[test]
    fn outdated_step_does_not_block_others() {
        for outdated in 0..5 {
            let id = |n: usize| format!("{n}");
            let steps =
                (0..5).map(|n| step(Txn::new().absent::<EventRecord>(id(n)).put(&event(&id(n)))));
            let mut all = into_batches(steps.collect());
            assert_eq!(all.iter().map(StepBatch::len).collect::<Vec<_>>(), [5]);
            let mut state = State::default();
            state.apply(1, &Txn::new().put(&event(&id(outdated))), |_, _| {});
            let batch = all.remove(0);
            let Outcome::Rejected { guard, .. } = state.apply(1, &batch.txn(), |_, _| {}) else {
                panic!("{outdated} was there already")
            };
            let rest = batch.without(guard).unwrap();
            assert_eq!(rest.len(), 4);
            std::assert_matches!(state.apply(1, &rest.txn(), |_, _| {}), Outcome::Committed { .. });
            assert_eq!(View::from(state).all::<EventRecord>().count(), 5);
        }
    }

    /// A batch stays within the store's transaction size limit.
    #[test]
    fn batches_respect_the_size_limit() {
        let message = "x".repeat(TXN_BYTES_ENOUGH / 3);
        let steps = (0..8).map(|n| {
            let event = EventRecord { message: message.clone(), ..event(&n.to_string()) };
            step(Txn::new().put(&event))
        });
        assert!(into_batches(steps.collect()).iter().all(|batch| batch.len() == 2));
    }
}
