//! The agent's routes and rules, in network namespaces.

use std::path::Path;

use super::{Bench, Part, ratios};
use crate::Result;

pub(super) fn routed(bench: &mut Bench) -> Result<()> {
    let title = "One TCP stream through the agent's rules, with segmentation offload. Both ends and the\n\
                 node share two cores. Leaves out the tap, vhost-net and the network card.";
    let rounds = bench.alternate(
        title,
        [
            ("routed", &|| bench.sample("bench_network", "tcp --routed")),
            ("bridged", &|| bench.sample("bench_network", "tcp")),
        ],
    )?;
    let [into, out] = ["in_gbit", "out_gbit"].map(|figure| ratios(&rounds, figure, [0, 1]));
    bench.record("routed_in_ratio", "in, routed / bridged", into.clone());
    bench.record("routed_out_ratio", "out, routed / bridged", out.clone());
    bench.record("routed_ratio", "both, routed / bridged", [into, out].concat());
    Ok(())
}

pub(super) fn nat(bench: &mut Bench) -> Result<()> {
    let mut all = Vec::new();
    for (key, stream, flag) in [
        ("nat_forwarded_ratio", "to a forwarded port", ""),
        ("nat_outgoing_ratio", "that the guest opens", "--outgoing"),
    ] {
        let title = format!("One TCP stream {stream}, through NAT and through the routed rules.");
        let tcp = |nat: &str| bench.sample("bench_network", &format!("tcp --routed {flag} {nat}"));
        let rounds =
            bench.alternate(&title, [("NAT", &|| tcp("--nat")), ("routed", &|| tcp(""))])?;
        let both = ["in_gbit", "out_gbit"].map(|figure| ratios(&rounds, figure, [0, 1])).concat();
        all.extend_from_slice(&both);
        bench.record(key, "both, NAT / routed", both);
    }
    bench.record("nat_ratio", "all, NAT / routed", all);
    Ok(())
}

pub(super) fn connect(bench: &mut Bench) -> Result<()> {
    for (key, with, flag) in [
        ("connect_ratio", "anti-spoofing", ""),
        ("connect_rules_ratio", "a provider rule", "--provider-rule"),
    ] {
        let title = format!(
            "Connect one more routed domain, each with {with}. Leaves out its volumes and VMM."
        );
        let beside = |count: u32| bench.sample("bench_network", &format!("connect {count} {flag}"));
        let rounds = bench
            .alternate_slow(&title, [("1,000:", &|| beside(1000)), ("10:", &|| beside(10))])?;
        bench.record(key, "time, 1,000 / 10", ratios(&rounds, "ms", [0, 1]));
    }
    Ok(())
}

/// Compares a part's cost with that of another version, whose programs are in the folder `other`.
pub(super) fn against(bench: &mut Bench, part: Part, other: &Path) -> Result<()> {
    let cases: &[&str] = match part {
        Part::Routed => &["tcp", "tcp --routed"],
        Part::Nat => &["tcp --routed --nat", "tcp --routed --nat --outgoing"],
        Part::Connect => &["connect 1000", "connect 1000 --provider-rule"],
        _ => &[],
    };
    for case in cases {
        let this = || bench.sample("bench_network", case);
        let other = || bench.sample_of("env", &other.join("bench_network"), case);
        let rounds = bench.alternate(case, [("this", &this), ("other", &other)])?;
        let costs = match part {
            Part::Connect => ratios(&rounds, "ms", [0, 1]),
            _ => ["in_gbit", "out_gbit"].map(|rate| ratios(&rounds, rate, [1, 0])).concat(),
        };
        bench.record(case, "time, this / other", costs);
    }
    Ok(())
}
