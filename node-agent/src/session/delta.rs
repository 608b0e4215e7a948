//! Delta encoding of session messages (`only_changes` and `parts` in the protocol). The rest of the
//! agent sees only full state.

use std::collections::{BTreeMap, BTreeSet};

use drover_proto::agent::v1::{
    Desired, DesiredPart, ObservedDomain, ObservedImage, ObservedSnapshot, ObservedVolume, Report,
};

/// The full desired state, assembled from the parts received in this session.
#[derive(Debug, Default)]
pub(super) struct DesiredState {
    parts: BTreeMap<String, DesiredPart>,
}

impl DesiredState {
    /// Applies a delta and returns the full desired state.
    pub(super) fn take(&mut self, mut desired: Desired) -> Desired {
        for part in std::mem::take(&mut desired.parts) {
            let is_empty = part == DesiredPart { key: part.key.clone(), ..DesiredPart::default() };
            match is_empty {
                true => drop(self.parts.remove(&part.key)),
                false => drop(self.parts.insert(part.key.clone(), part)),
            }
        }
        for part in self.parts.values() {
            desired.domains.extend(part.domains.iter().cloned());
            desired.volumes.extend(part.volumes.iter().cloned());
            desired.garbage.extend(part.garbage.iter().cloned());
            desired.snapshots.extend(part.snapshots.iter().cloned());
            desired.kernel = desired.kernel.take().or_else(|| part.kernel.clone());
            desired.images.extend(part.images.iter().cloned());
            desired.jobs.extend(part.jobs.iter().cloned());
            desired.replicas.extend(part.replicas.iter().cloned());
            desired.bases.extend(part.bases.iter().cloned());
            desired.copy_bandwidth_max = desired.copy_bandwidth_max.max(part.copy_bandwidth_max);
            desired.routes.extend(part.routes.iter().cloned());
        }
        desired
    }
}

/// The state reported so far in this session.
#[derive(Debug, Default)]
pub(super) struct LastReport {
    has_reported: bool,
    domains: BTreeMap<String, ObservedDomain>,
    volumes: BTreeMap<String, ObservedVolume>,
    snapshots: BTreeMap<String, ObservedSnapshot>,
    images: Vec<ObservedImage>,
}

impl LastReport {
    /// Reduces a full report to a delta. Entries that differ only in statistics, such as CPU usage,
    /// are included only if `with_stats` is set.
    pub(super) fn shorten(&mut self, mut report: Report, with_stats: bool) -> Report {
        let mut gone = Vec::new();
        let ignores = !with_stats;
        let domain = |current: &ObservedDomain, now: &mut ObservedDomain| {
            if ignores {
                now.usage.clone_from(&current.usage);
            }
        };
        let volume = |current: &ObservedVolume, now: &mut ObservedVolume| {
            if ignores {
                now.allocated_bytes = current.allocated_bytes;
            }
        };
        keep_new(&mut self.domains, &mut report.domains, |d| &d.uid, domain, &mut gone);
        keep_new(&mut self.volumes, &mut report.volumes, |v| &v.uid, volume, &mut gone);
        keep_new(&mut self.snapshots, &mut report.snapshots, |s| &s.uid, |_, _| (), &mut gone);
        if !std::mem::replace(&mut self.has_reported, true) {
            self.images = report.images.clone();
            return report;
        }
        report.same_images = self.images == report.images;
        match report.same_images {
            true => report.images.clear(),
            false => self.images = report.images.clone(),
        }
        Report { only_changes: true, gone, ..report }
    }
}

/// Keeps in `now` the entries that differ from `current`, updates `current`, and adds removed keys to
/// `gone`. `ignore` copies the fields that should not be compared from the held entry.
fn keep_new<T: Clone + PartialEq>(
    current: &mut BTreeMap<String, T>,
    now: &mut Vec<T>,
    key: fn(&T) -> &String,
    ignore: impl Fn(&T, &mut T),
    gone: &mut Vec<String>,
) {
    let here: BTreeSet<String> = now.iter().map(|one| key(one).clone()).collect();
    gone.extend(current.keys().filter(|key| !here.contains(*key)).cloned());
    current.retain(|key, _| here.contains(key));
    now.retain(|one| {
        let is_same = current.get(key(one)).is_some_and(|current| {
            let mut other = one.clone();
            ignore(current, &mut other);
            other == *current
        });
        if !is_same {
            current.insert(key(one).clone(), one.clone());
        }
        !is_same
    });
}

#[cfg(test)]
mod tests {
    use drover_proto::agent::v1::{Assignment, WantedVolume};
    use drover_proto::v1::DomainUsage;

    use super::*;

    fn domain(uid: &str, epoch: u64, cpu_millicores: u32) -> ObservedDomain {
        let usage = Some(DomainUsage { cpu_millicores, ..DomainUsage::default() });
        ObservedDomain { uid: uid.into(), epoch, usage, ..ObservedDomain::default() }
    }

    #[test]
    fn a_delta_report_contains_only_changes() {
        let mut last = LastReport::default();
        let mut says = |domains: Vec<ObservedDomain>, with_stats| {
            let report = last.shorten(Report { domains, ..Report::default() }, with_stats);
            let uids: Vec<String> = report.domains.iter().map(|d| d.uid.clone()).collect();
            (report.only_changes, uids.join(" "), report.gone.join(" "))
        };
        let all = vec![domain("a", 1, 5), domain("b", 1, 5)];
        assert_eq!(says(all, false), (false, "a b".into(), String::new()));
        let busier = vec![domain("a", 1, 9), domain("b", 2, 5)];
        assert_eq!(says(busier.clone(), false), (true, "b".into(), String::new()));
        assert_eq!(says(busier.clone(), true), (true, "a".into(), String::new()));
        assert_eq!(says(busier[..1].to_vec(), true), (true, String::new(), "b".into()));
    }

    #[test]
    fn parts_replace_each_other() {
        let mut state = DesiredState::default();
        let part = |key: &str, names: &[&str]| DesiredPart {
            key: key.into(),
            domains: names
                .iter()
                .map(|uid| Assignment { uid: (*uid).into(), ..Default::default() })
                .collect(),
            volumes: names
                .iter()
                .map(|uid| WantedVolume { uid: (*uid).into(), ..Default::default() })
                .collect(),
            ..DesiredPart::default()
        };
        let mut take = |parts| {
            let desired = state.take(Desired { parts, ..Desired::default() });
            assert_eq!(desired.domains.len(), desired.volumes.len());
            let uids: Vec<String> = desired.domains.into_iter().map(|a| a.uid).collect();
            uids.join(" ")
        };
        assert_eq!(take(vec![part("one", &["1"]), part("two", &["2"])]), "1 2");
        assert_eq!(take(vec![part("one", &["3"])]), "3 2");
        assert_eq!(take(vec![part("two", &[])]), "3");
        assert_eq!(take(vec![]), "3");
    }
}
