//! The rules for writing lease files.

use drover_vmm_api::lease::Lease as VmmView;

use super::*;

const HOUR: Duration = Duration::from_secs(3600);

fn assignment(uid: &str, epoch: u64, lease_generation: u64) -> Assignment {
    Assignment { uid: uid.into(), epoch, lease_generation, ..Assignment::default() }
}

/// Attaches a VMM under epoch 3, and returns its view of the lease.
fn vmm(leases: &Leases, uid: &str, deadline: Deadline) -> VmmView {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("lease");
    leases.attach(uid, 1, LeaseFile::create(&path, deadline).unwrap());
    leases.set_epoch(uid, 3);
    VmmView::open(&path).unwrap()
}

#[test]
fn only_domains_assigned_under_their_vmms_epoch_are_extended() {
    let leases = Leases::default();
    let [own, older, newer, gone] =
        ["own", "older", "newer", "gone"].map(|uid| vmm(&leases, uid, Deadline::PASSED));
    leases.assign(&[assignment("gone", 3, 1)]);
    leases.assign(&[assignment("own", 3, 1), assignment("older", 2, 1), assignment("newer", 4, 1)]);
    assert!(leases.are_wanted() && own.is_expired());
    let deadline = Deadline::now().after(HOUR);
    leases.extend(deadline);
    leases.extend(Deadline::now());
    assert_eq!(own.deadline(), deadline, "a late answer does not shorten the lease");
    assert!(older.is_expired() && newer.is_expired() && gone.is_expired());

    // The VMM has taken over under the assigned epoch.
    leases.set_epoch("newer", 4);
    assert_eq!(newer.deadline(), deadline);
}

#[test]
fn a_lease_does_not_cover_other_sessions_or_later_assignments() {
    let leases = Leases::default();
    let (first, second) = (Deadline::now().after(HOUR), Deadline::now().after(2 * HOUR));
    let running = vmm(&leases, "running", Deadline::PASSED);
    leases.assign(&[assignment("running", 3, 1), assignment("starting", 3, 1)]);
    leases.extend(first);
    leases.assign(&[assignment("starting", 3, 1), assignment("added", 3, 1)]);
    assert_eq!(vmm(&leases, "starting", Deadline::PASSED).deadline(), first);
    assert!(vmm(&leases, "added", Deadline::PASSED).is_expired());

    leases.assign(&[assignment("running", 3, 1)]);
    leases.begin_session();
    leases.extend(second);
    assert!(!leases.are_wanted());
    assert_eq!(running.deadline(), first);
}

#[test]
fn opting_out_under_another_epoch_does_not_release_a_stale_vmm() {
    let leases = Leases::default();
    let stale = vmm(&leases, "web", Deadline::PASSED);
    leases.assign(&[assignment("web", 5, 0)]);
    leases.extend(Deadline::now().after(HOUR));
    assert!(stale.is_expired());
    leases.assign(&[assignment("web", 3, 0)]);
    assert_eq!(stale.deadline(), Deadline::UNLIMITED);
}

#[test]
fn a_generation_is_reported_once_the_vmm_must_have_noticed_its_deadline() {
    let leases = Leases::default();
    let guest = vmm(&leases, "web", Deadline::UNLIMITED);
    let generation = || leases.status("web").unwrap().generation;
    leases.assign(&[assignment("web", 3, 7)]);
    assert_eq!((guest.deadline(), generation()), (Deadline::UNLIMITED, 0));
    assert!(leases.limited().is_empty());

    let mut table = leases.0.lock();
    let (start, vmm) = (Deadline::now().after(HOUR), table.vmms.get_mut("web").unwrap());
    let terms = LeaseTerms { epoch: 3, generation: 7, granted: Some(start.after(HOUR)) };
    for (elapsed, expected) in
        [(Duration::ZERO, 0), (RECHECK_INTERVAL / 2, 0), (RECHECK_INTERVAL, 7)]
    {
        vmm.write(&terms, start.after(elapsed));
        assert_eq!((guest.deadline(), vmm.file.generation()), (start.after(HOUR), expected));
    }
    drop(table);
    leases.assign(&[assignment("web", 3, 0)]);
    assert_eq!((guest.deadline(), generation()), (Deadline::UNLIMITED, 0));
}

#[test]
fn a_lease_counts_from_before_its_report() {
    let mut sent = SentReports::default();
    let before = Deadline::now();
    (1..=SENT_REPORTS_MAX as u64 + 1).for_each(|sequence| sent.note(sequence));
    let after = Deadline::now();
    let deadline = |report_sequence, seconds| {
        let duration = Some(prost_types::Duration { seconds, nanos: 0 });
        sent.deadline_of(&Lease { report_sequence, duration })
    };
    assert!((before.after(HOUR)..=after.after(HOUR)).contains(&deadline(2, 3600).unwrap()));
    assert_eq!([deadline(1, 30), deadline(5000, 30), deadline(2, -30)], [None; 3]);
}
