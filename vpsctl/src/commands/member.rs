//! `vpsctl cluster member`.

use std::time::Duration;

use drover_proto::v1::{
    AddMemberRequest, ClusterStatus, GetStatusRequest, Member, RemoveMemberRequest,
    ReplaceMemberRequest, cluster_service_client::ClusterServiceClient,
};

use super::{Context, call, prompt::confirm_or_warn};
use crate::{
    args::MemberCommand,
    error::{AbortCause, Error},
    out::{json, pages},
    wait::interrupts,
};

/// The polling interval while waiting for a member to become a voter.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

pub(super) async fn run(context: &Context, command: MemberCommand) -> Result<(), Error> {
    match command {
        MemberCommand::List => {
            let status = status(context).await?;
            context.answer(|| json::array(&status.members), || pages::members(&status))
        }
        MemberCommand::Add { id, address, detach } => {
            let request = AddMemberRequest { id, address };
            let member = call!(context, ClusterServiceClient::add_member, request)?;
            wait_until_voter(context, member, detach).await
        }
        MemberCommand::Replace { id, address, detach } => {
            let address = address.unwrap_or_default();
            let request = ReplaceMemberRequest { id, address };
            let member = call!(context, ClusterServiceClient::replace_member, request)?;
            wait_until_voter(context, member, detach).await
        }
        MemberCommand::Remove { id, yes } => {
            let what = format!(
                "controller {id} will be removed from the cluster, and its data directory \
                 cannot be reused"
            );
            confirm_or_warn(yes, &what)?;
            call!(context, ClusterServiceClient::remove_member, RemoveMemberRequest { id })?;
            context.gone(&format!("members/{id}"), &format!("controller {id} is removed"))
        }
    }
}

async fn status(context: &Context) -> Result<ClusterStatus, Error> {
    call!(context, ClusterServiceClient::get_status, GetStatusRequest {})
}

/// Waits until a new member is a voter.
async fn wait_until_voter(context: &Context, member: Member, detach: bool) -> Result<(), Error> {
    let id = member.id;
    if !member.reachable {
        eprintln!(
            "controller {id} is not connected yet: start it with an empty --data-dir, --join, and the other members in --member"
        );
    }
    if detach {
        let page = || {
            format!("controller {id} was added and becomes a voting member once it has caught up\n")
        };
        return context.answer(|| json::object(&member), page);
    }
    let mut interrupt = interrupts()?;
    let what = || format!("waiting for controller {id}");
    let mut last_error = String::new();
    loop {
        // The responding controller may learn of the promotion later than the leader.
        let now = status(context).await?.members.into_iter().find(|member| member.id == id);
        if let Some(now) = now {
            if !now.role.is_empty() && now.role != "learner" {
                let page = || format!("controller {id} is now a voting member\n");
                return context.answer(|| json::object(&now), page);
            }
            if !now.refusal.is_empty() && now.refusal != last_error {
                eprintln!("controller {id} rejects messages from its peers: {}", now.refusal);
                last_error = now.refusal;
            }
        }
        tokio::select! {
            () = tokio::time::sleep(POLL_INTERVAL) => {}
            _ = interrupt.recv() => {
                return Err(Error::Aborted { what: what(), how: AbortCause::Interrupted });
            }
            limit = context.cluster.deadline_passed() => {
                let after = crate::out::human::time(limit);
                return Err(Error::Aborted { what: what(), how: AbortCause::Timeout(after) });
            }
        }
    }
}
