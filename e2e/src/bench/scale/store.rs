//! Compares committed writes per second with etcd, three members each, on this machine's disk.
//!
//! Drover's write cordons or uncordons a node, which changes a row and adds an event. etcd's is a
//! `Put` of the same size. Each client has its own key.

use std::sync::Arc;
use std::time::Duration;

use drover_proto::v1::node_service_client::NodeServiceClient;
use drover_proto::v1::{CordonNodeRequest, UncordonNodeRequest};
use serde_json::json;
use tokio::runtime::Runtime;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tonic::Status;
use tonic::transport::Channel;

use super::super::stats::{Spread, heading, row};
use super::agents::{Agents, node_name};
use super::calls::Calls;
use super::etcd::{self, Etcd};
use super::group::Group;
use crate::{Error, Result};

const TIMEOUT: Duration = Duration::from_secs(120);
const ROUND: Duration = Duration::from_secs(4);
const WIDTHS: [usize; 3] = [1, 16, 256];
/// Approximate size of a node row plus an event.
const VALUE_BYTES: usize = 512;

pub(in crate::bench) fn measure(runs: u32, warm_up: u32) -> Result<()> {
    let runtime = Runtime::new().map_err(|e| Error::other(format!("no runtime: {e}")))?;
    let (group, etcd) = (Group::start()?, Etcd::start()?);
    let nodes = WIDTHS.into_iter().max().unwrap_or_default();
    let _agents = Agents::start(&runtime, group.addresses(), nodes)?;
    runtime.block_on(async {
        let calls = Calls::new(group.addresses())?;
        calls.wait_ready(nodes, TIMEOUT).await?;
        let peers = etcd.connect(TIMEOUT).await?;
        let leader = group.wait_leader(TIMEOUT).await?;
        println!("{}", heading());
        let mut line = json!({ "bench": "store", "runs": runs });
        for width in WIDTHS {
            let (mut ours, mut theirs, mut ratios) = (Vec::new(), Vec::new(), Vec::new());
            for run in 0..runs + warm_up {
                let drover = rate(width, calls.to(leader), cordon).await?;
                let other = rate(width, peers.clone(), put).await?;
                if run >= warm_up {
                    ours.push(drover);
                    theirs.push(other);
                    ratios.push(drover / other);
                }
            }
            let mut show = |label: &str, key: &str, figures: Vec<f64>| {
                let spread = Spread::of(figures);
                println!("{}", row(&format!("{width} callers, {label}"), &spread));
                line[format!("callers_{width}")][key] = spread.json();
            };
            show("Drover/s", "drover_per_second", ours);
            show("etcd/s", "etcd_per_second", theirs);
            show("ratio", "ratio", ratios);
        }
        println!("{line}");
        Ok(())
    })
}

/// Measures committed writes per second.
async fn rate<F>(
    width: usize,
    channels: Vec<Channel>,
    write: impl Fn(Channel, usize, usize) -> F + Copy + Send + Sync + 'static,
) -> Result<f64>
where
    F: Future<Output = std::result::Result<(), Status>> + Send,
{
    let channels = Arc::new(channels);
    let (begun, mut tasks) = (Instant::now(), JoinSet::new());
    for caller in 0..width {
        let channel = channels[caller % channels.len()].clone();
        tasks.spawn(async move {
            let mut count = 0;
            while begun.elapsed() < ROUND {
                write(channel.clone(), caller, count).await?;
                count += 1;
            }
            Ok::<_, Status>(count)
        });
    }
    let mut sum = 0;
    while let Some(ended) = tasks.join_next().await {
        let count = ended.map_err(|e| Error::other(e.to_string()))?;
        sum += count.map_err(|e| Error::other(format!("{:?}: {}", e.code(), e.message())))?;
    }
    Ok(sum as f64 / begun.elapsed().as_secs_f64())
}

async fn cordon(channel: Channel, caller: usize, count: usize) -> std::result::Result<(), Status> {
    let (mut client, name) = (NodeServiceClient::new(channel), node_name(caller));
    match count % 2 {
        0 => client.cordon_node(CordonNodeRequest { name }).await.map(drop),
        _ => client.uncordon_node(UncordonNodeRequest { name }).await.map(drop),
    }
}

async fn put(channel: Channel, caller: usize, count: usize) -> std::result::Result<(), Status> {
    let value = vec![u8::try_from(count % 256).unwrap_or_default(); VALUE_BYTES];
    etcd::put(channel, &node_name(caller), value).await
}
