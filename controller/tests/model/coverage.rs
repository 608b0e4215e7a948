//! Shows that the model leaves out no call by accident, and that its steps are not just refused.

use std::collections::BTreeSet;

use drover_proto::Method as M;

use super::{Milestone, Milestones};

/// The calls that are neither a step nor read by an invariant, with the reasons.
const NOT_MODELLED: &[(&str, &[M])] = &[
    (
        "gRPC streams of bytes, which the simulated disks and guests do not have",
        &[M::AttachConsole, M::AttachScreen, M::ReadSnapshot, M::WriteVolume],
    ),
    (
        "streams that never end, and repeat what the lists return",
        &[M::WatchEvents, M::WatchChanges],
    ),
    (
        "they need an agent's service that is not simulated",
        &[M::GetMachineReport, M::GetMetrics, M::UpgradeVmm],
    ),
    (
        "each cluster has one controller",
        &[M::AddMember, M::RemoveMember, M::ReplaceMember, M::ListLinks],
    ),
    (
        "the clusters have no CA, so nodes neither enrol nor are revoked",
        &[M::RequireTls, M::CreateJoinToken, M::RevokeNode],
    ),
    (
        "the simulated nodes stop unlisted domains at once, and so have no orphans",
        &[M::ResolveOrphan],
    ),
    ("a run needs both of its nodes and its only target", &[M::DeleteNode, M::DeleteBackupTarget]),
    (
        "they need an identity provider, or a session from one",
        &[
            M::GetOidcProvider,
            M::SetOidcProvider,
            M::DeleteOidcProvider,
            M::GetSignInOptions,
            M::BeginSignIn,
            M::FinishSignIn,
            M::SignOut,
        ],
    ),
    (
        "they need a server that publishes images",
        &[M::PullImage, M::SetCatalogEntry, M::DeleteCatalogEntry, M::UpdateCatalogSettings],
    ),
    (
        "they need a receiver, and deliveries run in real time",
        &[
            M::CreateWebhook,
            M::UpdateWebhook,
            M::DeleteWebhook,
            M::ListDeliveries,
            M::RetryDeliveries,
        ],
    ),
    ("administrators' calls that no invariant depends on", &[M::ListAudit, M::UpdateSettings]),
];

/// Checks what the default seeds have done together.
pub(super) fn check(accepted: &BTreeSet<M>, reached: &Milestones) {
    let listed: BTreeSet<M> = NOT_MODELLED.iter().flat_map(|(_, calls)| *calls).copied().collect();
    let is_covered = |method: &&M| accepted.contains(method) || listed.contains(method);
    let missing: Vec<_> = M::ALL.iter().filter(|method| !is_covered(method)).collect();
    assert!(
        missing.is_empty(),
        "{missing:?} never succeeded: add a step to a story in steps/stories/, or give a reason in \
         NOT_MODELLED"
    );
    let both: Vec<_> = accepted.intersection(&listed).collect();
    assert!(both.is_empty(), "{both:?} are modelled: remove them from NOT_MODELLED");
    assert!(reached.iter().eq(&Milestone::ALL), "the default seeds reach only {reached:?}");
}
