//! Text output for a node's contention. Values that the node does not report are omitted.

use drover_proto::v1::{Contention, Node};

use super::{Page, cores};

/// The node list shows pressures from this percentage on. Any busy host has a little.
const PRESSURE_SHOWN_MIN: f64 = 5.0;
/// The node list shows the uplink's use from this percentage on.
const UPLINK_SHOWN_MIN: f64 = 70.0;

fn of(node: &Node) -> Contention {
    node.usage.and_then(|usage| usage.contention).unwrap_or_default()
}

/// The time that the node's vCPUs wait for a core.
pub(super) fn cpu_wait(node: &Node) -> String {
    of(node).cpu_wait_millicores.map_or_else(|| "-".to_owned(), cores)
}

/// The other resources that are noticeably short, such as `io 31 %, uplink 95 %`.
pub(super) fn notable_pressures(node: &Node) -> String {
    let contention = of(node);
    let busier = contention.uplink_rx_bytes_per_second.max(contention.uplink_tx_bytes_per_second);
    let uplink = busier.zip(contention.uplink_bytes_per_second.filter(|speed| *speed > 0));
    let uplink = uplink.map(|(used, speed)| 100.0 * used as f64 / speed as f64);
    let [memory, io] = pressures(&contention, PRESSURE_SHOWN_MIN);
    join([memory, io, percentage("uplink", uplink, UPLINK_SHOWN_MIN)])
}

/// Adds all values to the node's page.
pub(super) fn lines(page: &mut Page, node: &Node) {
    let contention = of(node);
    let rate = |bytes: Option<u64>, label| {
        bytes.map(|bytes| format!("{:.0} Mbit/s {label}", bytes as f64 * 8.0 / 1e6))
    };
    page.line("cpu wait", &cpu_wait(node));
    page.line("pressure", &join(pressures(&contention, 0.0)));
    let traffic = [
        rate(contention.uplink_rx_bytes_per_second, "in"),
        rate(contention.uplink_tx_bytes_per_second, "out"),
        rate(contention.uplink_bytes_per_second, "link speed"),
    ];
    page.line("traffic", &join(traffic));
}

fn pressures(contention: &Contention, min: f64) -> [Option<String>; 2] {
    [("memory", contention.memory_pressure_percent), ("io", contention.io_pressure_percent)]
        .map(|(label, percent)| percentage(label, percent.map(f64::from), min))
}

fn percentage(label: &str, percent: Option<f64>, min: f64) -> Option<String> {
    percent.filter(|percent| *percent >= min).map(|percent| format!("{label} {percent:.0} %"))
}

fn join(parts: impl IntoIterator<Item = Option<String>>) -> String {
    Vec::from_iter(parts.into_iter().flatten()).join(", ")
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use drover_proto::v1::NodeUsage;

    use super::super::{node, nodes};
    use super::*;

    #[test]
    fn contention_is_shown_as_far_as_it_is_reported() {
        let with = |contention| Node {
            usage: Some(NodeUsage { contention, ..NodeUsage::default() }),
            ..Node::default()
        };
        let busy = with(Some(Contention {
            cpu_wait_millicores: Some(2500),
            memory_pressure_percent: Some(0.2),
            io_pressure_percent: Some(31.2),
            uplink_rx_bytes_per_second: Some(1_000_000),
            uplink_tx_bytes_per_second: Some(118_750_000),
            uplink_bytes_per_second: Some(125_000_000),
        }));
        let (old, now) = (with(None), SystemTime::now());
        let page = node(&busy, now);
        let expected = "cpu wait      2.50 cores\n\
                        pressure      memory 0 %, io 31 %\n\
                        traffic       8 Mbit/s in, 950 Mbit/s out, 1000 Mbit/s link speed\n";
        assert!(page.contains(expected), "{page}");
        assert_eq!(notable_pressures(&busy), "io 31 %, uplink 95 %");
        let list = nodes(&[busy], now);
        assert!(list.contains("2.50 cores") && list.contains("PRESSURE"), "{list}");

        let page = node(&old, now);
        assert!(["wait", "pressure", "traffic"].iter().all(|word| !page.contains(word)), "{page}");
        assert_eq!(cpu_wait(&old), "-");
        assert!(!nodes(&[old], now).contains("PRESSURE"));
    }
}
