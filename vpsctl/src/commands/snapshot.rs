//! `vpsctl snapshot`.

use std::time::SystemTime;

use drover_proto::v1::{
    CreateSnapshotRequest, DeleteSnapshotRequest, GetSnapshotRequest, ListSnapshotsRequest,
    RestoreSnapshotRequest, Snapshot, snapshot_service_client::SnapshotServiceClient,
};

use super::{
    Context, all_pages,
    backup::identity::{RestoreScope, found},
    call,
    domain::{self, follow},
    prompt::confirm,
    request_id,
};
use crate::{
    args::SnapshotCommand,
    error::Error,
    out::{human::short, json, pages},
};

pub(super) async fn run(context: &Context, command: SnapshotCommand) -> Result<(), Error> {
    match command {
        SnapshotCommand::Create { domain, name, detach } => {
            let request = CreateSnapshotRequest {
                name: name.snapshot,
                domain: domain.domain,
                request_id: request_id(),
            };
            let operation = call!(context, SnapshotServiceClient::create_snapshot, request)?;
            follow(context, operation, &detach).await
        }
        SnapshotCommand::List { domain, node } => {
            let request =
                ListSnapshotsRequest { domain: domain.unwrap_or_default(), ..Default::default() };
            let mut snapshots =
                all_pages!(context, SnapshotServiceClient::list_snapshots, request, snapshots);
            snapshots.retain(|snapshot| node.as_ref().is_none_or(|node| snapshot.node == *node));
            let page = || pages::snapshots(&snapshots, SystemTime::now());
            context.answer(|| json::array(&snapshots), page)
        }
        SnapshotCommand::Show(name) => {
            let snapshot = get(context, &name.snapshot).await?;
            let page = || pages::snapshot(&snapshot, SystemTime::now());
            context.answer(|| json::object(&snapshot), page)
        }
        SnapshotCommand::Restore { name, allow_restart, volumes, yes, detach } => {
            let scope = restore_scope(context, &name.snapshot, &volumes).await?;
            for (_, id) in &scope.detached {
                eprintln!(
                    "warning: the snapshot's {id} is not restored, because that volume was detached or deleted"
                );
            }
            scope.confirm(
                yes,
                "the domain's disks",
                &format!("snapshot {}", short(&name.snapshot)),
            )?;
            let request = RestoreSnapshotRequest {
                name: name.snapshot.clone(),
                request_id: request_id(),
                allow_restart,
                volumes,
            };
            let operation = call!(context, SnapshotServiceClient::restore_snapshot, request)?;
            follow(context, operation, &detach).await
        }
        SnapshotCommand::Delete { name, yes } => {
            let id = short(&name.snapshot);
            confirm(yes, &format!("snapshot {id} will be lost"))?;
            delete(context, &name.snapshot).await?;
            context.gone(&name.snapshot, &format!("{id} is deleted"))
        }
    }
}

async fn restore_scope(
    context: &Context,
    name: &str,
    named: &[String],
) -> Result<RestoreScope, Error> {
    // The restore itself explains what is missing.
    let Some(snapshot) = found(get(context, name).await)? else {
        return Ok(RestoreScope::default());
    };
    let Some(domain) = found(domain::get(context, &snapshot.domain).await)? else {
        return Ok(RestoreScope::default());
    };
    let volumes = snapshot.disks.iter().map(|disk| &disk.volume);
    RestoreScope::find(context, &domain, volumes, snapshot.create_time, named).await
}

pub(super) async fn get(context: &Context, name: &str) -> Result<Snapshot, Error> {
    let request = GetSnapshotRequest { name: name.to_owned() };
    call!(context, SnapshotServiceClient::get_snapshot, request)
}

pub(super) async fn delete(context: &Context, name: &str) -> Result<(), Error> {
    let request = DeleteSnapshotRequest {
        name: name.to_owned(),
        etag: String::new(),
        request_id: request_id(),
    };
    call!(context, SnapshotServiceClient::delete_snapshot, request).map(|_| ())
}
