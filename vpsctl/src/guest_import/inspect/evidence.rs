//! Prevents a check from passing on incomplete data.
//!
//! [`Evidence`] holds data from a guest's disks and, if the data is incomplete, the reason. A
//! [`Verdict`] can be created only by [`Evidence::judge`], which reports "unchecked" instead of
//! "passed" for incomplete data. Warnings and failures are reported even if the data is incomplete.

use serde::Serialize;

/// The result of one check.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct Check {
    /// `drivers`, `disk names`, `interface names`, `boot loader`, `MAC address`, `addresses` or
    /// `disk size`.
    pub(crate) subject: &'static str,
    #[serde(flatten)]
    pub(super) verdict: Verdict,
}

impl Check {
    pub(crate) fn outcome(&self) -> Outcome {
        self.verdict.outcome
    }

    /// The evidence, and what to do about it.
    pub(crate) fn detail(&self) -> &str {
        &self.verdict.detail
    }
}

/// The prediction of a check, from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Outcome {
    Passed,
    /// The evidence could not be read.
    Unchecked,
    /// Something changes that the guest may depend on.
    Warning,
    /// The guest will not boot, or will have no network.
    Failed,
}

/// An outcome and its explanation.
#[derive(Debug, Clone, Serialize)]
pub(super) struct Verdict {
    outcome: Outcome,
    detail: String,
}

impl Verdict {
    pub(super) fn outcome(&self) -> Outcome {
        self.outcome
    }

    /// Turns a check that could not be made into a warning about `change`.
    pub(super) fn or_warn_of(self, change: &str) -> Self {
        if self.outcome != Outcome::Unchecked {
            return self;
        }
        let detail = format!("{change}; the guest's configuration {}", self.detail);
        Self { outcome: Outcome::Warning, detail }
    }

    /// The worse outcome, with both explanations.
    pub(super) fn and(mut self, other: Self) -> Self {
        if !self.detail.contains(&other.detail) {
            self.detail = format!("{}; {}", self.detail, other.detail);
        }
        Self { outcome: self.outcome.max(other.outcome), ..self }
    }
}

/// Facts about a guest, and the reason if they may be incomplete.
#[derive(Debug)]
pub(super) struct Evidence<T> {
    facts: T,
    gap: Option<String>,
}

/// Nothing has been read.
impl<T: Default> Default for Evidence<T> {
    fn default() -> Self {
        Self::new(T::default(), Some("the disks could not be read".to_owned()))
    }
}

impl<T> Evidence<T> {
    pub(super) fn new(facts: T, gap: Option<String>) -> Self {
        Self { facts, gap }
    }

    /// Facts that the guest's configuration states.
    pub(super) fn configured(facts: T) -> Self {
        Self::new(facts, None)
    }

    /// The facts as far as they are known. They can show that something is there, never that it is not.
    pub(super) fn clues(&self) -> &T {
        &self.facts
    }

    pub(super) fn as_ref(&self) -> Evidence<&T> {
        Evidence::new(&self.facts, self.gap.clone())
    }

    /// Adds another reason, if any, why the facts may be incomplete.
    pub(super) fn unless(self, gap: Option<String>) -> Self {
        Self::new(self.facts, self.gap.or(gap))
    }

    pub(super) fn and<U>(self, other: Evidence<U>) -> Evidence<(T, U)> {
        Evidence::new((self.facts, other.facts), self.gap.or(other.gap))
    }

    /// Applies a rule to the facts.
    pub(super) fn judge(self, rule: impl FnOnce(T) -> (Outcome, String)) -> Verdict {
        match (rule(self.facts), self.gap) {
            ((Outcome::Passed | Outcome::Unchecked, _), Some(gap)) => Verdict {
                outcome: Outcome::Unchecked,
                detail: format!("could not be checked: {gap}"),
            },
            ((outcome, detail), _) => Verdict { outcome, detail },
        }
    }
}
