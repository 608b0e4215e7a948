//! `vpsctl node`.

use std::time::SystemTime;

use drover_proto::v1::{
    CordonNodeRequest, DeclareNodeDeadRequest, DeleteNodeRequest, DrainNodeRequest,
    EndMaintenanceRequest, GetNodeRequest, ListBasesRequest, ListDrainEstimatesRequest,
    ListNodesRequest, Node, Operation, OperationState, PlanDrainRequest, PrepareMaintenanceRequest,
    ReadmitNodeRequest, RebuildNodeRequest, RebuiltDomain, ResolveOrphanRequest,
    SetNodeBandwidthRequest, UncordonNodeRequest, UpdateNodeRequest,
    node_service_client::NodeServiceClient,
};

use super::{
    Context, all_pages, call,
    firewall::retried,
    identity,
    prompt::{confirm, confirm_powered_off, is_terminal},
    request_id,
};
use crate::{
    args::{
        DeclareDeadArgs, DrainArgs, MaintenanceCommand, NodeCommand, OrphanCommand, SetNodeArgs,
        Yes, proto_duration,
    },
    error::Error,
    out::{
        human::{plural, short},
        json, pages,
    },
    wait,
};

pub(super) async fn run(context: &Context, command: NodeCommand) -> Result<(), Error> {
    match command {
        NodeCommand::List => {
            let request = ListNodesRequest::default();
            let nodes = all_pages!(context, NodeServiceClient::list_nodes, request, nodes);
            context.answer(|| json::array(&nodes), || pages::nodes(&nodes, SystemTime::now()))
        }
        NodeCommand::Drainable => drainable(context).await,
        NodeCommand::Show(name) => {
            let request = GetNodeRequest { name: name.node };
            let node = call!(context, NodeServiceClient::get_node, request)?;
            context.answer(|| json::object(&node), || pages::node(&node, SystemTime::now()))
        }
        NodeCommand::Bases(name) => {
            let request = ListBasesRequest { name: name.node, ..Default::default() };
            let bases = all_pages!(context, NodeServiceClient::list_bases, request, bases);
            context.answer(|| json::array(&bases), || pages::bases(&bases, SystemTime::now()))
        }
        NodeCommand::Cordon(name) => {
            let request = CordonNodeRequest { name: name.node };
            let node = call!(context, NodeServiceClient::cordon_node, request)?;
            changed(context, &node, "is cordoned: no new domains will be placed on it")
        }
        NodeCommand::Uncordon(name) => {
            let request = UncordonNodeRequest { name: name.node };
            let node = call!(context, NodeServiceClient::uncordon_node, request)?;
            changed(context, &node, "is uncordoned")
        }
        NodeCommand::Delete(name) => {
            let request = DeleteNodeRequest { name: name.node.clone(), etag: String::new() };
            call!(context, NodeServiceClient::delete_node, request)?;
            context.gone(&name.node, &format!("{} is deleted", short(&name.node)))
        }
        NodeCommand::Drain(args) if args.dry_run => plan(context, args).await,
        NodeCommand::Drain(args) => drain(context, args, false).await,
        NodeCommand::UpgradeVmms { name, domain } => {
            super::upgrade_vmms::run(context, name.node, domain).await
        }
        NodeCommand::Verify(args) => Box::pin(super::verify::run(context, args)).await,
        NodeCommand::Set(args) => set(context, args).await,
        NodeCommand::Maintenance(MaintenanceCommand::Prepare { name, detach }) => {
            let request = PrepareMaintenanceRequest { name: name.node, request_id: request_id() };
            let operation = call!(context, NodeServiceClient::prepare_maintenance, request)?;
            let ended = wait::accepted(&context.cluster, operation, &detach, context.json).await?;
            ended.map_or(Ok(()), |operation| moves_ended(context, operation))
        }
        NodeCommand::Maintenance(MaintenanceCommand::Start(args)) if args.dry_run => {
            plan(context, args).await
        }
        NodeCommand::Maintenance(MaintenanceCommand::Start(args)) => {
            drain(context, args, true).await
        }
        NodeCommand::Maintenance(MaintenanceCommand::End {
            name,
            leave_domains,
            detach,
            limits,
        }) => {
            let request = EndMaintenanceRequest {
                name: name.node,
                request_id: request_id(),
                limits: limits.message()?,
                run: String::new(),
                leave_domains,
            };
            let operation = call!(context, NodeServiceClient::end_maintenance, request)?;
            let ended = wait::accepted(&context.cluster, operation, &detach, context.json).await?;
            ended.map_or(Ok(()), |operation| moves_ended(context, operation))
        }
        NodeCommand::Token { name, replace } => {
            identity::create_token(context, name.node, replace).await
        }
        NodeCommand::Orphan(command) => resolve_orphan(context, command).await,
        NodeCommand::Revoke(name) => identity::revoke(context, name.node).await,
        NodeCommand::DeclareDead(args) => declare_dead(context, args).await,
        NodeCommand::Rebuild { name, allow_before_transfer, dry_run, yes } => {
            rebuild(context, &name.node, allow_before_transfer, dry_run, yes).await
        }
        NodeCommand::Readmit(name) => {
            let request = ReadmitNodeRequest { name: name.node };
            let node = call!(context, NodeServiceClient::readmit_node, request)?;
            changed(context, &node, "is readmitted")
        }
    }
}

async fn resolve_orphan(context: &Context, command: OrphanCommand) -> Result<(), Error> {
    let (orphan, discard, outcome) = match command {
        OrphanCommand::Adopt(orphan) => {
            (orphan, false, "now manages the orphan as a regular domain")
        }
        OrphanCommand::Delete { orphan, yes } => {
            confirm(yes, &format!("orphan {} and all its data will be deleted", orphan.uid))?;
            (orphan, true, "will delete the orphan")
        }
    };
    let request = ResolveOrphanRequest { name: orphan.name.node, uid: orphan.uid, discard };
    let node = call!(context, NodeServiceClient::resolve_orphan, request)?;
    changed(context, &node, outcome)
}

async fn set(context: &Context, args: SetNodeArgs) -> Result<(), Error> {
    if let Some(copy_bandwidth_max) = args.copy_bandwidth {
        let request = SetNodeBandwidthRequest { name: args.name.node.clone(), copy_bandwidth_max };
        let node = call!(context, NodeServiceClient::set_node_bandwidth, request)?;
        if args.label.is_empty() && args.unset_label.is_empty() {
            return changed(context, &node, "is updated");
        }
    }
    let node = retried(async || set_labels(context, &args).await).await?;
    changed(context, &node, "is updated")
}

async fn set_labels(context: &Context, args: &SetNodeArgs) -> Result<Node, Error> {
    let request = GetNodeRequest { name: args.name.node.clone() };
    let mut node = call!(context, NodeServiceClient::get_node, request)?;
    node.labels.retain(|key, _| !args.unset_label.contains(key));
    node.labels.extend(args.label.iter().cloned());
    let request = UpdateNodeRequest { etag: node.etag.clone(), node: Some(node) };
    call!(context, NodeServiceClient::update_node, request)
}

/// Explains the consequences for the node's domains and asks for confirmation.
async fn declare_dead(context: &Context, args: DeclareDeadArgs) -> Result<(), Error> {
    let name = args.name.node;
    let id = short(&name).to_owned();
    let request = GetNodeRequest { name: name.clone() };
    let node = call!(context, NodeServiceClient::get_node, request)?;
    if args.is_off.as_ref().is_some_and(|typed| *typed != name) {
        return Err(Error::Usage(format!(
            "--is-off: must match the node name {id}; nothing was changed"
        )));
    }
    if args.is_off.is_none() {
        let since = crate::out::human::age(node.state_time.as_ref(), SystemTime::now());
        let state = crate::out::human::enum_name(node.state().as_str_name(), "NODE_STATE_");
        let domains = plural(node.domain_count as usize, "domain");
        eprintln!(
            "{id} has been {state} for {since}, with {domains}.\nMake sure that the host is \
             powered off, for example through its BMC. If it is still running, its domains can \
             run twice and corrupt shared disks.\nDomains without local disks will start on \
             other nodes. The others will be marked as failed; their disks are kept."
        );
        confirm_powered_off(&id)?;
    }
    let request = DeclareNodeDeadRequest { name, is_off: true };
    let node = call!(context, NodeServiceClient::declare_node_dead, request)?;
    changed(context, &node, "is declared dead: see vpsctl domain list")
}

/// Lists the domains with their backups and, after confirmation, starts rebuilding them.
async fn rebuild(
    context: &Context,
    name: &str,
    allow_before_transfer: bool,
    dry_run: bool,
    yes: Yes,
) -> Result<(), Error> {
    let send = async |validate_only| {
        let request =
            RebuildNodeRequest { name: name.to_owned(), validate_only, allow_before_transfer };
        call!(context, NodeServiceClient::rebuild_node, request).map(|answer| answer.domains)
    };
    let mut domains = send(true).await?;
    let has_source =
        |domain: &&RebuiltDomain| !domain.backup.is_empty() || !domain.replica_node.is_empty();
    let restorable = domains.iter().filter(has_source).count();
    for domain in domains.iter().filter(|domain| !domain.backup.is_empty()) {
        super::target_backup::warn_of_unknown_disks(context, &domain.backup).await?;
    }
    let starts = !dry_run && restorable > 0;
    if starts {
        if !yes.yes && is_terminal() {
            eprint!("{}", pages::rebuilt(name, &domains, SystemTime::now()));
        }
        let count = plural(restorable, "domain");
        confirm(yes, &format!("{count} will lose all changes since the backup or replica"))?;
        domains = send(false).await?;
    }
    context
        .answer(|| json::array(&domains), || pages::rebuilt(name, &domains, SystemTime::now()))?;
    if starts {
        eprintln!(
            "The rebuild runs in the background, and a domain waits until a node has capacity for \
             it: see vpsctl domain list --watch"
        );
    }
    match domains.iter().filter(|domain| !has_source(domain)).count() {
        0 => Ok(()),
        left => Err(Error::Left(format!(
            "{} cannot be rebuilt: there is no backup, or the newest one lacks a disk that is on {}, \
             is another tenant's, or is of a later domain with that name; see vpsctl backup list --domain NAME",
            plural(left, "domain"),
            short(name)
        ))),
    }
}

fn changed(context: &Context, node: &Node, what: &str) -> Result<(), Error> {
    context.answer(|| json::object(node), || format!("{} {what}\n", short(&node.name)))
}

async fn plan(context: &Context, args: DrainArgs) -> Result<(), Error> {
    let bandwidth_max = args.limits.bandwidth_max.unwrap_or_default();
    let request = PlanDrainRequest { name: args.name.node, bandwidth_max };
    let plan = call!(context, NodeServiceClient::plan_drain, request)?;
    context.answer(|| json::object(&plan), || pages::drain_plan(&plan))?;
    match pages::blocked(&plan.moves) {
        0 => Ok(()),
        n => Err(Error::Left(format!(
            "{} cannot move; the drain would be incomplete",
            plural(n, "domain")
        ))),
    }
}

async fn drainable(context: &Context) -> Result<(), Error> {
    let request = ListDrainEstimatesRequest::default();
    let all = all_pages!(context, NodeServiceClient::list_drain_estimates, request, estimates);
    context.answer(|| json::array(&all), || pages::drain_estimates(&all))?;
    match all.iter().filter(|estimate| estimate.blocked_count > 0).count() {
        0 => Ok(()),
        n => Err(Error::Left(format!("{} could not be drained", plural(n, "node")))),
    }
}

async fn drain(context: &Context, args: DrainArgs, maintenance: bool) -> Result<(), Error> {
    let request = DrainNodeRequest {
        name: args.name.node,
        request_id: request_id(),
        deadline: args.deadline.map(proto_duration),
        limits: args.limits.message()?,
    };
    let operation = match maintenance {
        true => call!(context, NodeServiceClient::start_maintenance, request)?,
        false => call!(context, NodeServiceClient::drain_node, request)?,
    };
    let ended = wait::accepted(&context.cluster, operation, &args.detach, context.json).await?;
    ended.map_or(Ok(()), |operation| moves_ended(context, operation))
}

/// Prints the result of a drain or balance. Unmigrated domains cause exit code 7.
pub(super) fn moves_ended(context: &Context, operation: Operation) -> Result<(), Error> {
    let succeeded = operation.state() == OperationState::Succeeded;
    let page = || {
        let mut text = String::new();
        if !operation.moves.is_empty() {
            text.push_str(&pages::moves_done(&operation));
        }
        if succeeded {
            text.push_str(&pages::done(&operation, SystemTime::now()));
        }
        text
    };
    context.answer(|| json::object(&operation), page)?;
    let left = pages::left(&operation.moves);
    match wait::succeeded(operation) {
        Ok(_) if left == 0 => Ok(()),
        Ok(_) => Err(Error::Left(format!(
            "{} not migrated; see the reasons above",
            plural(left, "domain")
        ))),
        Err(error) if left == 0 => Err(error),
        Err(error) => Err(Error::Left(error.to_string())),
    }
}
