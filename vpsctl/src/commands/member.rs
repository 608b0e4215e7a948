//! `vpsctl cluster member`.

use std::time::Duration;

use drover_proto::v1::{
    AddMemberRequest, ClusterStatus, GetStatusRequest, Member, RemoveMemberRequest,
    ReplaceMemberRequest, cluster_service_client::ClusterServiceClient,
};

use super::{Context, ask::confirm_or_warn, call};
use crate::{
    args::MemberCommand,
    error::{Broken, Error},
    out::{json, pages},
    wait::interrupts,
};

/// Between two looks at a member that is to get a vote.
const LOOK_EVERY: Duration = Duration::from_secs(1);

pub(super) async fn run(context: &Context, command: MemberCommand) -> Result<(), Error> {
    match command {
        MemberCommand::List => {
            let status = status(context).await?;
            context.answer(|| json::array(&status.members), || pages::members(&status))
        }
        MemberCommand::Add { id, address, detach } => {
            let request = AddMemberRequest { id, address };
            let member = call!(context, ClusterServiceClient::add_member, request)?;
            joined(context, member, detach).await
        }
        MemberCommand::Replace { id, address, detach } => {
            let address = address.unwrap_or_default();
            let request = ReplaceMemberRequest { id, address };
            let member = call!(context, ClusterServiceClient::replace_member, request)?;
            joined(context, member, detach).await
        }
        MemberCommand::Remove { id, yes } => {
            let what =
                format!("controller {id} takes part no more, and its data is of no more use");
            confirm_or_warn(yes, &what)?;
            call!(context, ClusterServiceClient::remove_member, RemoveMemberRequest { id })?;
            context.gone(&format!("members/{id}"), &format!("controller {id} is removed"))
        }
    }
}

async fn status(context: &Context) -> Result<ClusterStatus, Error> {
    call!(context, ClusterServiceClient::get_status, GetStatusRequest {})
}

/// Waits until a new member has a vote.
async fn joined(context: &Context, member: Member, detach: bool) -> Result<(), Error> {
    let id = member.id;
    if !member.reachable {
        eprintln!(
            "controller {id} is not connected yet: start it with an empty --data-dir, --join, and the other members in --member"
        );
    }
    if detach {
        let page =
            || format!("controller {id} is a member and gets its vote when it has caught up\n");
        return context.answer(|| json::object(&member), page);
    }
    let mut interrupt = interrupts()?;
    let what = || format!("waiting for controller {id}");
    let started = tokio::time::Instant::now();
    let mut said = String::new();
    loop {
        // The leader knows who has a vote first; the one that answers may have to hear of it.
        let now = status(context).await?.members.into_iter().find(|member| member.id == id);
        if let Some(now) = now {
            if !now.role.is_empty() && now.role != "learner" {
                let page = || format!("controller {id} has a vote\n");
                return context.answer(|| json::object(&now), page);
            }
            if !now.refusal.is_empty() && now.refusal != said {
                eprintln!("controller {id} refuses the others: {}", now.refusal);
                said = now.refusal;
            }
        }
        tokio::select! {
            () = tokio::time::sleep(LOOK_EVERY) => {}
            _ = interrupt.recv() => {
                return Err(Error::Broken { what: what(), how: Broken::Interrupted });
            }
            () = context.cluster.deadline_passed() => {
                let after = crate::out::human::time(started.elapsed());
                return Err(Error::Broken { what: what(), how: Broken::Timeout(after) });
            }
        }
    }
}
