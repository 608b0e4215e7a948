//! The final output of `vpsctl setup`, `vpsctl join` and `vpsctl join-command`.

use drover_proto::v1::{JoinToken, Network};
use drover_types::NodeId;
use serde_json::{Value, json};

use super::{
    args::Role,
    host::{CA_DIR, CONTROLLER_DIR},
    plan::Plan,
    routed,
};
use crate::{
    error::Error,
    out::{human::short, print, print_data},
};

const ROUTED_NODES: &str = "
Add --uplink INTERFACE for a node that runs routed guests, or --routed SUBNET if it has its own subnet.
Routed and private networks need UDP ports 7410 and 7412 open between nodes.
";

pub(super) fn created(
    plan: &Plan,
    network: Option<&Network>,
    full_token: &str,
    node_token: &str,
    json: bool,
) -> Result<(), Error> {
    let (both, node) = (command(Role::Both, full_token), command(Role::Node, node_token));
    if json {
        let mut data = summary_json(plan, network);
        data["join_commands"] = json!({ "both": both, "node": node });
        return print_data(&format!("{data:#}\n"));
    }
    print(&format!(
        "Cluster {} is ready.
{}
Next steps:
  1. Check this machine: vpsctl doctor
  2. Create a VPS: see /usr/share/doc/vpsctl/quick-start.md
  3. Move {CA_DIR} to a safe place off this machine. You need it to renew the CA.

To add a machine, install the packages on it and run one of these commands within an hour.
`vpsctl join-command` prints a new one.

As controller and node (this token gives full control of the cluster):
  {both}

As node only:
  {node}
{}",
        plan.cluster_id,
        summary(plan, network),
        if network.is_some() { ROUTED_NODES } else { "" }
    ))
}

/// `controllers` is the number of members, if this machine is one of them.
pub(super) fn joined(
    plan: &Plan,
    network: Option<&Network>,
    controllers: Option<usize>,
    json: bool,
) -> Result<(), Error> {
    if controllers == Some(2) {
        eprintln!(
            "warning: a cluster with two controllers loses its quorum if either fails: add a third"
        );
    }
    // Only a controller can create the network.
    let command = network.filter(|_| !plan.controller).map(routed::create_command);
    let network = network.filter(|_| plan.controller);
    if json {
        let mut data = summary_json(plan, network);
        data["network_command"] = json!(command);
        return print_data(&format!("{data:#}\n"));
    }
    let next = command.map(|command| {
        format!(
            "\nUnless the routed network exists, create it where you are logged in:\n  {command}\n"
        )
    });
    print(&format!(
        "This machine has joined cluster {}.\n{}{}",
        plan.cluster_id,
        summary(plan, network),
        next.unwrap_or_default()
    ))
}

pub(super) fn token(role: Role, token: &JoinToken, json: bool) -> Result<(), Error> {
    let command = command(role, &token.token);
    let expires =
        prost_types::Timestamp { nanos: 0, ..token.expire_time.unwrap_or_default() }.to_string();
    if json {
        let data = json!({ "command": command, "token": token.token, "expire_time": expires });
        return print_data(&format!("{data:#}\n"));
    }
    let rights =
        if role.has_controller() { "gives full control of the cluster" } else { "can add nodes" };
    eprintln!("This token {rights} and expires at {expires}.");
    print(&format!("{command}\n"))
}

fn command(role: Role, token: &str) -> String {
    let role = match role {
        Role::Node => "node",
        Role::Controller => "controller",
        Role::Both => "both",
    };
    format!("vpsctl join --role {role} {token}")
}

fn summary(plan: &Plan, network: Option<&Network>) -> String {
    let mut rows = Vec::new();
    if let Some(node) = &plan.node {
        rows.push(("Node", node.name.clone()));
        rows.push(("Pool", format!("{} ({})", node.pool_name, node.storage)));
        if !node.uplinks.is_empty() {
            rows.push(("Uplinks", node.uplinks.join(" ")));
        }
    }
    if let Some(network) = network {
        let (id, subnets) =
            (short(&network.name), [&*network.subnet, &*network.ipv6_subnet].join(" "));
        rows.push(("Network", format!("{id} (routed, {})", subnets.trim())));
        let servers = match network.name_servers.as_slice() {
            [] => format!("none: add some with vpsctl network set {id} --dns ADDRESS"),
            servers => servers.join(" "),
        };
        rows.push(("Guests' DNS", servers));
    }
    if plan.controller {
        rows.push(("Controller", plan.controller_address()));
        rows.push(("Web UI", plan.web_url()));
        rows.push(("Admin token", format!("{CONTROLLER_DIR}/admin-token")));
    }
    rows.iter().map(|(label, value)| format!("  {label:<13}{value}\n")).collect()
}

fn summary_json(plan: &Plan, network: Option<&Network>) -> Value {
    json!({
        "cluster_id": plan.cluster_id,
        "node": plan.node.as_ref().map(|node| NodeId::name_of(&node.name)),
        "pool": plan.node.as_ref().map(|node| &node.pool_name),
        "network": network.map(|network| &network.name),
        "controller": plan.controller.then(|| plan.controller_address()),
        "web_url": plan.controller.then(|| plan.web_url()),
    })
}
