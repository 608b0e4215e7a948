//! Keeps the controllers' disks from filling up, since a controller exits when it cannot write.
//!
//! Low disk space is reported in an event, the log and the member's status. Create requests are
//! rejected once the controllers with enough space no longer form a quorum. Running operations and
//! deletions continue.

use drover_types::{Reason, format_size};

use super::service::Service;
use crate::model::CLUSTER_KEY;
use crate::store::{DiskSpace, MemberStatus, Role};
use crate::workflows::Refusal;

/// A disk is low when its free space is below both 1 GiB and 5 % of its size.
const LOW_BYTES: u64 = 1 << 30;
const LOW_PART: u64 = 20;

/// Whether a controller is low on disk space.
pub(in crate::api) fn is_low(disk: &DiskSpace) -> bool {
    disk.free_bytes < LOW_BYTES.min(disk.bytes / LOW_PART)
}

pub(in crate::api) fn low(
    members: &[MemberStatus],
) -> impl Iterator<Item = (&MemberStatus, &DiskSpace)> {
    let disks = members.iter().filter_map(|member| Some((member, member.disk.as_ref()?)));
    disks.filter(|(_, disk)| is_low(disk))
}

fn check(members: &[MemberStatus]) -> Result<(), Refusal> {
    let votes = |member: &&MemberStatus| member.role != Role::Learner;
    let voters = members.iter().filter(votes).count();
    let low: Vec<_> = low(members).filter(|(member, _)| votes(member)).collect();
    if low.is_empty() || voters - low.len() > voters / 2 {
        return Ok(());
    }
    let names = low.iter().map(|(member, disk)| {
        format!("{} at {} ({} free)", member.id, member.address, format_size(disk.free_bytes))
    });
    Err(Refusal::precondition(
        CLUSTER_KEY.into(),
        Reason::ControllerDiskLow,
        format!(
            "controllers {} are low on disk space: create requests are rejected until space is \
             freed",
            names.collect::<Vec<_>>().join(", ")
        ),
    ))
}

impl Service {
    /// Rejects a create request while the controllers are low on disk space.
    pub(in crate::api) fn check_disk_space(&self) -> Result<(), Refusal> {
        check(&self.store.status().members)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One low disk is tolerated, but not the loss of the quorum.
    #[test]
    fn creates_need_a_quorum_with_free_space() {
        let member = |id, free_bytes, role| MemberStatus {
            id,
            role,
            disk: Some(DiskSpace { free_bytes, bytes: 100 << 30 }),
            ..MemberStatus::default()
        };
        let (much, little) = (50 << 30, 900 << 20);
        let group = |free: [u64; 3]| {
            let member = |(id, free)| member(id, free, Role::Follower);
            (1..).zip(free).map(member).collect::<Vec<_>>()
        };
        assert!(check(&group([much, much, much])).is_ok());
        assert!(check(&group([much, much, little])).is_ok());
        let refusal = check(&group([little, much, little])).unwrap_err().to_string();
        assert!(refusal.contains("1 at  (900 MiB free), 3 at  (900 MiB free)"), "{refusal}");
        // Learners and members with unknown disk space do not count as low.
        let mut grown = group([much, much, little]);
        grown.push(member(4, little, Role::Learner));
        assert!(check(&grown).is_ok());
        assert!(check(&[MemberStatus::default()]).is_ok());
        // The threshold scales down for small disks.
        assert!(!is_low(&DiskSpace { free_bytes: 200 << 20, bytes: 2 << 30 }));
        assert!(is_low(&DiskSpace { free_bytes: 90 << 20, bytes: 2 << 30 }));
    }
}
