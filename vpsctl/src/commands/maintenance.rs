//! `vpsctl cluster maintenance`: rolling maintenance of many nodes.
//!
//! Progress is stored in the cluster: each node records whether it is in maintenance and which run
//! last completed it. A run can therefore resume after vpsctl or a controller fails.

use std::{process::Stdio, time::Duration};

use drover_proto::v1::{
    DrainNodeRequest, EndMaintenanceRequest, GetNodeRequest, ListNodesRequest, MigrationLimits,
    Node, NodeState, Operation, WaitOperationRequest, node_service_client::NodeServiceClient,
    operation_service_client::OperationServiceClient,
};
use futures::{StreamExt, stream};
use tokio::time::{Instant, sleep};

use super::{Context, all_pages, call, request_id};
use crate::{
    args::ClusterMaintenanceArgs,
    error::{AbortCause, Error},
    out::{
        human::{plural, short, time},
        pages,
    },
    wait::{interrupts, is_done, succeeded},
};

/// The polling interval while waiting for a node to become ready.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Shorter than the timeout of a call.
const WAIT_SECONDS: i64 = 8;

pub(super) async fn run(context: &Context, args: ClusterMaintenanceArgs) -> Result<(), Error> {
    let run = args.run.clone().unwrap_or_else(|| format!("m-{}", &request_id()[..8]));
    let request = ListNodesRequest::default();
    let nodes = all_pages!(context, NodeServiceClient::list_nodes, request, nodes);
    let has = |node: &Node, label: &String| {
        label
            .split_once('=')
            .is_some_and(|(key, value)| node.labels.get(key).is_some_and(|stored| stored == value))
    };
    let (mut chosen, mut done) = (Vec::new(), 0);
    for node in nodes.into_iter().filter(|node| args.label.iter().all(|label| has(node, label))) {
        if node.maintenance_run == run { done += 1 } else { chosen.push(node) }
    }
    if chosen.is_empty() && done == 0 {
        return Err(Error::Missing("no node has these labels: see vpsctl node show".to_owned()));
    }
    // Nodes left in maintenance by an earlier attempt come first.
    chosen.sort_by_key(|node| !node.in_maintenance);
    eprintln!("run {run}: {} to maintain, {done} done", plural(chosen.len(), "node"));
    let job = Job { context, args: &args, limits: args.limits.message()?, run: &run };
    let (job, total) = (&job, chosen.len());
    let mut interrupt = interrupts()?;
    let mut results = stream::iter(chosen)
        .map(|node| async move { (node.name.clone(), job.maintain(&node).await) })
        .buffer_unordered(args.at_once as usize);
    let mut finished = 0;
    let end = loop {
        tokio::select! {
            next = results.next() => match next {
                None => break Ok(()),
                Some((name, Ok(()))) => {
                    finished += 1;
                    eprintln!("{}: done, {finished} of {total}", short(&name));
                }
                // Start no more nodes. Those in progress stay in maintenance.
                Some((_, Err(error))) => break Err(error),
            },
            _ = interrupt.recv() => {
                let what = format!("maintenance run {run}");
                break Err(Error::Aborted { what, how: AbortCause::Interrupted });
            }
        }
    };
    drop(results);
    if end.is_err() {
        eprintln!(
            "to resume, repeat the command with --run {run}; to return one node to service, \
             run vpsctl node maintenance end NODE"
        );
    }
    end?;
    let json = || Ok(format!("{}\n", serde_json::json!({ "run": run, "maintained": finished })));
    context.answer(json, || format!("{} maintained\n", plural(finished, "node")))
}

struct Job<'a> {
    context: &'a Context,
    args: &'a ClusterMaintenanceArgs,
    limits: Option<MigrationLimits>,
    run: &'a str,
}

impl Job<'_> {
    async fn maintain(&self, node: &Node) -> Result<(), Error> {
        let (context, id) = (self.context, short(&node.name));
        eprintln!("{id}: draining");
        let request = DrainNodeRequest {
            name: node.name.clone(),
            request_id: request_id(),
            deadline: None,
            limits: self.limits,
        };
        // Completes immediately if an earlier attempt already drained the node.
        let started = call!(context, NodeServiceClient::start_maintenance, request)?;
        let emptied = self.wait(started).await?;
        if let left @ 1.. = pages::left(&emptied.moves) {
            let what = plural(left, "domain");
            return Err(Error::Left(format!(
                "{id}: {what} not migrated; see vpsctl node drain {id} --dry-run"
            )));
        }
        succeeded(emptied)?;
        eprintln!("{id}: running {}", self.args.between);
        self.work(node).await?;
        self.wait_until_ready(node).await?;
        eprintln!("{id}: ready, ending maintenance");
        let request = EndMaintenanceRequest {
            name: node.name.clone(),
            request_id: request_id(),
            limits: self.limits,
            run: self.run.to_owned(),
            leave_domains: self.args.leave_domains,
        };
        let ending = call!(context, NodeServiceClient::end_maintenance, request)?;
        let home = self.wait(ending).await?;
        if let left @ 1.. = pages::left(&home.moves) {
            eprintln!("{id}: {} not migrated back", plural(left, "domain"));
        }
        Ok(())
    }

    async fn wait(&self, mut operation: Operation) -> Result<Operation, Error> {
        while !is_done(&operation) {
            let request = WaitOperationRequest {
                name: operation.name.clone(),
                timeout: Some(prost_types::Duration { seconds: WAIT_SECONDS, nanos: 0 }),
            };
            let context = self.context;
            operation =
                call!(context, call_again, OperationServiceClient::wait_operation, request)?;
        }
        Ok(operation)
    }

    async fn work(&self, node: &Node) -> Result<(), Error> {
        let id = short(&node.name);
        let status = tokio::process::Command::new("sh")
            .args(["-c", &self.args.between])
            .env("DROVER_NODE", id)
            .env("DROVER_NODE_ADDRESS", &node.address)
            .stdin(Stdio::null())
            // Stdout is reserved for vpsctl's own result.
            .stdout(std::io::stderr())
            .status()
            .await
            .map_err(|e| Error::Local(format!("{id}: cannot run sh: {e}")))?;
        // An ssh that reboots its host may lose its connection.
        if status.success() || self.args.reboots {
            return Ok(());
        }
        Err(Error::Local(format!(
            "{id}: the command failed ({status}); the node stays in maintenance"
        )))
    }

    async fn wait_until_ready(&self, before: &Node) -> Result<(), Error> {
        let (context, id) = (self.context, short(&before.name));
        let started = Instant::now();
        loop {
            let request = GetNodeRequest { name: before.name.clone() };
            let now = call!(context, call_again, NodeServiceClient::get_node, request)?;
            let has_rebooted = !self.args.reboots || now.boot_id != before.boot_id;
            // A starting agent is READY before it has reported its pools, and its usage with them.
            if now.state() == NodeState::Ready && now.usage.is_some() && has_rebooted {
                return Ok(());
            }
            if started.elapsed() >= self.args.back_within {
                let what = if has_rebooted { "is not ready" } else { "has not rebooted" };
                let after = time(started.elapsed());
                return Err(Error::Conflict(format!("{id} {what} after {after}")));
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}
