//! `make sandbox`: a real controller with simulated nodes, on loopback. See `docs/sandbox.md`.
//!
//! It is an example so that neither the packages nor the demo build it.

mod controller;
mod nodes;
mod rest;
mod shop;
#[cfg(test)]
mod tests;

use std::process::ExitCode;

use clap::Parser;
use drover_fleet::Agent;
use tokio::signal::unix::{SignalKind, signal};

use controller::Controller;
use rest::Rest;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

/// Start a controller with simulated nodes and VPSes. No guest runs, and nothing is kept.
#[derive(Parser)]
struct Args {
    /// Number of nodes.
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u32).range(1..=100))]
    nodes: u32,
    /// Number of VPSes to order, at most 60 for each node.
    #[arg(long, default_value_t = 300)]
    vpses: u32,
    /// Port of the web UI and REST, on 127.0.0.1. 0 selects a free one.
    #[arg(long, default_value_t = 17443)]
    web_port: u16,
    /// Port for vpsctl, on 127.0.0.1. 0 selects a free one.
    #[arg(long, default_value_t = 17400)]
    api_port: u16,
}

/// A running sandbox, which ends when dropped.
struct Sandbox {
    _agents: Vec<Agent>,
    controller: Controller,
    admin: Rest,
    billing: Rest,
    contended_node: String,
}

impl Sandbox {
    async fn start(args: &Args) -> Result<Self> {
        if args.vpses > args.nodes * nodes::VPSES_MAX {
            let (vpses, max) = (args.vpses, args.nodes * nodes::VPSES_MAX);
            return Err(format!("--vpses {vpses}: at most {max} fit; raise --nodes").into());
        }
        let mut controller = Controller::start(args.api_port, args.web_port)?;
        let admin = Rest::new(controller.web, controller.create_admin_token().await?);
        let (fleet, agents) = nodes::start(args.nodes, controller.api)?;
        let billing = Box::pin(shop::open(&controller, &admin, args.nodes)).await?;
        let domains = shop::order(&admin, args.vpses).await?;
        let contended_node = nodes::set_workloads(&mut fleet.lock(), &domains);
        Ok(Self { _agents: agents, controller, admin, billing, contended_node })
    }

    fn instructions(&self) -> String {
        let Controller { api, web, .. } = &self.controller;
        let (admin, billing) = (&self.admin.token, &self.billing.token);
        let (node, vpsctl) = (&self.contended_node, self.controller.programs.join("vpsctl"));
        let (host, port, vpsctl) = (web.ip(), web.port(), vpsctl.display());
        format!(
            "
The sandbox is ready. The controller is real, but the nodes are simulated: NO GUEST RUNS.
There is no console, screen or SSH, and all load is made up. The busiest guests are on {node}.

Web UI    http://{web}/
          Sign in with this administrator's token:
          {admin}

vpsctl    export DROVER_SERVER={api} DROVER_TOKEN={admin}
          {vpsctl} node list

REST      export DROVER_URL=http://{web} DROVER_TOKEN={admin}
          curl -H \"Authorization: Bearer $DROVER_TOKEN\" $DROVER_URL/v1/plans

Billing   WHMCS: host {host}, port {port}, not \"Secure\". Paymenter: http://{web}
          Plans: small, medium, large. Images: debian-13, ubuntu-24-04. Token:
          {billing}

See docs/sandbox.md. Ctrl-C ends the sandbox and deletes all its data."
        )
    }
}

#[tokio::main]
async fn main() -> ExitCode {
    match Box::pin(run(&Args::parse())).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("sandbox: {error}");
            ExitCode::FAILURE
        }
    }
}

async fn run(args: &Args) -> Result<()> {
    let [interrupt, terminate, hangup] =
        [SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup()].map(signal);
    let (mut interrupt, mut terminate, mut hangup) = (interrupt?, terminate?, hangup?);
    let serve = async {
        println!("starting {} simulated nodes and ordering {} VPSes", args.nodes, args.vpses);
        let mut sandbox = Sandbox::start(args).await?;
        println!("{}", sandbox.instructions());
        Err(sandbox.controller.exited().await.into())
    };
    tokio::select! {
        // Ctrl-C also ends the controller, which is then no error.
        biased;
        _ = interrupt.recv() => Ok(()),
        _ = terminate.recv() => Ok(()),
        _ = hangup.recv() => Ok(()),
        failed = Box::pin(serve) => failed,
    }
}
