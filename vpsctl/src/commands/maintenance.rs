//! `vpsctl cluster maintenance`: rolling maintenance of many nodes.
//!
//! Progress is stored in the cluster: each node records whether it is in maintenance and which run
//! last completed it. A run can therefore resume after vpsctl or a controller fails.

use std::{
    process::Stdio,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    time::Duration,
};

use drover_proto::v1::{
    DrainNodeRequest, EndMaintenanceRequest, GetNodeRequest, ListNodesRequest, ListPoolsRequest,
    MigrationLimits, Node, NodeState, Operation, PoolState, WaitOperationRequest,
    node_service_client::NodeServiceClient, operation_service_client::OperationServiceClient,
    pool_service_client::PoolServiceClient,
};
use drover_types::Reason;
use futures::{StreamExt, stream};
use tokio::time::{Instant, sleep};

use super::{Context, all_pages, call, request_id};
use crate::{
    args::ClusterMaintenanceArgs,
    error::{AbortCause, Error, reason},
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
    let selected = nodes.into_iter().filter(|node| args.label.iter().all(|label| has(node, label)));
    let (done, mut chosen): (Vec<Node>, Vec<Node>) =
        selected.partition(|node| node.maintenance_run == run);
    if chosen.is_empty() && done.is_empty() {
        return Err(Error::Missing("no node has these labels: see vpsctl node show".to_owned()));
    }
    // Nodes left in maintenance by an earlier attempt come first.
    chosen.sort_by_key(|node| !node.in_maintenance);
    eprintln!("run {run}: {} to maintain, {} done", plural(chosen.len(), "node"), done.len());
    let (limits, working) = (args.limits.message()?, AtomicUsize::new(0));
    let job = Job { context, args: &args, limits, run: &run, working };
    for node in done.iter().filter(|node| !node.in_maintenance) {
        job.finish_return(node).await?;
    }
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
    /// The number of nodes that have begun, and are not waiting for their turn.
    working: AtomicUsize,
}

fn is_refused(result: &Result<impl Sized, Error>, expected: Reason) -> bool {
    matches!(result, Err(Error::Refused(status)) if reason(status) == Some(expected))
}

impl Job<'_> {
    async fn maintain(&self, node: &Node) -> Result<(), Error> {
        let id = short(&node.name);
        eprintln!("{id}: draining");
        self.drain(node).await?;
        // A controller may have failed during the drain, so the leader checks the quorum again.
        self.working.fetch_sub(1, Relaxed);
        self.drain(node).await?;
        eprintln!("{id}: running {}", self.args.between);
        self.work(node).await?;
        self.wait_until_ready(node).await?;
        eprintln!("{id}: ready, ending maintenance");
        self.migrate_back(node).await?;
        self.working.fetch_sub(1, Relaxed);
        Ok(())
    }

    /// Starts the node's maintenance. While the quorum needs its controller, it waits for the run's
    /// other nodes, and then for `--back-within`.
    async fn start(&self, node: &Node) -> Result<Operation, Error> {
        let (context, mut idle_since, mut is_first) = (self.context, Instant::now(), true);
        loop {
            let request = DrainNodeRequest {
                name: node.name.clone(),
                request_id: request_id(),
                deadline: None,
                limits: self.limits,
            };
            let started = call!(context, NodeServiceClient::start_maintenance, request);
            if self.working.load(Relaxed) > 0 {
                idle_since = Instant::now();
            } else if idle_since.elapsed() >= self.args.back_within {
                return started;
            }
            if !is_refused(&started, Reason::QuorumAtRisk) {
                return started;
            }
            if let Err(refusal) = &started
                && std::mem::take(&mut is_first)
            {
                eprintln!("{}: waiting: {refusal}", short(&node.name));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Completes immediately if the node is drained already.
    async fn drain(&self, node: &Node) -> Result<(), Error> {
        let (id, started) = (short(&node.name), self.start(node).await?);
        self.working.fetch_add(1, Relaxed);
        let emptied = self.wait(started).await?;
        if let left @ 1.. = pages::left(&emptied.moves) {
            let what = plural(left, "domain");
            return Err(Error::Left(format!(
                "{id}: {what} not migrated; see vpsctl node drain {id} --dry-run"
            )));
        }
        succeeded(emptied).map(drop)
    }

    /// Completes a return that an earlier attempt has left unfinished, if there is one.
    async fn finish_return(&self, node: &Node) -> Result<(), Error> {
        loop {
            let result = self.migrate_back(node).await;
            if is_refused(&result, Reason::NotInMaintenance) {
                return Ok(());
            }
            if !is_refused(&result, Reason::OperationRunning) {
                return result;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn migrate_back(&self, node: &Node) -> Result<(), Error> {
        let (context, id) = (self.context, short(&node.name));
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
            return Err(Error::Left(format!(
                "{id}: {} not migrated back; see vpsctl operation wait {}",
                plural(left, "domain"),
                short(&home.name)
            )));
        }
        succeeded(home).map(drop)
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
            let is_ready = now.state() == NodeState::Ready && now.usage.is_some();
            let request = ListPoolsRequest { node: before.name.clone() };
            let pools = call!(context, call_again, PoolServiceClient::list_pools, request)?.pools;
            let broken = pools
                .iter()
                .find(|pool| !matches!(pool.state(), PoolState::Ready | PoolState::Filling));
            let what = match broken {
                _ if !has_rebooted => "has not rebooted".to_owned(),
                _ if !is_ready => "is not ready".to_owned(),
                Some(pool) => format!("cannot use {} ({})", pool.name, pool.state_reason),
                None => return Ok(()),
            };
            if started.elapsed() >= self.args.back_within {
                let after = time(started.elapsed());
                return Err(Error::Conflict(format!("{id} {what} after {after}")));
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}
