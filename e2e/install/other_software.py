"""Two hosts with ufw, Docker and a bridge of systemd-networkd are installed by the manual, and run its pilot."""

import functools
import http.server
import itertools
import threading
import time
from concurrent.futures import ThreadPoolExecutor

from desk import (
    DISK,
    HOSTS,
    TIME_SCALE,
    create_small_guest,
    each,
    manual,
    page,
    run_steps,
    say,
    sh,
    troubles,
    vpsctl,
    wait,
)
from setup_checks import on_terminal

FIRST, SECOND = BOTH = ["host1", "host2"]
GUEST = "10.78.0.11"
MIRROR = ("10.77.0.1", 8000)
# With STP, as netplan configures a bridge by default.
NETWORKD = {
    "br0.netdev": "[NetDev]\nName=br0\nKind=bridge\n[Bridge]\nSTP=yes\n",
    "br0.network": "[Match]\nName=br0\n[Network]\nLinkLocalAddressing=no\n",
    "uplink.network": "[Match]\nName=eth1\n[Network]\nBridge=br0\n",
}
PORTS = ["22/tcp", "7400,7401,7443/tcp", "32768:60999/tcp"]
# STP blocks a new port for 30 s, so the limit stays below that on a slow machine too.
GAP_MAX_S = min(10 * TIME_SCALE, 25)


def prepare(host: str) -> None:
    sh(f"echo 'deb [trusted=yes] http://{MIRROR[0]}:{MIRROR[1]} ./' > /etc/apt/sources.list", host)
    sh("rm -f /etc/apt/apt.conf.d/99mmdebstrap; apt-get update", host)
    sh("DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends docker.io ufw", host)
    sh(f"for port in {' '.join(PORTS)}; do ufw allow $port; done; ufw --force enable", host)
    for name, text in NETWORKD.items():
        sh(f"echo '{text}' > /etc/systemd/network/{name}", host)
    sh("ip link delete br0; systemctl enable --now systemd-networkd docker", host)
    # Docker loads it for the first network whose containers may not reach each other.
    sh("modprobe br_netfilter", host)


class Mirror(http.server.SimpleHTTPRequestHandler):
    def log_message(self, *_: object) -> None:
        pass


def hosts_have_other_software() -> None:
    with http.server.ThreadingHTTPServer(MIRROR, functools.partial(Mirror, directory="packages")) as mirror:
        threading.Thread(target=mirror.serve_forever, daemon=True).start()
        each(prepare, BOTH)
        mirror.shutdown()


def the_packages_are_installed() -> None:
    def install(host: str) -> None:
        sh(f"scp *.deb {host}:")
        manual("three-machines.md#The first machine", host, blocks=[1])

    each(install, BOTH)


def setup_offers_the_fix() -> None:
    dialogue = [("IP address", f"{HOSTS[FIRST]}\n"), ("Node name", "\n"), ("Bridge", "\n")]
    dialogue += [("docker that pass", "yes\n"), ("vpsctl join --role node", "")]
    assert on_terminal(FIRST, f"vpsctl setup --disk {DISK}", dialogue) == 0
    create_small_guest("web1", FIRST, GUEST, FIRST)
    wait("the guest's page", lambda: page(GUEST, patience=5))
    assert f"{FIRST} host-firewall" not in troubles(host=FIRST)


def doctor_names_the_rule() -> None:
    join = f"vpsctl join --role node {vpsctl('join-command', FIRST)['token']} --disk {DISK}"
    assert "add --allow-forwarding" in sh(f"{join} 2>&1", SECOND)
    report = sh(f"vpsctl doctor --node {SECOND}", FIRST, check=False)
    assert "host-firewall" in report and "FORWARD" in report and "STP" in report, report
    say(report)
    sh(f"{join} --allow-forwarding; systemctl restart docker systemd-networkd; ufw reload", SECOND)
    assert f"{SECOND} host-firewall" not in troubles(host=FIRST)


def the_hardware_passes() -> None:
    # The hosts have no NTP.
    each(lambda host: sh(f"ssh {host} date -s @$(($(date +%s) + 1))"), BOTH)
    assert manual("pilot.md#Check the hardware", FIRST).count(", migration: from host") == 4


def a_drain_adds_no_downtime() -> None:
    boot = wait("the guest's page", lambda: page(GUEST))["boot_id"]
    with ThreadPoolExecutor() as pool:
        drain = pool.submit(manual, "pilot.md#Drain a server", FIRST)
        answers, is_last = [time.monotonic()], False
        while not is_last:
            is_last = drain.done()
            assert wait("the guest's page", lambda: page(GUEST, patience=1))["boot_id"] == boot
            answers.append(time.monotonic())
            time.sleep(0.5)
        drain.result()
    gap = max(later - earlier for earlier, later in itertools.pairwise(answers))
    say(f"the drain took {answers[-1] - answers[0]:.0f} s, and the longest gap between two pages was {gap:.1f} s")
    mac = vpsctl("domain show web1", FIRST)["spec"]["interfaces"][0]["mac"]
    assert gap < GAP_MAX_S and sh(f"./drover-lab senders {mac}").split()[-3:] == [FIRST, SECOND, FIRST]


def killed_daemons_return() -> None:
    boot = wait("the guest's page", lambda: page(GUEST))["boot_id"]
    manual("pilot.md#Break something", FIRST)
    wait("both nodes", lambda: sh("vpsctl node list", FIRST, check=False).count(" ready ") == 2, 60)
    assert wait("the guest's page", lambda: page(GUEST))["boot_id"] == boot
    manual("pilot.md#Send the results", FIRST)
    assert "moved" in sh("tar -xzOf pilot.tar.gz pilot/drain.txt pilot/return.txt", FIRST)


def no_flow_is_tracked() -> None:
    for host in BOTH:
        flows = sh("cat /proc/net/nf_conntrack", host)
        assert "dport=22 " in flows and GUEST not in flows, flows


def the_rules_return_after_a_flush() -> None:
    sh("systemctl restart nftables", FIRST)
    wait("the agent's rules", lambda: "table bridge drover\n" in sh("nft list tables; echo end", FIRST))
    wait("the guest's page", lambda: page(GUEST, patience=5))


if __name__ == "__main__":
    steps = [
        hosts_have_other_software,
        the_packages_are_installed,
        setup_offers_the_fix,
        doctor_names_the_rule,
        the_hardware_passes,
        a_drain_adds_no_downtime,
        killed_daemons_return,
        no_flow_is_tracked,
        the_rules_return_after_a_flush,
    ]
    run_steps(BOTH, steps)
