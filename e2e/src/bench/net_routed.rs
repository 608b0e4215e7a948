//! Compares the TCP throughput of a routed guest with that of a bridged one.
//!
//! Each guest has a host of its own, with the agent's filter rules. The client is on this machine,
//! one hop from both, and measures them in alternating order.

use serde_json::{Map, Value};

use super::net::received_bits;
use super::routing::{BLOCK, boot, in_cluster};
use super::stats::{Spread, heading, row};
use crate::guests::Guest;
use crate::topology::{Landlord, Topology};
use crate::{Cluster, Result, image, paths, tools};

/// Names, and iperf3's flags.
const WORKLOADS: [(&str, &str); 2] = [("tcp_in_mbit_s", ""), ("tcp_out_mbit_s", "--reverse")];

pub(super) fn measure(name: &str, [warm_up, runs]: [u32; 2]) -> Result<()> {
    let line = in_cluster(name, 2, |cluster| {
        let iperf =
            tools::unpack_iperf(&image::ensure_fio()?, &paths::disk_dir(name).join("tools"))?;
        let guests = start_guests(cluster)?;
        let mut line = Map::from_iter([("bench".to_owned(), "net-routed".into())]);
        println!("{}", heading());
        for (work, flags) in WORKLOADS {
            let mut pairs = Vec::new();
            for round in 0..warm_up + runs {
                let mut pair = [0.0; 2];
                for side in if round % 2 == 0 { [0, 1] } else { [1, 0] } {
                    let address = guests[side].address();
                    cluster.lab().netns().run(|| tools::wait_for_iperf(address))?;
                    let bits = || received_bits(&iperf, address, 1, flags);
                    pair[side] = cluster.lab().netns().run(bits)? / 1e6;
                }
                pairs.extend((round >= warm_up).then_some(pair));
            }
            let ratio = Spread::of(pairs.iter().map(|[routed, bridged]| routed / bridged));
            println!("{work}");
            for (side, label) in ["  routed", "  bridged"].into_iter().enumerate() {
                println!("{}", row(label, &Spread::of(pairs.iter().map(|pair| pair[side]))));
            }
            println!("{}", row("  ratio, above 1: better", &ratio));
            line.insert(format!("routed_{work}_ratio"), ratio.json());
        }
        Ok(line)
    })?;
    println!("{}", Value::from(line));
    Ok(())
}

/// The routed guest and the bridged one, each with an iperf3 server.
fn start_guests(cluster: &Cluster) -> Result<[Guest; 2]> {
    let lab = cluster.lab();
    Landlord::start(lab)?.connect(cluster, 1)?;
    Topology::Rented.create_network(cluster, BLOCK, "host1")?;
    lab.on_each_host(|_, host| tools::install(&lab.ssh(host)?))?;
    let guests = [BLOCK.guest("routed", 1), Guest::with_busybox("bridged", 11)]
        .map(|guest| Guest { memory_mib: 256, initramfs: tools::INITRAMFS, ..guest });
    boot(cluster, &[(&guests[0], "host1", ""), (&guests[1], "host2", "")])?;
    lab.netns().run(|| guests.iter().try_for_each(|guest| tools::serve_iperf(guest.address())))?;
    Ok(guests)
}
