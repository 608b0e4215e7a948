//! Text output for nodes.

use std::time::SystemTime;

use drover_proto::v1::{CpuFeatureWord, CpuFeatures, DrainState, Node, NodeCapacity, NodeState};
use drover_types::format_size;

use super::{Page, contention, cores, with_reason};
use crate::out::{
    human::{age, enum_name, or_dash, short},
    table::Table,
};

/// The nodes with their state and capacity.
pub(crate) fn nodes(nodes: &[Node], now: SystemTime) -> String {
    let mut table = Table::new(&[
        "NAME", "STATE", "DOMAINS", "VCPUS", "MEMORY", "CPU", "CPU WAIT", "ADDRESS", "AGE",
    ]);
    for node in nodes {
        let (reserved, capacity) = allocation(node);
        table.row(vec![
            short(&node.name).to_owned(),
            node_state(node),
            node.domain_count.to_string(),
            format!("{} / {}", reserved.vcpus, capacity.vcpus),
            format!(
                "{} / {}",
                format_size(reserved.memory_bytes),
                format_size(capacity.memory_bytes)
            ),
            node.usage.as_ref().map_or_else(|| "-".to_owned(), |u| cores(u.cpu_millicores)),
            contention::cpu_wait(node),
            or_dash(&node.address),
            age(node.register_time.as_ref(), now),
        ]);
    }
    table.optional_column("PRESSURE", nodes.iter().map(contention::notable_pressures));
    table.render()
}

fn allocation(node: &Node) -> (NodeCapacity, NodeCapacity) {
    (node.reserved.unwrap_or_default(), node.capacity.unwrap_or_default())
}

/// The node's state with any qualifiers, such as `ready, draining`.
fn node_state(node: &Node) -> String {
    let mut states = vec![enum_name(node.state().as_str_name(), "NODE_STATE_")];
    if !node.fault.is_empty() {
        states.push("impaired".to_owned());
    }
    match node.drain_state() {
        DrainState::Unspecified if node.cordoned => states.push("cordoned".to_owned()),
        DrainState::Unspecified => {}
        DrainState::Incomplete => states.push("drain incomplete".to_owned()),
        drain => states.push(enum_name(drain.as_str_name(), "DRAIN_STATE_")),
    }
    if node.in_maintenance {
        states.push("in maintenance".to_owned());
    }
    states.join(", ")
}

/// One node.
pub(crate) fn node(node: &Node, now: SystemTime) -> String {
    let (reserved, capacity) = allocation(node);
    let mut page = Page::default();
    page.line("node", short(&node.name));
    page.line("state", &with_reason(&node_state(node), &node.state_reason));
    if node.state() == NodeState::Lost {
        page.line("lost", &format!("{} ago", age(node.state_time.as_ref(), now)));
    }
    page.line("domains", &node.domain_count.to_string());
    page.line("vcpus", &format!("{} of {} allocated", reserved.vcpus, capacity.vcpus));
    page.line(
        "memory",
        &format!(
            "{} of {} allocated",
            format_size(reserved.memory_bytes),
            format_size(capacity.memory_bytes)
        ),
    );
    if let Some(usage) = &node.usage {
        let memory = format_size(usage.memory_used_bytes);
        page.line("usage", &format!("{}, {memory}", cores(usage.cpu_millicores)));
    }
    contention::lines(&mut page, node);
    if let Some(cpu) = &node.cpu {
        page.line("cpu", &format!("{}, {}", cpu.vendor, level(cpu)));
    }
    if let Some(cpu) = &node.cpu_model {
        let scaling = if cpu.tsc_scaling { "with" } else { "without" };
        page.line("tsc", &format!("{} MHz, {scaling} scaling", cpu.tsc_khz / 1000));
        if let Some(pvm) = cpu.paravirtual {
            let (msrs, range) = (pvm.msrs, pvm.address_range);
            page.line("paravirtual", &format!("PVM interface {msrs:#x}, address range {range:#x}"));
        }
    }
    if node.machine_version != 0 {
        page.line("machines", &format!("up to version {}", node.machine_version));
    }
    if node.copy_bandwidth_max != 0 {
        page.line("copies", &format!("at most {}/s", format_size(node.copy_bandwidth_max)));
    }
    for (key, value) in &node.labels {
        page.line("label", &format!("{key}={value}"));
    }
    page.line("address", &node.address);
    page.line("uplinks", &node.uplinks.join(" "));
    page.line("agent", &node.agent_version);
    page.line("kernel", &node.kernel_version);
    let migrations = match (node.encrypts_migrations, node.allows_unencrypted_migrations) {
        (true, _) => "encrypted",
        (_, true) => "not encrypted, unless the other node requires it",
        _ => "cannot be encrypted",
    };
    page.line("migrations", migrations);
    page.line("registered", &format!("{} ago", age(node.register_time.as_ref(), now)));
    page.line("uid", &node.uid);
    page.text
}

/// The highest x86-64 microarchitecture level that the CPU supports (x86-64 psABI, 3.1.1).
fn level(cpu: &CpuFeatures) -> &'static str {
    /// Leaf, register, and bits that a level needs.
    type Needs = &'static [(u32, u32, u32)];
    const LEVELS: [(&str, Needs); 3] = [
        (
            "x86-64-v2",
            &[(1, 2, 1 | 1 << 9 | 1 << 13 | 1 << 19 | 1 << 20 | 1 << 23), (0x8000_0001, 2, 1)],
        ),
        (
            "x86-64-v3",
            &[
                (1, 2, 1 << 12 | 1 << 22 | 1 << 28 | 1 << 29),
                (7, 1, 1 << 3 | 1 << 5 | 1 << 8),
                (0x8000_0001, 2, 1 << 5),
            ],
        ),
        ("x86-64-v4", &[(7, 1, 1 << 16 | 1 << 17 | 1 << 28 | 1 << 30 | 1 << 31)]),
    ];
    let has = |(leaf, register, bits): &(u32, u32, u32)| {
        let here = |word: &&CpuFeatureWord| {
            (word.leaf, word.subleaf, word.register) == (*leaf, 0, *register)
        };
        cpu.words.iter().find(here).is_some_and(|word| word.bits & bits == *bits)
    };
    let reached = LEVELS.iter().take_while(|(_, needs)| needs.iter().all(has));
    reached.last().map_or("x86-64-v1", |(name, _)| name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_level_needs_all_below_it() {
        let word = |leaf, register, bits| CpuFeatureWord { leaf, subleaf: 0, register, bits };
        let mut cpu = CpuFeatures {
            vendor: "AuthenticAMD".to_owned(),
            words: vec![word(1, 2, u32::MAX), word(7, 1, u32::MAX), word(0x8000_0001, 2, 1)],
            ..Default::default()
        };
        assert_eq!(level(&cpu), "x86-64-v2");
        cpu.words[2].bits = 1 | 1 << 5;
        assert_eq!(level(&cpu), "x86-64-v4");
        cpu.words[0].bits = 0;
        assert_eq!(level(&cpu), "x86-64-v1");
    }

    #[test]
    fn node_state_includes_all_qualifiers() {
        let mut it = Node { name: "nodes/host1".to_owned(), cordoned: true, ..Node::default() };
        it.set_state(NodeState::Ready);
        assert_eq!(node_state(&it), "ready, cordoned");
        it.set_drain_state(DrainState::Draining);
        assert_eq!(node_state(&it), "ready, draining");
    }
}
