//! Scheduler invariants for any cluster: a plan never exceeds capacity, explains every rejected
//! node, and is deterministic.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use proptest::prelude::{
    Just, any, prop, prop_assert, prop_assert_eq, prop_assert_ne, prop_compose, prop_oneof,
    proptest,
};
// The trait and our enum share a name.
use proptest::strategy::Strategy as AnyOf;

use super::*;
use drover_proto::v1::{GroupRule, PlacementRules};
use drover_types::{DomainId, NodeId};

const MIB: u64 = 1 << 20;

fn node_id(n: usize) -> NodeId {
    NodeId::trusted(&format!("host{n}"))
}

fn domain_id(n: usize) -> DomainId {
    DomainId::trusted(&format!("vm{n:03}"))
}

fn cores(cores: f64) -> MeasuredLoad {
    MeasuredLoad { now: Demand([cores, 0.0]), usual: Demand([cores, 0.0]) }
}

fn node(vcpus: u32, mib: u64) -> NodeView {
    NodeView {
        pools: BTreeMap::new(),
        ready: true,
        cordoned: false,
        impaired: false,
        draining: false,
        capacity: Resources { vcpus, memory_bytes: mib * MIB },
        reserved: Resources::default(),
        link_bytes_per_second: LINK_BYTES_PER_SECOND,
        migrations: 0,
        load: NodeLoad { capacity: cores(f64::from(vcpus) / 4.0).now, ..NodeLoad::default() },
        labels: Arc::default(),
    }
}

fn domain(on: usize, vcpus: u32, mib: u64) -> DomainView {
    DomainView {
        disks: PoolNeeds::new(),
        data: PoolNeeds::new(),
        node: Some(node_id(on)),
        needs: Resources { vcpus, memory_bytes: mib * MIB },
        mobility: Mobility::Live,
        excluded: BTreeMap::new(),
        origin: Origin { live: true, ..Origin::default() },
        bases: Vec::new(),
        snapshots: 0,
        snapshots_shared: 0,
        load: MeasuredLoad::default(),
        rules: None,
        subnets: None,
    }
}

/// Puts the domains into the nodes' reservations.
fn cluster(nodes: Vec<NodeView>, domains: Vec<DomainView>) -> ClusterView {
    let mut view = ClusterView {
        nodes: nodes.into_iter().enumerate().map(|(n, node)| (node_id(n + 1), node)).collect(),
        domains: domains.into_iter().enumerate().map(|(n, d)| (domain_id(n), d)).collect(),
        ..ClusterView::default()
    };
    for domain in view.domains.values() {
        let owner = domain.node.as_ref().and_then(|n| view.nodes.get_mut(n));
        if let Some(node) = owner {
            node.reserved = node.reserved.plus(domain.needs);
            node.load.measured += domain.load;
        }
    }
    view
}

prop_compose! {
    fn any_node()(
        vcpus in 1_u32..64, mib in 64_u64..65_536,
        ready in prop::bool::weighted(0.9), cordoned in prop::bool::weighted(0.1),
    ) -> NodeView {
        NodeView { ready, cordoned, ..node(vcpus, mib) }
    }
}

prop_compose! {
    fn any_domain(nodes: usize)(
        on in 1..=nodes, vcpus in 1_u32..9, mib in 32_u64..8192,
        mobility in prop_oneof![
            6 => Just(Mobility::Live),
            2 => Just(Mobility::Cold),
            1 => Just(Mobility::Fixed("its policy is STAY".into())),
        ],
        load in 0.0..4.0,
    ) -> DomainView {
        DomainView { mobility, load: cores(load), ..domain(on, vcpus, mib) }
    }
}

fn any_cluster() -> impl AnyOf<Value = ClusterView> {
    (1_usize..8).prop_flat_map(|n| {
        let nodes = prop::collection::vec(any_node(), n);
        let domains = prop::collection::vec(any_domain(n), 0..40);
        (nodes, domains).prop_map(|(nodes, domains)| cluster(nodes, domains))
    })
}

/// Sums the resources that the moves add to each destination.
fn added(moves: impl Iterator<Item = (NodeId, Resources)>) -> BTreeMap<NodeId, Resources> {
    moves.fold(BTreeMap::new(), |mut sum, (node, needs)| {
        let current = sum.entry(node).or_insert_with(Resources::default);
        *current = current.plus(needs);
        sum
    })
}

fn balance(view: &ClusterView, options: &BalanceOptions) -> BalanceProposal {
    let sources: Vec<_> = contended_nodes(view, options).into_iter().cloned().collect();
    plan_balance(view, &sources, options)
}

proptest! {
    #[test]
    fn a_placement_fits_and_every_other_node_has_its_reason(
        view in any_cluster(), vcpus in 1_u32..9, mib in 32_u64..16_384, spread in any::<bool>(),
    ) {
        let needs = Resources { vcpus, memory_bytes: mib * MIB };
        let strategy = if spread { Strategy::Spread } else { Strategy::BestFit };
        let options = PlaceOptions { strategy: Some(strategy), ..PlaceOptions::default() };
        let answer = place(&view, needs, &options);
        prop_assert_eq!(&answer, &place(&view, needs, &options));
        let fits = |n: &NodeView| n.ready && !n.cordoned && n.free().holds(needs);
        let rejected = match &answer {
            Ok(decision) => {
                prop_assert!(fits(&view.nodes[&decision.node]));
                prop_assert!((0.0..=1.0).contains(&decision.score));
                &decision.rejected
            }
            Err(none) => &none.rejected,
        };
        let unfit: Vec<_> =
            view.nodes.iter().filter(|(_, n)| !fits(n)).map(|(id, _)| id.clone()).collect();
        prop_assert_eq!(unfit, rejected.iter().map(|r| r.node.clone()).collect::<Vec<_>>());
        prop_assert!(rejected.iter().all(|r| !r.reason.is_empty()));
    }

    #[test]
    fn a_drain_plan_is_complete_fits_as_a_whole_and_is_always_the_same(view in any_cluster()) {
        let from = node_id(1);
        let options = DrainOptions::default();
        let plan = plan_drain(&view, &from, &options);
        prop_assert_eq!(&plan, &plan_drain(&view, &from, &options));
        prop_assert_eq!(plan.moves.len(), view.on(&from).count());
        prop_assert!((1..=PARALLEL_MOVES_MAX).contains(&plan.parallel));
        for line in &plan.moves {
            prop_assert!(!line.reason.is_empty());
            prop_assert_ne!(line.to.as_ref(), Some(&from));
            let fixed = matches!(view.domains[&line.domain].mobility, Mobility::Fixed(_));
            prop_assert!(!(fixed && line.to.is_some()));
        }
        let placed = plan.moves.iter().filter_map(|m| {
            m.to.clone().map(|to| (to, view.domains[&m.domain].needs))
        });
        for (node, sum) in added(placed) {
            let node = &view.nodes[&node];
            prop_assert!(node.ready && !node.cordoned && node.free().holds(sum));
        }
    }

    #[test]
    fn each_move_of_a_balance_relieves_contention_and_fits(view in any_cluster()) {
        let options = BalanceOptions::default();
        let plan = balance(&view, &options);
        prop_assert_eq!(&plan, &balance(&view, &options));
        prop_assert!(plan.moves.len() <= options.moves_max);
        let mut nodes = view.nodes.clone();
        let level = |node: &NodeView| node.load.busiest().1;
        for step in &plan.moves {
            let domain = &view.domains[&step.domain];
            let before = level(&nodes[&step.from]);
            prop_assert!(before > CONTENDED_LEVEL && level(&nodes[&step.to]) <= CONTENDED_LEVEL);
            prop_assert!(nodes[&step.to].free().holds(domain.needs));
            nodes.get_mut(&step.from).unwrap().load.measured -= domain.load;
            let to = nodes.get_mut(&step.to).unwrap();
            to.reserved = to.reserved.plus(domain.needs);
            to.load.measured += domain.load;
            prop_assert!(to.ready && !to.cordoned && level(to) < before);
        }
        // Each node that remains contended, without having received a domain, is explained.
        let open = nodes.iter().filter(|(id, node)| {
            node.ready && !node.cordoned && plan.moves.iter().all(|step| step.to != **id)
        });
        for (id, _) in open.filter(|(_, node)| level(node) > CONTENDED_LEVEL) {
            let start = format!("{id} is at");
            prop_assert!(plan.remarks.iter().any(|remark| remark.starts_with(&start)));
        }
    }
}

#[test]
fn best_fit_fills_and_spread_spreads() {
    let view = cluster(vec![node(8, 4096), node(8, 4096)], vec![domain(2, 2, 512)]);
    let needs = Resources { vcpus: 1, memory_bytes: 256 * MIB };
    let ask = |strategy| {
        place(&ClusterView { strategy, ..view.clone() }, needs, &PlaceOptions::default())
    };
    assert_eq!(ask(Strategy::BestFit).unwrap().node, node_id(2));
    assert_eq!(ask(Strategy::Spread).unwrap().node, node_id(1));
}

/// Rejection messages name the missing resource and the available amount.
#[test]
fn reasons_name_the_shortage() {
    let mut nodes = vec![node(2, 1024), node(8, 256), node(8, 8192), node(8, 8192)];
    nodes[2].cordoned = true;
    nodes[3].ready = false;
    let view = cluster(nodes, vec![]);
    let needs = Resources { vcpus: 4, memory_bytes: 512 * MIB };
    let none = place(&view, needs, &PlaceOptions::default()).unwrap_err();
    assert_eq!(
        none.reasons(),
        "host1: needs 4 vCPUs, 2 of 2 free; host2: needs 512 MiB of memory, 256 MiB of 256 MiB \
         free; host3: cordoned; host4: unreachable"
    );
}

#[test]
fn blocked_move_suggests_a_fix() {
    let full =
        cluster(vec![node(8, 4096), node(8, 1024)], vec![domain(1, 1, 512), domain(2, 1, 768)]);
    let plan = plan_drain(&full, &node_id(1), &DrainOptions::default());
    assert!(plan.moves[0].to.is_none());
    assert!(plan.moves[0].reason.ends_with("free 256 MiB on host2, or add a node"));

    let mut cordoned = cluster(vec![node(8, 4096), node(8, 4096)], vec![domain(1, 1, 512)]);
    cordoned.nodes.get_mut(&node_id(2)).unwrap().cordoned = true;
    let plan = plan_drain(&cordoned, &node_id(1), &DrainOptions::default());
    assert!(plan.moves[0].reason.ends_with("uncordon host2"), "{}", plan.moves[0].reason);

    let alone = cluster(vec![node(8, 4096)], vec![domain(1, 1, 512)]);
    let plan = plan_drain(&alone, &node_id(1), &DrainOptions::default());
    assert!(plan.moves[0].reason.starts_with("there is no other node; add a node"));
}

#[test]
fn a_failed_destination_is_the_last_choice_for_that_domain_only() {
    let view = cluster(
        vec![node(8, 4096), node(8, 4096), node(8, 8192)],
        vec![domain(1, 1, 512), domain(1, 1, 256), domain(2, 2, 1024)],
    );
    let first = plan_drain(&view, &node_id(1), &DrainOptions::default());
    assert_eq!(first.moves[0].to, Some(node_id(2)));
    let failed = BTreeMap::from([(domain_id(0), BTreeSet::from([node_id(2)]))]);
    let all = BTreeMap::from([(domain_id(0), BTreeSet::from([node_id(2), node_id(3)]))]);
    let last = plan_drain(&view, &node_id(1), &DrainOptions { failed: all, ..Default::default() });
    assert_eq!(last.moves[0].to, Some(node_id(2)));
    let again = plan_drain(&view, &node_id(1), &DrainOptions { failed, ..Default::default() });
    assert_eq!(again.moves[0].to, Some(node_id(3)));
    assert_eq!(again.moves[1].to, Some(node_id(2)));
}

/// Estimates follow the measured duration of recent migrations if those were slower.
#[test]
fn estimate_uses_recent_migration_times() {
    let time = |slower| {
        let vms = vec![domain(1, 1, 512), domain(1, 1, 512)];
        let view = ClusterView { slower, ..cluster(vec![node(8, 4096), node(8, 4096)], vms) };
        plan_drain(&view, &node_id(1), &DrainOptions::default()).expected_time.as_secs_f64()
    };
    assert!((time(0.5) - time(0.0)).abs() < 0.01);
    let alone = 1.0 + 512.0 * 1.2 * f64::from(1 << 20) / LINK_BYTES_PER_SECOND as f64;
    assert!((time(5.0) - alone * 5.0).abs() < 0.01, "{}", time(5.0));
}

/// A disk of 10 GiB over 1 Gbit/s is most of the time that a move takes.
#[test]
fn estimate_includes_local_disks() {
    let with = |disk_mib, mobility| {
        let vm = DomainView { mobility, ..with_data(domain(1, 1, 512), disk_mib) };
        let view = cluster(vec![with_pool(node(4, 4096), 0); 2], vec![vm]);
        plan_drain(&view, &node_id(1), &DrainOptions::default()).expected_time.as_secs_f64()
    };
    let sends = |mib: f64| 1.0 + mib * f64::from(1 << 20) / LINK_BYTES_PER_SECOND as f64;
    let near = |a: f64, b: f64| assert!((a - b).abs() < 0.01, "{a} {b}");
    near(with(0, Mobility::Live), sends(512.0 * 1.2));
    near(with(10_240, Mobility::Live), sends((512.0 + 10_240.0) * 1.2));
    // A stopped domain dirties nothing, so no data is resent.
    near(with(10_240, Mobility::Cold), sends(10_240.0));
    assert_eq!(with(0, Mobility::Cold), 0.0);
}

#[test]
fn parallelism_follows_the_link_and_the_processors() {
    let with = |vcpus, link_bytes_per_second| NodeView { link_bytes_per_second, ..node(vcpus, 1) };
    assert_eq!(parallel_moves(&with(256, 0)), 1);
    assert_eq!(parallel_moves(&with(256, 12_500_000)), 1);
    assert_eq!(parallel_moves(&with(256, LINK_BYTES_PER_SECOND)), 2);
    assert_eq!(parallel_moves(&with(256, 1_250_000_000)), PARALLEL_MOVES_MAX);
    // A single-core node supports only one migration at a time.
    assert_eq!(parallel_moves(&with(4, 1_250_000_000)), 1);
    assert_eq!(parallel_moves(&with(0, 1_250_000_000)), 1);
}

#[test]
fn an_uneven_cluster_without_contention_is_left_alone() {
    let busy = DomainView { load: cores(0.8), ..domain(1, 1, 256) };
    let plan = balance(&cluster(vec![node(8, 4096); 2], vec![busy; 2]), &BalanceOptions::default());
    assert!(plan.moves.is_empty());
    assert!(plan.remarks[0].ends_with("host1 is at 80 % of its CPU"), "{plan:?}");
}

/// Scale: 1,000 nodes and 10,000 domains: one node is emptied.
#[test]
fn ten_thousand_domains_are_planned() {
    let nodes: Vec<_> = (0..1000).map(|_| node(64, 65_536)).collect();
    let domains: Vec<_> = (0..10_000_usize).map(|n| domain(n % 1000 + 1, 2, 2048)).collect();
    let view = cluster(nodes, domains);
    let plan = plan_drain(&view, &node_id(1), &DrainOptions::default());
    assert_eq!(plan.moves.len(), 10);
    assert!(plan.moves.iter().all(|m| m.to.is_some()));
}

/// A cluster of six nodes in three racks, with domains 0 to 2 of group `db` on the first three.
fn racks() -> ClusterView {
    let mut view = cluster(vec![node(8, 8192); 6], (1..=3).map(|on| domain(on, 1, 256)).collect());
    for (n, node) in view.nodes.values_mut().enumerate() {
        let rack = ["a", "b", "c"][n / 2].to_owned();
        node.labels = Arc::new([("rack".to_owned(), rack)].into());
    }
    let at = |n: usize| (domain_id(n), BTreeSet::from([node_id(n + 1)]));
    view.groups = BTreeMap::from([("db".to_owned(), (0..3).map(at).collect())]);
    view
}

fn rules(domain: usize, labels: &[&str], groups: Vec<GroupRule>) -> Option<Arc<Rules>> {
    let node_labels = labels.iter().map(|label| (*label).to_owned()).collect();
    let rules = PlacementRules { node_labels, groups };
    Some(Arc::new(Rules { domain: Some(domain_id(domain)), rules, ..Rules::default() }))
}

#[test]
fn placement_rules_are_enforced_or_reported() {
    let view = racks();
    let needs = Resources { vcpus: 1, memory_bytes: 256 * MIB };
    let ask = |rules| place(&view, needs, &PlaceOptions { rules, ..Default::default() });
    let apart = GroupRule { group: "db".into(), ..GroupRule::default() };
    assert_eq!(ask(rules(9, &["rack=b"], vec![])).unwrap().node, node_id(3));
    assert_eq!(ask(rules(9, &[], vec![apart.clone()])).unwrap().node, node_id(4));
    // Anti-affinity ignores the domain's own location.
    assert_eq!(ask(rules(0, &[], vec![apart.clone()])).unwrap().node, node_id(1));
    let by_rack = GroupRule { node_label: "rack".into(), ..apart.clone() };
    assert_eq!(ask(rules(9, &[], vec![by_rack.clone()])).unwrap().node, node_id(5));

    let both = ask(rules(9, &["rack=a"], vec![by_rack.clone()])).unwrap_err().reasons();
    assert!(
        both.contains("host1: anti-affinity: domains/vm000 of group db is on a node with rack=a"),
        "{both}"
    );
    assert!(both.contains("host6: has no label rack=a"), "{both}");
    let soft = GroupRule { soft: true, ..by_rack };
    let placed = ask(rules(9, &["rack=a"], vec![soft])).unwrap();
    assert_eq!((placed.node, placed.violated.len()), (node_id(1), 1));

    let together = GroupRule { together: true, ..apart };
    let none = ask(rules(9, &[], vec![together.clone()])).unwrap_err().reasons();
    assert!(none.contains("of group db is not on this node"), "they are not together: {none}");
    let mut view = racks();
    view.groups.get_mut("db").unwrap().retain(|id, _| *id == domain_id(2));
    let options = PlaceOptions { rules: rules(9, &[], vec![together]), ..Default::default() };
    assert_eq!(place(&view, needs, &options).unwrap().node, node_id(3));
}

/// When several domains of a group leave a node, each respects the planned destinations of the
/// others.
#[test]
fn drain_respects_anti_affinity() {
    let apart = GroupRule { group: "web".into(), ..GroupRule::default() };
    let mut view = cluster(vec![node(8, 8192); 4], vec![domain(1, 1, 256); 4]);
    for n in 0..4 {
        view.domains.get_mut(&domain_id(n)).unwrap().rules = rules(n, &[], vec![apart.clone()]);
    }
    let at = |n| (domain_id(n), BTreeSet::from([node_id(1)]));
    view.groups = BTreeMap::from([("web".to_owned(), (0..4).map(at).collect())]);
    let plan = plan_drain(&view, &node_id(1), &DrainOptions::default());
    let to: BTreeSet<_> = plan.moves.iter().filter_map(|line| line.to.clone()).collect();
    assert_eq!(to.len(), 3);
    let left: Vec<_> = plan.moves.iter().filter(|line| line.to.is_none()).collect();
    assert_eq!(left.len(), 1);
    assert!(left[0].reason.contains("of group web is on this node"), "{}", left[0].reason);
}

/// Adds a thin pool of a million MiB, with this share used.
fn with_pool(node: NodeView, used_percent: u64) -> NodeView {
    let (size_bytes, used_bytes) = (1_000_000 * MIB, used_percent * 10_000 * MIB);
    let pool = PoolView { capacity_bytes: 1 << 50, size_bytes, used_bytes, ..PoolView::default() };
    NodeView { pools: BTreeMap::from([("ssd".to_owned(), pool)]), ..node }
}

fn with_data(domain: DomainView, mib: u64) -> DomainView {
    let disks = PoolNeeds::from([("ssd".to_owned(), mib * MIB)]);
    DomainView { data: disks.clone(), disks, ..domain }
}

#[test]
fn a_balance_moves_what_is_cheap_to_move_or_explains_why_not() {
    let busy = |mib| DomainView { load: cores(1.2), ..with_data(domain(1, 2, 1024), mib) };
    let nodes = || vec![with_pool(node(8, 8192), 0); 2];
    let view = cluster(nodes(), vec![busy(800_000), busy(1024)]);
    let plan = balance(&view, &BalanceOptions::default());
    assert_eq!((plan.moves.len(), &plan.moves[0].domain), (1, &domain_id(1)), "{plan:?}");
    assert_eq!(
        plan.moves[0].reason,
        "host1 is at 120 % of its CPU: this lowers it to 60 %, and raises host2 from 0 % to 60 %; \
         copies 2 GiB"
    );
    let remark = |view: &ClusterView, options| balance(view, &options).remarks.join("\n");
    let rests = view.domains.keys().cloned().collect();
    assert_eq!(
        remark(&view, BalanceOptions { rests, ..BalanceOptions::default() }),
        "host1 is at 120 % of its CPU, but no migration would help. vm000, vm001: migrated recently"
    );
    let mut full = view;
    full.nodes.get_mut(&node_id(2)).unwrap().cordoned = true;
    assert!(remark(&full, BalanceOptions::default()).ends_with("(host2: cordoned)"));
    full.nodes.insert(node_id(2), with_pool(node(8, 8192), 85));
    assert!(remark(&full, BalanceOptions::default()).contains("would overfill pool ssd"));
    full.nodes.get_mut(&node_id(2)).unwrap().load.measured = cores(1.5);
    assert!(remark(&full, BalanceOptions::default()).ends_with("would become too busy"));
}

#[test]
fn idle_domains_do_not_move_for_a_busy_one_that_cannot() {
    let pinned = Mobility::Fixed("its policy is STAY".into());
    let mut domains = vec![DomainView { load: cores(0.01), ..domain(1, 1, 64) }; 20];
    domains.push(DomainView { load: cores(16.0), mobility: pinned, ..domain(1, 16, 64) });
    let plan = balance(&cluster(vec![node(64, 8192); 2], domains), &BalanceOptions::default());
    assert!(plan.moves.is_empty());
    let expected =
        "vm020: cannot be migrated now (its policy is STAY). vm000, vm001 and 18 more: too idle";
    assert!(plan.remarks[0].contains(expected), "{plan:?}");
}

#[test]
fn a_long_copy_needs_contention_that_has_lasted_as_long() {
    let busy = DomainView { load: cores(1.2), ..with_data(domain(1, 2, 1024), 100_000) };
    let mut view = cluster(vec![with_pool(node(8, 8192), 0); 2], vec![busy; 2]);
    let options = BalanceOptions { needs_lasting: true, ..BalanceOptions::default() };
    let moves = [5, 10, 20].map(|minutes| {
        view.nodes.get_mut(&node_id(1)).unwrap().load.contended_for = Duration::from_mins(minutes);
        balance(&view, &options).moves.len()
    });
    assert_eq!(moves, [0, 0, 1]);
}

#[test]
fn a_saturated_uplink_is_relieved_by_its_senders() {
    let sends = |bytes| MeasuredLoad { now: Demand([0.1, bytes]), usual: Demand([0.1, bytes]) };
    let domains =
        [1e6, 60e6, 60e6].map(|bytes| DomainView { load: sends(bytes), ..domain(1, 1, 64) });
    let mut view = cluster(vec![node(64, 8192); 2], domains.to_vec());
    view.nodes.values_mut().for_each(|node| node.load.capacity.0[1] = 125e6);
    let plan = balance(&view, &BalanceOptions::default());
    assert_eq!(Vec::from_iter(plan.moves.iter().map(|line| &line.domain)), [&domain_id(1)]);
    assert!(plan.moves[0].reason.starts_with("host1 is at 97 % of its uplink"), "{plan:?}");
}

/// Domains 0 and 1 must stay together, and domain 2 is free.
fn with_pair(nodes: Vec<NodeView>) -> ClusterView {
    let together = GroupRule { group: "pair".into(), together: true, ..GroupRule::default() };
    let member = |n| DomainView {
        rules: rules(n, &[], vec![together.clone()]),
        load: cores(0.5),
        ..domain(1, 1, 1024)
    };
    let other = DomainView { load: cores(1.2), ..domain(1, 1, 1536) };
    let mut view = cluster(nodes, vec![member(0), member(1), other]);
    let at = |n| (domain_id(n), BTreeSet::from([node_id(1)]));
    view.groups = BTreeMap::from([("pair".to_owned(), (0..2).map(at).collect())]);
    view
}

#[test]
fn an_affinity_group_is_drained_to_one_node_or_not_at_all() {
    let destinations = |view: &ClusterView| {
        let mut moves = plan_drain(view, &node_id(1), &DrainOptions::default()).moves;
        moves.sort_by(|a, b| a.domain.cmp(&b.domain));
        (Vec::from_iter(moves.iter().map(|line| line.to.clone())), moves.remove(0).reason)
    };
    // Either member by itself would fit host2 best.
    let mut view = with_pair(vec![node(8, 8192), node(8, 2600), node(8, 8192)]);
    let (to, reason) = destinations(&view);
    assert_eq!(to, [3, 3, 2].map(|n| Some(node_id(n))));
    assert!(reason.ends_with("moves together with domains/vm001"), "{reason}");
    view.domains.get_mut(&domain_id(1)).unwrap().mobility = Mobility::Fixed("STAY".into());
    let (to, reason) = destinations(&view);
    assert_eq!(to, [None, None, Some(node_id(2))]);
    assert_eq!(reason, "must move together with domains/vm001: STAY");
}

#[test]
fn a_balance_moves_groups_and_failover_networks_whole() {
    let moved = |view: &ClusterView| {
        let rests = BTreeSet::from([domain_id(2)]);
        let plan = balance(view, &BalanceOptions { moves_max: 1, rests, ..Default::default() });
        Vec::from_iter(plan.moves.into_iter().map(|line| (line.domain, line.to)))
    };
    let mut view = with_pair(vec![node(8, 8192); 3]);
    let both = [0, 1].map(|n| (domain_id(n), node_id(2)));
    assert_eq!(moved(&view), both);
    for follow in [true, false] {
        for domain in view.domains.values_mut().take(2) {
            domain.rules = None;
            domain.subnets =
                Some(SubnetAffinity { network: "net".into(), follow, nodes: Vec::new() });
        }
        assert_eq!(moved(&view), if follow { &both[..] } else { &[] });
    }
}

#[test]
fn placement_prefers_calm_nodes_and_then_the_image() {
    let mut view = cluster(vec![node(8, 4096); 3], vec![domain(1, 1, 256), domain(2, 4, 2048)]);
    let ask = |view: &ClusterView, image: &[&str]| {
        let with_image = image.iter().map(|id| (*id).to_owned()).collect();
        let options = PlaceOptions { with_image, ..PlaceOptions::default() };
        place(view, Resources::default(), &options).unwrap().node
    };
    assert_eq!([ask(&view, &[]), ask(&view, &["host3"])], [2, 3].map(node_id));
    // Spreading accepts only a slightly fuller node for the image.
    view.strategy = Strategy::Spread;
    assert_eq!([ask(&view, &["host1"]), ask(&view, &["host2"])], [1, 3].map(node_id));
    view.strategy = Strategy::BestFit;
    view.nodes.get_mut(&node_id(2)).unwrap().load.measured = cores(1.9);
    assert_eq!(ask(&view, &["host2"]), node_id(1));
    view.nodes.get_mut(&node_id(1)).unwrap().load.stalls_on = Some("I/O");
    assert_eq!(ask(&view, &[]), node_id(3));
}

#[test]
fn a_drain_reserves_the_real_space_of_its_data() {
    let nodes = vec![with_pool(node(8, 8192), 0), with_pool(node(8, 8192), 50)];
    let view = cluster(nodes, vec![with_data(domain(1, 1, 256), 250_000); 2]);
    let moves = plan_drain(&view, &node_id(1), &DrainOptions::default()).moves;
    assert_eq!([&moves[0].to, &moves[1].to], [&Some(node_id(2)), &None]);
    assert!(moves[1].reason.contains("of data would overfill pool ssd"), "{}", moves[1].reason);
}
