//! `vpsctl doctor`.

use drover_proto::v1::{
    Finding, GetStatusRequest, ListFindingsRequest, ListNodesRequest, Verdict,
    cluster_service_client::ClusterServiceClient, doctor_service_client::DoctorServiceClient,
    node_service_client::NodeServiceClient,
};
use futures::{StreamExt, TryStreamExt, stream};

use super::{Context, all_pages, call};
use crate::{
    error::Error,
    out::{human::plural, json, pages},
};

const NODES_AT_ONCE: usize = 16;

pub(super) async fn run(context: &Context, only: Option<String>, all: bool) -> Result<(), Error> {
    let findings = match check(context, only).await {
        Err(error @ Error::Unavailable { .. }) => without_leader(context).await.ok_or(error)?,
        checked => checked?,
    };
    context.answer(|| json::array(&findings), || pages::findings(&findings, all))?;
    match findings.iter().filter(|found| found.verdict() == Verdict::Error).count() {
        0 => Ok(()),
        errors => Err(Error::Unhealthy(plural(errors, "check"))),
    }
}

pub(super) async fn check(context: &Context, only: Option<String>) -> Result<Vec<Finding>, Error> {
    // An empty node name selects the controller checks.
    let mut subjects = vec![only.clone().unwrap_or_default()];
    if only.is_none() {
        let nodes =
            all_pages!(context, NodeServiceClient::list_nodes, ListNodesRequest::default(), nodes);
        subjects.extend(nodes.into_iter().map(|node| node.name));
    }
    let ask = async |node| {
        call!(context, DoctorServiceClient::list_findings, ListFindingsRequest { node })
            .map(|answer| answer.findings)
    };
    stream::iter(subjects)
        .map(|node| Box::pin(ask(node)))
        .buffered(NODES_AT_ONCE)
        .try_concat()
        .await
}

/// The findings after a lost quorum; `None` if there is a leader or no controller responds.
pub(super) async fn without_leader(context: &Context) -> Option<Vec<Finding>> {
    let status = call!(context, ClusterServiceClient::get_status, GetStatusRequest {})
        .ok()
        .filter(|status| status.leader_id == 0)?;
    let request = ListFindingsRequest::default();
    if let Ok(answer) = call!(context, DoctorServiceClient::list_findings, request) {
        return Some(answer.findings);
    }
    // Controllers before 0.5.0 check nothing without a leader.
    let away: Vec<_> = status
        .members
        .into_iter()
        .filter(|member| !member.reachable)
        .map(|member| member.address)
        .collect();
    let message = format!(
        "the cluster has no leader; controller {} cannot reach: {}",
        status.answered_by,
        away.join(", ")
    );
    let advice = "guests keep running. Start enough controllers for a quorum; if they are permanently lost, \
     see drover-controller restore --help";
    Some(vec![Finding {
        subject: "cluster".into(),
        ..Finding::new("members", message).fail(advice)
    }])
}
