//! Log and trace spans of a domain. A jailed VMM has no network, so the agent exports migration
//! spans from the VMM's measurements.

use std::time::{Duration, SystemTime};

use drover_proto::agent::v1::{MigrationProgress, MigrationRole, ObservedMigration};
use drover_telemetry::{LOG_ONLY, PastSpan, set_parent};
use tracing::{Span, info_span};

use super::Domain;
use crate::decide::Action;

/// A migration that is under way in the domain's VMM.
pub(super) struct TracedMigration {
    parent: String,
    began: SystemTime,
    last: ObservedMigration,
}

/// A span that adds the domain and its operation, if any, to log lines at every level.
pub(crate) fn log_span(domain: &str, operation: &str) -> Span {
    let operation = Some(operation).filter(|id| !id.is_empty());
    tracing::error_span!(target: LOG_ONLY, "domain", domain, operation)
}

impl Domain {
    pub(super) fn log_span(&self) -> Span {
        match self.desired.assigned() {
            Some(assigned) => log_span(&assigned.name, &assigned.cause.operation),
            None => log_span(self.name(), ""),
        }
    }

    /// The span of an action in its operation's trace.
    pub(super) fn action_span(&self, action: &Action, log: &Span) -> Span {
        let Some(parent) = self.trace_parent() else { return Span::none() };
        let span = info_span!(parent: log, "action", otel.name = ?action, drover.node.name = self.context.node);
        set_parent(&span, parent);
        span
    }

    fn trace_parent(&self) -> Option<&str> {
        Some(self.desired.assigned()?.cause.trace_parent.as_str())
            .filter(|parent| !parent.is_empty())
    }

    /// Notes when a migration begins in the VMM, and exports it when it or the VMM has ended.
    pub(super) fn trace_migration(&mut self) {
        let now = self.vmm.status().and_then(|status| status.migration.as_ref());
        let is_over = |seen: &ObservedMigration| {
            matches!(seen.progress(), MigrationProgress::Succeeded | MigrationProgress::Failed)
        };
        if let Some(mut traced) = self.traced.take() {
            let same = now.filter(|now| now.id == traced.last.id);
            if let Some(same) = same {
                traced.last.clone_from(same);
            }
            match same.is_none_or(is_over) {
                true => traced.export(self.name()),
                false => self.traced = Some(traced),
            }
        } else if let Some((now, parent)) = now.filter(|now| !is_over(now)).zip(self.trace_parent())
        {
            self.traced = Some(TracedMigration {
                parent: parent.to_owned(),
                began: SystemTime::now(),
                last: now.clone(),
            });
        }
    }
}

impl TracedMigration {
    fn export(self, domain: &str) {
        let sends = self.last.role() == MigrationRole::Source;
        let (end, report) = (SystemTime::now(), self.last.report.unwrap_or_default());
        let whole = PastSpan {
            attributes: &[
                ("drover.domain.name", domain),
                ("drover.migration.bytes", &report.bytes_sent.to_string()),
                ("drover.migration.rounds", &report.rounds.to_string()),
            ],
            error: &self.last.error,
            ..PastSpan::new(
                &self.parent,
                if sends { "send guest" } else { "receive guest" },
                self.began..end,
            )
        };
        let Some(parent) = whole.export().filter(|_| sends && report.pause_us > 0) else { return };
        let parts = [
            ("pause: hand over", report.pause_commit_us),
            ("pause: device state", report.pause_state_us),
            ("pause: last pages", report.pause_memory_us),
            ("pause: stop vCPUs", report.pause_stop_us),
        ];
        let mut until = end;
        for (name, us) in parts {
            let from =
                until.checked_sub(Duration::from_micros(us)).unwrap_or(self.began).max(self.began);
            PastSpan::new(&parent, name, from..until).export();
            until = from;
        }
    }
}
