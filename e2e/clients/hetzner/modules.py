"""Each supported module of `hetzner.hcloud`. Every task changes something in a first run, and nothing in a second."""

import json
import re
import subprocess
from pathlib import Path
from typing import Any

from playbooks import play
from provider import ENDPOINT, ORDER, SSH_RULE, Customer, expect, new_key, open_shop

Task = dict[str, Any]
LISTED = subprocess.check_output(["ansible-galaxy", "collection", "list", "hetzner.hcloud"], text=True)
IS_RECENT = int(re.findall(r"hetzner.hcloud +(\d+)", LISTED)[0]) >= 5


def task(module: str, **arguments: object) -> Task:
    """Version 1 has only the names with a prefix, and its modules ignore HCLOUD_ENDPOINT."""
    return {f"hetzner.hcloud.hcloud_{module}": {"endpoint": ENDPOINT, **arguments}, "register": module}


def info(kind: str, name: str, condition: str) -> Task:
    found = f"{kind}_info.hcloud_{kind}_info"
    return task(f"{kind}_info", **({"name": name} if name else {})) | {"failed_when": f"not ({found}{condition})"}


def changes(tasks: list[Task]) -> int:
    Path("tasks.json").write_text(json.dumps([{"hosts": "localhost", "gather_facts": False, "tasks": tasks}]))
    return int(re.findall(r"changed=(\d+)", "".join(play(customer, "tasks.json")))[-1])


def converge(*tasks: Task) -> None:
    expect([changes(list(tasks)) for _ in range(2)], [len(tasks), 0])


open_shop()
customer, labels = Customer(), {"env": "test"}
subnet = {"network": "net", "ip_range": "10.1.1.0/24", "type": "cloud", "network_zone": "eu-central"}
web = {"name": "web", "ssh_keys": ["me"], "placement_group": "apart"}
converge(
    task("ssh_key", name="me", public_key=new_key()),
    task("network", name="net", ip_range="10.1.0.0/16"),
    task("subnetwork", **subnet),
    task("firewall", name="wall", rules=[SSH_RULE]),
    task("placement_group", name="apart", type="spread"),
    task("server", **web, **ORDER, firewalls=["wall"], private_networks=["net"], backups=True),
    task("rdns", server="web", ip_address="{{ server.hcloud_server.ipv4_address }}", dns_ptr="web.example.org"),
    # Before `db`, which is in another network: the address could then come from either.
    task("floating_ip", name="vip", type="ipv4", home_location="fra"),
    task("server", name="db", server_type="shared", image="debian", state="stopped"),
    task("route", network="net", destination="10.2.0.0/24", gateway="10.1.1.9"),
    task("primary_ip", name="spare", type="ipv4", datacenter="fra-dc1"),
    task("server_network", server="db", network="net", ip="10.1.1.9", alias_ips=["10.1.1.8"]),
    task("volume", name="data", size=1, location="fra", delete_protection=True),
    task("rdns", floating_ip="vip", ip_address="{{ floating_ip.hcloud_floating_ip.ip }}", dns_ptr="vip.example.org"),
)
converge(
    task("ssh_key", name="me", labels=labels),
    task("network", name="net", labels=labels),
    task("firewall", name="wall", rules=[{"direction": "out", "protocol": "icmp", "destination_ips": ["::1/128"]}]),
    task("placement_group", name="apart", labels=labels),
    task("server", **web, server_type="s2", force=True, labels=labels, firewalls=[]),
    task("server", name="db", state="started", rescue_mode="linux64"),
    task("server_network", server="db", network="net", alias_ips=["10.1.1.7"]),
    task("volume", name="data", size=2, server="web", delete_protection=False),
    task("floating_ip", name="vip", server="web", description="site"),
)
address = customer.domain("web")["addresses"][0]
checks = [
    {"assert": {"that": ["groups.hcloud | sort == ['db', 'web']", f"hostvars.web.ansible_host == '{address}'"]}},
    task("server", **web, image="debian", state="rebuild"),
    info("server", "web", "[0].server_type == 's2'"),
    info("server_type", "s1", "[0].cores == 1"),
    info("image", "debian", "[0].status == 'available'"),
    info("location", "fra", "[0].city == 'Frankfurt'"),
    info("datacenter", "fra-dc1", "[0].location == 'fra'"),
    info("ssh_key", "me", "[0].labels.env == 'test'"),
    info("network", "net", "[0].servers | length == 2"),
    info("volume", "data", "[0].server == 'web'"),
    info("floating_ip", "", "[0].server == 'web'"),
    *(info(kind, "", " == []") for kind in ["certificate", "load_balancer", "load_balancer_type"]),
]
if IS_RECENT:
    checks += [
        info("firewall", "wall", "[0].rules[0].protocol == 'icmp'"),
        info("iso", "installer", "[0].type == 'public'"),
        info("primary_ip", "web-ipv4", f"[0].ip == '{address}'"),
    ]
expect(changes(checks), 1)
if IS_RECENT:
    converge(
        task("firewall_resource", firewall="wall", servers=["db"], label_selectors=["env"]),
        task("volume_attachment", volume="data", state="absent"),
    )
names = {"volume": "data", "floating_ip": "vip", "firewall": "wall", "placement_group": "apart", "ssh_key": "me"}
converge(
    task("server", name="web", state="absent"),
    task("primary_ip", name="spare", state="absent"),
    task("route", network="net", destination="10.2.0.0/24", gateway="10.1.1.9", state="absent"),
    task("server_network", server="db", network="net", state="absent"),
    task("subnetwork", **subnet, state="absent"),
)
converge(*(task(kind, name=name, state="absent") for kind, name in {"server": "db", "network": "net", **names}.items()))
customer.expect_empty()
