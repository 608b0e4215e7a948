//! `vpsctl doctor`'s checks and the metrics of routed and private networks and floating addresses.

use drover_proto::v1::{Finding, NetworkMode, NodeState, Upstream};
use drover_telemetry::metrics::Scrape;
use drover_types::{NodeId, is_ipv6_text};

use crate::model::{NetworkRecord, NodeRecord, Observed, World, one_node_routing, subnets_node};
use crate::scheduler::listed;
use crate::workflows::routing::Forwarding;

const CHECK: &str = "routing";
const NAMED_MAX: usize = 10;

/// Finds failing hooks, subnets that arrive at no working node, and tunnels that cannot connect.
pub(crate) fn cluster_findings(world: &World) -> Vec<Finding> {
    let networks = world.one_node_networks().filter_map(|row| check_subnets(world, &row.value));
    networks.chain(check_tunnel_addresses(world)).collect()
}

fn check_subnets(world: &World, record: &NetworkRecord) -> Option<Finding> {
    let id = &record.id;
    if let Some(error) = hook_error(record) {
        let message = format!("the failover hook of networks/{id} failed on {error}");
        let advice = "correct the hook or its credentials on that node; the call is retried";
        return Some(Finding::new(CHECK, message).fail(advice));
    }
    world.routed_domains(record).next()?;
    let with_nat = record.network.iter().filter(|network| network.nat.is_some());
    let mut former = record.forwarders.iter().map(|former| &former.node);
    if with_nat.flat_map(|network| &network.routing).any(|it| it.upstream() == Upstream::OnLink)
        && let Some(node) = former.find(|node| world.node_state(node) == NodeState::Lost)
    {
        let message =
            format!("nodes/{node} may still answer ARP for the shared addresses of networks/{id}");
        let advice = "start its agent, or power it off and declare it dead";
        return Some(Finding::new(CHECK, message).fail(advice));
    }
    let node = subnets_node(record).filter(|node| world.node_state(node) != NodeState::Ready)?;
    let message =
        format!("the subnets of networks/{id} arrive at nodes/{node}, which is not READY");
    let advice = format!(
        "recover the node, or have the subnets sent to another and run vpsctl network set {id} \
         --node NODE"
    );
    Some(Finding::new(CHECK, message).fail(&advice))
}

fn hook_error(record: &NetworkRecord) -> Option<&str> {
    record.subnet_move.as_ref().map(|next| next.error.as_str()).filter(|error| !error.is_empty())
}

fn check_tunnel_addresses(world: &World) -> Option<Finding> {
    let mut networks = world.networks.values().filter_map(|row| row.value.network.as_ref());
    networks
        .find(|network| matches!(network.mode(), NetworkMode::Routed | NetworkMode::Private))?;
    let first_with = |is_ipv6: bool| {
        let alive = world.nodes.values().filter(|row| row.value.state() != NodeState::Dead);
        let mut ends = alive.filter_map(|row| Some((&row.value.id, row.value.tunnel.as_ref()?)));
        ends.find(|(_, end)| !end.address.is_empty() && is_ipv6_text(&end.address) == is_ipv6)
    };
    let ((ipv4, _), (ipv6, _)) = (first_with(false)?, first_with(true)?);
    let message = format!(
        "nodes/{ipv4} has an IPv4 tunnel address and nodes/{ipv6} an IPv6 one, so they cannot \
         exchange guests' traffic"
    );
    Some(Finding::new(CHECK, message).fail("use one IP version in every agent's --tunnel-address"))
}

/// Finds routes that the node could not install, and guests to which it forwards permanently.
pub(crate) fn node_findings(world: &World, observed: &Observed, node: &NodeRecord) -> Vec<Finding> {
    let id = node.id();
    let errors = observed.nodes.get(&id).map(|seen| &seen.routing_error);
    let errors = errors.filter(|error| !error.is_empty()).map(|error| {
        let message = format!("routes, tunnels or firewall rules are not in force: {error}");
        Finding::new(CHECK, message).fail("see journalctl -u drover-agent on the node")
    });
    let permanent = Forwarding::of(world, observed, &id).permanent.into_iter().map(|message| {
        let advice = "these domains are unreachable while this node is down";
        Finding::new(CHECK, message).warn_if(true, advice)
    });
    errors.into_iter().chain(permanent).chain(check_nat_limits(world, observed, &id)).collect()
}

fn check_nat_limits(world: &World, observed: &Observed, node: &NodeId) -> Option<Finding> {
    let uids = &observed.nodes.get(node)?.nat_limited_domains;
    let limited = world.owned(node).filter(|row| uids.contains(&row.value.uid));
    let mut names = limited.map(|row| row.value.id().name()).peekable();
    names.peek()?;
    let names = listed(names, NAMED_MAX, ", ");
    let message = format!("NAT has dropped new outgoing connections of {names} at their limits");
    let advice = "other domains are not affected; in case of abuse, use vpsctl vps isolate";
    Some(Finding::new("nat", message).warn_if(true, advice))
}

/// Adds the forwarded domains, the state of subnet moves, and the floating addresses.
pub(crate) fn metrics(scrape: &mut Scrape, world: &World) {
    for (id, _) in world.nodes.iter().filter(|(_, row)| !row.value.uplinks.is_empty()) {
        scrape.add(
            "drover_node_forwarded_domains",
            "Domains on other nodes whose traffic the node forwards",
            &[("drover_node_name", id.as_str())],
            world.forwarded_by(id).len() as f64,
        );
    }
    let has_hook = |record: &&NetworkRecord| {
        one_node_routing(record).is_some_and(|stored| stored.upstream() == Upstream::Failover)
    };
    for record in world.one_node_networks().map(|row| &row.value).filter(has_hook) {
        let network = [("drover_network_name", record.id.as_str())];
        scrape.add(
            "drover_network_subnet_move_pending",
            "1 while the network's subnets are being moved to another node",
            &network,
            record.subnet_move.is_some(),
        );
        scrape.add(
            "drover_network_failover_hook_failing",
            "1 if the last call of the network's failover hook failed",
            &network,
            hook_error(record).is_some(),
        );
    }
    let (mut unassigned, mut moving, mut assigned) = (0_u32, 0, 0);
    for record in world.floating_addresses.values().map(|row| &row.value) {
        match (record.withdrawing_nodes.is_empty(), record.domain_uid.is_empty()) {
            (false, _) => moving += 1,
            (true, true) => unassigned += 1,
            (true, false) => assigned += 1,
        }
    }
    for (state, count) in [("unassigned", unassigned), ("moving", moving), ("assigned", assigned)] {
        scrape.add(
            "drover_cluster_floating_addresses",
            "Floating addresses in each state",
            &[("drover_address_state", state)],
            count,
        );
    }
}
