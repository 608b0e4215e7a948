//! The checks of `vpsctl doctor` that each controller makes for itself. They need no quorum.

use std::time::Duration;

use drover_proto::raft::v1::read_service_client::ReadServiceClient;
use drover_proto::raft::v1::{CheckMemberRequest, CheckMemberResponse};
use drover_proto::v1::Finding;
use drover_types::NodeId;
use futures::future::join_all;
use tokio::time::timeout;
use tonic::transport::Endpoint;

use super::service::Service;
use crate::scheduler::listed;
use crate::store::MemberStatus;

const MEMBER_WAIT: Duration = Duration::from_secs(3);
/// Clock skew thresholds in seconds. At the warning level, logs and traces appear out of order; at
/// the error level, usage is billed to the wrong hour.
const SKEW_WARNING: f64 = 2.0;
const SKEW_ERROR: f64 = 60.0;
const NODES_NAMED_MAX: usize = 20;

/// Judges a clock that was read between two readings of this controller's, all in seconds.
pub(in crate::api) fn check_clock(whose: &str, [before, there, after]: [f64; 3]) -> Finding {
    let skew = (before - there).max(there - after).max(0.0);
    let advice = "run an NTP client on all hosts and controllers: timedatectl set-ntp true";
    Finding::new("clock", format!("{whose} clock differs from the leader's by {skew:.1} s"))
        .warn_if(skew > SKEW_WARNING, advice)
        .fail_if(skew > SKEW_ERROR, advice)
}

impl Service {
    /// The findings of all members that respond.
    pub(in crate::api) async fn member_findings(&self) -> Vec<Finding> {
        let members = self.store.status().members;
        let others = members.iter().filter(|member| member.id != self.member);
        let answers = join_all(others.map(|member| self.ask_member(member))).await;
        self.own_findings().into_iter().chain(answers.into_iter().flatten().flatten()).collect()
    }

    /// `None` for a member that is too old, or that the Raft status already shows as unreachable.
    async fn ask_member(&self, member: &MemberStatus) -> Option<Vec<Finding>> {
        let before_ms = self.hub.now().wall_ms;
        let mut answer = self.member_answer(member).await?;
        let seconds = [before_ms, answer.wall_ms, self.hub.now().wall_ms].map(|ms| ms as f64 / 1e3);
        answer.findings.push(check_clock(&format!("controller {}'s", member.id), seconds));
        Some(answer.findings)
    }

    /// Queries a member for its local state; `None` if it does not respond.
    pub(in crate::api) async fn member_answer(
        &self,
        member: &MemberStatus,
    ) -> Option<CheckMemberResponse> {
        if member.id == self.member {
            return Some(self.own_answer());
        }
        let endpoint = Endpoint::from_shared(format!("http://{}", member.address)).ok()?;
        let mut client = ReadServiceClient::new(self.mtls.controller(&endpoint));
        let answer = timeout(MEMBER_WAIT, client.check_member(CheckMemberRequest {})).await;
        Some(answer.ok()?.ok()?.into_inner())
    }

    pub(super) fn own_answer(&self) -> CheckMemberResponse {
        // The machine may also be the guests' gateway or name server, on another interface.
        let addresses = drover_host_addresses::reachable_beside(&self.listen_addresses);
        let addresses = addresses.unwrap_or_default();
        CheckMemberResponse {
            findings: self.own_findings(),
            wall_ms: self.hub.now().wall_ms,
            host_addresses: addresses.iter().map(ToString::to_string).collect(),
        }
    }

    fn own_findings(&self) -> Vec<Finding> {
        let (id, mut findings) = (self.member, Vec::new());
        let mut certificate = |what: &str, left: Duration, warn_days: u64, advice: &str| {
            let days = left.as_secs() / 86_400;
            let message = match left.is_zero() {
                true => format!("controller {id}'s {what} has expired"),
                false => format!("controller {id}'s {what} is valid for {days} more days"),
            };
            let finding = Finding::new("certificate", message);
            findings.push(finding.warn_if(days < warn_days, advice).fail_if(days < 2, advice));
        };
        if let Some(authority) = self.mtls.authority() {
            let advice =
                "run vpsctl cluster init --renew, and copy the new files to each controller";
            certificate("CA certificate", authority.expires_in(), 30, advice);
            let advice = "see \"Replacing the certificate authority\" in the manual";
            certificate("root certificate", authority.root_expires_in(), 90, advice);
        }
        if let Some(left) = self.mtls.web_expires_in() {
            certificate("HTTPS certificate", left, 14, "replace the files in its --web-tls-dir");
        }
        if let Some(stall) = self.store.stall() {
            let message = format!("controller {id} has made no progress for {} s", stall.as_secs());
            let advice =
                "check the disk of its data directory (dmesg); it rejoins when the disk responds";
            findings.push(Finding::new("disk", message).fail(advice));
        }
        let cut_off =
            listed(self.hub.cut_off_nodes().iter().map(NodeId::name), NODES_NAMED_MAX, ", ");
        if !cut_off.is_empty() {
            let message =
                format!("these nodes reach controller {id}, but not the leader: {cut_off}");
            let advice =
                "repair the network between them, or restart the leader so that another one leads";
            findings.push(Finding::new("network", message).warn_if(true, advice));
        }
        findings
    }
}
