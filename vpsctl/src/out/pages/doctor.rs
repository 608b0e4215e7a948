//! Text output for `vpsctl doctor`.

use drover_proto::v1::{Finding, Verdict};

use crate::out::human::{enum_name, plural, short};

/// Lists the findings. Passed checks are only counted unless `all` is set.
pub(crate) fn findings(findings: &[Finding], all: bool) -> String {
    let mut text = String::new();
    for found in findings.iter().filter(|found| all || found.verdict() != Verdict::Ok) {
        let verdict = enum_name(found.verdict().as_str_name(), "VERDICT_");
        text += &format!(
            "{verdict:<8} {}, {}: {}\n",
            short(&found.subject),
            found.check,
            found.message
        );
        if !found.advice.is_empty() {
            text += &format!("{:<8} hint: {}\n", "", found.advice);
        }
    }
    let count = |verdict| findings.iter().filter(|found| found.verdict() == verdict).count();
    format!(
        "{text}{}: {}, {}\n",
        plural(findings.len(), "check"),
        plural(count(Verdict::Warning), "warning"),
        plural(count(Verdict::Error), "error")
    )
}
