//! A network in a VLAN, with DHCP and provider rules.

use drover_e2e::guests::Guest;
use drover_e2e::process::wait_for;
use drover_e2e::{Result, tools};

use crate::ensure;
use crate::scenario::{Scenario, scenario};
use crate::world::{TIMEOUT, World};

pub(crate) const SCENARIOS: &[Scenario] =
    &[scenario!(dhcp_and_provider_rules_follow_a_migration).long()];

const HOSTS: [&str; 2] = ["host1", "host2"];
const LEASE: &str = "ip link set eth1 up; udhcpc -i eth1 -f -n -q -t 5 -T 2 -s /bin/true 2>&1";
const PING: &str = "ping -c 1 -W 2 10.100.0.3 >/dev/null && echo yes || echo no";

fn dhcp_and_provider_rules_follow_a_migration(world: &mut World) -> Result<()> {
    let (vpsctl, netns) = (world.vpsctl(), world.lab().netns());
    let run = |line: &str| vpsctl.run(&line.split_whitespace().collect::<Vec<_>>());
    let on_host = |host: &str, script: &str| world.lab().ssh(host)?.run(script);
    run("network create tagged --subnet 10.100.0.0/24 --gateway 10.100.0.1 --vlan 100 --dhcp on \
         --ipv6-subnet fd00:100::/64 --ipv6-gateway fe80::1")?;
    let guest = |name: &str, number| Guest {
        memory_mib: 256,
        initramfs: tools::INITRAMFS,
        flags: &["--net", "network=tagged"],
        ..Guest::new(name, number)
    };
    let guests = [guest("web1", 11), guest("web2", 12)];
    for host in HOSTS {
        on_host(host, "ip link set br0 type bridge vlan_filtering 1")?;
        on_host(host, "bridge vlan add dev eth1 vid 100")?;
        tools::install(&world.lab().ssh(host)?)?;
    }
    let shell =
        |index: usize, script: &str| netns.run(|| tools::shell(guests[index].address(), script));
    let gets_lease = |index: usize| {
        let output = shell(index, LEASE)?;
        let address = format!("10.100.0.{}", index + 2);
        ensure!(output.contains(&format!("lease of {address} obtained")), "no lease: {output}");
        shell(index, &format!("ip address replace {address}/24 dev eth1"))
    };
    for (index, host) in HOSTS.into_iter().enumerate() {
        world.domain_with_client(&guests[index], host)?;
        gets_lease(index)?;
    }
    let pings = |what: &str, wanted: &str| {
        wait_for(what, TIMEOUT, || Ok((shell(0, PING)?.trim() == wanted).then_some(())))
    };
    pings("an answer from the other host", "yes")?;
    wait_for("a route from a router advertisement", TIMEOUT, || {
        Ok(shell(0, "ip -6 route")?.contains("default via fe80::1 dev eth1").then_some(()))
    })?;

    // The frames are tagged: they do not pass an uplink without the VLAN.
    on_host("host1", "bridge vlan del dev eth1 vid 100")?;
    pings("silence without the VLAN", "no")?;
    on_host("host1", "bridge vlan add dev eth1 vid 100")?;
    pings("an answer with the VLAN", "yes")?;
    // A tap that loses its bridge returns to its VLAN.
    on_host(
        "host1",
        "for tap in /sys/class/net/*/tun_flags; do \
                      ip link set $(basename $(dirname $tap)) nomaster; done",
    )?;
    wait_for("the reattached taps", TIMEOUT, || Ok(shell(0, "true").ok()))?;
    pings("an answer after the repair", "yes")?;

    run("firewall allow web1 out icmp")?;
    run("firewall provider deny networks/tagged out icmp")?;
    pings("silence under the network's rule", "no")?;
    world.succeeds(&vpsctl.start(&["domain", "migrate", "web1", "--to", "host2"])?)?;
    gets_lease(0)?;
    ensure!(shell(0, PING)?.trim() == "no", "the network's rule has not moved with the domain");
    run("firewall provider allow domains/web1 out icmp")?;
    pings("an answer under the domain's exemption", "yes")?;

    for guest in &guests {
        world.succeeds(&vpsctl.start(&["domain", "delete", &guest.name, "--force"])?)?;
    }
    let holders = vpsctl.json(&["network", "history", "10.100.0.2"])?;
    ensure!(holders[0]["domain"] == "domains/web1", "web1 is not on record: {holders:#}");
    run("network delete tagged")?;
    for host in HOSTS {
        on_host(host, "bridge vlan del dev eth1 vid 100")?;
        on_host(host, "ip link set br0 type bridge vlan_filtering 0")?;
    }
    Ok(())
}
