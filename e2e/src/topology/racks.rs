//! Two rack routers and a spine, with the BIRD configurations of `integrations/bird`.

use std::fmt::Write as _;
use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::Command;

use super::uplink::{self, Uplink};
use super::{ALL_BLOCKS, CLIENT, CLIENT_V6, TIMEOUT, add_client_addresses, integration};
use crate::lab::ROUTERS;
use crate::process::{run, start_detached, wait_for};
use crate::ssh::quote;
use crate::switch::Segment;
use crate::{Cluster, Error, Lab, Result, paths};

/// The spine's AS number. A rack's is higher by the rack's number.
const SITE_AS: u32 = 65000;
const NODE_AS: u32 = 65100;
const RACKS: [u8; 2] = [1, 2];

pub(super) fn build(cluster: &Cluster) -> Result<()> {
    let lab = cluster.lab();
    let package = run(Command::new(paths::source_dir()?.join("scripts/tool")).arg("bird2"))?;
    let programs = Path::new(package.trim_end()).join("usr/sbin");
    connect_routers(lab)?;
    let uplinks: Vec<Uplink> = (1..=lab.hosts()?.len()).map(Uplink::in_rack).collect();
    start_bird(lab, &programs, "spine", &spine_config()?)?;
    for rack in RACKS {
        start_bird(lab, &programs, &format!("rack{rack}"), &rack_config(rack, &uplinks)?)?;
    }
    lab.on_each_host(|number, _| connect_host(cluster, Uplink::in_rack(number)))?;
    for rack in RACKS {
        let peers = 1 + uplinks.iter().filter(|uplink| uplink.rack == rack).count();
        wait_for(&format!("the BGP sessions of rack{rack}"), TIMEOUT, || {
            let socket = paths::run_dir(lab.name()).join(format!("rack{rack}.ctl"));
            let mut birdc = Command::new(programs.join("birdcl"));
            let shown = run(birdc.arg("-s").arg(socket).args(["show", "protocols"]))?;
            Ok((shown.matches("Established").count() == 2 * peers).then_some(()))
        })?;
    }
    Ok(())
}

/// The number of the rack to which the spine sends an address, if it has a route for it.
pub fn rack_in_use(lab: &Lab, address: Ipv4Addr) -> Result<Option<u8>> {
    let route = lab.router("spine").shell(&format!("ip route show {address}"))?;
    Ok(RACKS.into_iter().find(|rack| route.contains(&format!("dev down{rack}"))))
}

fn connect_routers(lab: &Lab) -> Result<()> {
    for router in ROUTERS.map(|name| lab.router(name)) {
        router.create()?;
        router.shell(
            "cd /proc/sys/net; echo 1 > ipv4/ip_forward; echo 1 > ipv6/conf/all/forwarding; \
             echo 0 > ipv6/conf/default/accept_dad",
        )?;
    }
    let (client, spine) = (lab.netns(), lab.router("spine"));
    // Link 0 leads to the client, and the others to the racks.
    let end = |link: u8, device: &str, last: u8| {
        format!(
            "ip address add 10.81.{link}.{last}/24 dev {device}; \
             ip address add fd81:{link}::{last}/64 dev {device} nodad; ip link set dev {device} up"
        )
    };
    let connect = |link: u8, namespace: &str| {
        let pair = format!("ip link add down{link} type veth peer name spine netns {namespace}");
        spine.shell(&format!("{pair}; {}", end(link, &format!("down{link}"), 1)))
    };
    let [blocks, blocks_v6] = ALL_BLOCKS;
    add_client_addresses(lab)?;
    connect(0, client.name())?;
    client.shell(&format!(
        "{}; ip route add 10.80.0.0/15 via 10.81.0.1; ip route add fd80::/15 via fd81::1; \
         ip route add {blocks} via 10.81.0.1 src {CLIENT}; \
         ip route add {blocks_v6} via fd81::1 src {CLIENT_V6}",
        end(0, "spine", 2)
    ))?;
    spine.shell(&format!(
        "ip route add {CLIENT} via 10.81.0.2; ip route add {CLIENT_V6} via fd81::2"
    ))?;
    for (rack, tap) in RACKS.into_iter().zip(Segment::RACKS.map(Segment::tap)) {
        let (router, (ipv4, ipv6)) = (lab.router(&format!("rack{rack}")), uplink::router(rack));
        connect(rack, router.name())?;
        client.ip(&["link", "set", tap, "netns", router.name()])?;
        router.shell(&format!(
            "{}; ip route add default via 10.81.{rack}.1; ip route add ::/0 via fd81:{rack}::1; \
             ip address add {ipv4}/24 dev {tap}; ip address add {ipv6}/64 dev {tap} nodad; \
             ip link set {tap} up",
            end(rack, "spine", 2)
        ))?;
    }
    Ok(())
}

/// The definitions that nodes and routers have in common.
fn definitions(router_id: Ipv4Addr, rack: u8) -> String {
    let ([blocks, blocks_v6], router_as) = (ALL_BLOCKS, SITE_AS + u32::from(rack));
    format!(
        "router id {router_id};\ndefine SITE_AS = {SITE_AS};\ndefine ROUTER_AS = {router_as};\n\
         define SUBNETS_V4 = [ {blocks}+ ];\ndefine SUBNETS_V6 = [ {blocks_v6}+ ];\n"
    )
}

fn router_config(rack: u8) -> Result<String> {
    let (definitions, fabric) = (definitions(uplink::router(rack).0, rack), "bird/fabric.conf");
    Ok(format!("{definitions}log stderr all;\ninclude \"{}\";\n", integration(fabric)?.display()))
}

/// Adds an IPv4 and an IPv6 session, from one of the templates in `fabric.conf`.
fn add_peer(config: &mut String, name: &str, template: &str, addresses: [String; 2], number: u32) {
    for (version, address) in [4, 6].into_iter().zip(addresses) {
        let _ = writeln!(
            config,
            "protocol bgp {name}_v{version} from {template}{version} \
             {{ neighbor {address} as {number}; }}"
        );
    }
}

fn spine_config() -> Result<String> {
    let mut config = router_config(0)?;
    for rack in RACKS {
        let addresses = [format!("10.81.{rack}.2"), format!("fd81:{rack}::2")];
        let number = SITE_AS + u32::from(rack);
        add_peer(&mut config, &format!("rack{rack}"), "fabric", addresses, number);
    }
    Ok(config)
}

fn rack_config(rack: u8, uplinks: &[Uplink]) -> Result<String> {
    let mut config = router_config(rack)?;
    config.push_str("protocol direct rack { ipv4; ipv6; interface \"rack*\"; }\n");
    let spine = [format!("10.81.{rack}.1"), format!("fd81:{rack}::1")];
    add_peer(&mut config, "spine", "fabric", spine, SITE_AS);
    for uplink in uplinks.iter().filter(|uplink| uplink.rack == rack) {
        let (ipv4, ipv6) = uplink.addresses();
        let addresses = [ipv4.to_string(), ipv6.to_string()];
        add_peer(&mut config, &uplink.host(), "node", addresses, NODE_AS);
    }
    Ok(config)
}

fn start_bird(lab: &Lab, programs: &Path, router: &str, config: &str) -> Result<()> {
    let file = |extension: &str| paths::run_dir(lab.name()).join(format!("{router}.{extension}"));
    fs::write(file("conf"), config).map_err(Error::io("cannot write", file("conf")))?;
    run(Command::new(programs.join("bird")).args(["-p", "-c"]).arg(file("conf")))?;
    let mut bird = lab.router(router).command(programs.join("bird"))?;
    bird.args(["-f", "-c"]).arg(file("conf")).arg("-s").arg(file("ctl"));
    start_detached(bird, &file("log")).map(drop)
}

/// Installs BIRD's files as the manual says.
fn connect_host(cluster: &Cluster, uplink: Uplink) -> Result<()> {
    uplink.connect(cluster, "")?;
    let ssh = cluster.lab().ssh(&uplink.host())?;
    ssh.push(&integration("bird/bird.conf")?, "/etc/bird/bird.conf")?;
    let drop_in = "/etc/systemd/system/bird.service.d/graceful-restart.conf";
    ssh.push(&integration("bird/graceful-restart.conf")?, drop_in)?;
    let (router, router_v6) = uplink::router(uplink.rack);
    let site = format!(
        "{}define NODE_AS = {NODE_AS};\n\
         define ROUTER_V4 = {router};\ndefine ROUTER_V6 = {router_v6};\n",
        definitions(uplink.addresses().0, uplink.rack)
    );
    ssh.run(&format!(
        "set -e; cd /etc/bird; printf %s {} > drover-site.conf; chmod a+r *.conf; \
         echo BIRD_ARGS=-R >> envvars; systemctl daemon-reload; systemctl start bird",
        quote(&site)
    ))
    .map(drop)
}
