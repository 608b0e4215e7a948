//! Compares the API's calls with those of another version's controllers, in two clusters side by side.

use std::path::{Path, PathBuf};

use serde_json::json;
use tokio::runtime::Runtime;

use super::api::{ApiArgs, Caller, Protocol, Work, open_shop, round};
use super::{Agents, Calls, FILL_CALLERS, Group, SETTLE_TIMEOUT};
use crate::bench::stats::{Spread, heading, row};
use crate::{Error, Result, paths};

/// A cluster with its domains. Dropping it stops the agents first.
struct Cluster {
    agents: Agents,
    group: Group,
    billing: Caller,
}

impl Cluster {
    fn start(runtime: &Runtime, controller: PathBuf, args: &ApiArgs) -> Result<Self> {
        let group = Group::start_program(controller)?;
        let agents = Agents::start(runtime, group.addresses(), args.nodes)?;
        runtime.block_on(async {
            let calls = Calls::new(group.addresses())?;
            calls.wait_ready(args.nodes, SETTLE_TIMEOUT).await?;
            let leader = group.wait_leader(SETTLE_TIMEOUT).await?;
            let leader = &group.web_addresses[leader..=leader];
            let billing = open_shop(&calls, &leader[0]).await?;
            let filling = billing.spread(FILL_CALLERS, leader, Protocol::Grpc);
            while billing.ordered() < args.domains {
                round(&filling, Work::Order).await?;
            }
            agents.wait_running(billing.ordered(), SETTLE_TIMEOUT).await?;
            Ok(Self { agents, group, billing })
        })
    }

    /// The calls per second of one round.
    async fn rate(&self, count: usize, protocol: Protocol, work: Work) -> Result<f64> {
        let callers = self.billing.spread(count, &self.group.web_addresses, protocol);
        let (rate, _) = round(&callers, work).await?;
        self.agents.wait_running(self.billing.ordered(), SETTLE_TIMEOUT).await?;
        Ok(rate)
    }
}

/// `other` is the folder of the other version's programs.
pub(super) fn compare(args: &ApiArgs, other: &Path, [warm_up, runs]: [u32; 2]) -> Result<()> {
    let runtime = Runtime::new().map_err(|e| Error::other(format!("no runtime: {e}")))?;
    let clusters = [
        Cluster::start(&runtime, paths::program("drover-controller"), args)?,
        Cluster::start(&runtime, other.join("drover-controller"), args)?,
    ];
    println!("Time per call, this version / the other\n{}", heading());
    let mut line = json!({ "bench": "api-versions", "domains": args.domains, "runs": runs });
    for (call, work) in [("get", Work::Get), ("list", Work::List), ("order", Work::Order)] {
        for (api, protocol) in [("grpc", Protocol::Grpc), ("rest", Protocol::Rest)] {
            let mut ratios = Vec::new();
            for pair in 0..(warm_up + runs) as usize {
                let mut rates = [0.0; 2];
                for index in [pair % 2, (pair + 1) % 2] {
                    let rate = clusters[index].rate(args.callers, protocol, work);
                    rates[index] = runtime.block_on(rate)?;
                }
                ratios.extend((pair >= warm_up as usize).then(|| rates[1] / rates[0]));
            }
            let (key, spread) = (format!("{call}_{api}"), Spread::of(ratios));
            println!("{}", row(&key, &spread));
            line[key] = spread.json();
        }
    }
    println!("{line}");
    Ok(())
}
