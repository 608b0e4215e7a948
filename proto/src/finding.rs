//! Builder methods for health check findings.

use crate::v1::{Finding, Verdict};

impl Finding {
    /// Creates a passing finding. The other methods raise its severity.
    pub fn new(check: &str, message: impl Into<String>) -> Self {
        Self {
            check: check.to_owned(),
            verdict: Verdict::Ok.into(),
            message: message.into(),
            ..Self::default()
        }
    }

    /// A warning with this advice, if the condition holds and nothing worse was found.
    #[must_use]
    pub fn warn_if(self, condition: bool, advice: &str) -> Self {
        if condition { self.raise(Verdict::Warning, advice) } else { self }
    }

    /// An error with this advice, if the condition holds.
    #[must_use]
    pub fn fail_if(self, condition: bool, advice: &str) -> Self {
        if condition { self.fail(advice) } else { self }
    }

    /// An error with this advice.
    #[must_use]
    pub fn fail(self, advice: &str) -> Self {
        self.raise(Verdict::Error, advice)
    }

    fn raise(self, verdict: Verdict, advice: &str) -> Self {
        if verdict <= self.verdict() {
            return self;
        }
        Self { verdict: verdict.into(), advice: advice.to_owned(), ..self }
    }
}
