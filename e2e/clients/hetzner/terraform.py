"""Replays the requests of Terraform's provider hetznercloud/hcloud 1.68, as read from its source.

Terraform works on independent resources in parallel. It reads each one back, and plans a change if a value differs
from the configuration.
"""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import hcloud
from provider import ANYWHERE, MIB, SSH_RULE, Customer, admin, expect, new_key, run_tests

LABELS = {"managed-by": "terraform"}


def parallel(*steps: Callable[[], Any]) -> list[Any]:
    with ThreadPoolExecutor(max_workers=10) as pool:
        return list(pool.map(lambda step: step(), steps))


class Resource:
    def __init__(self, customer: Customer, collection: str, number: int) -> None:
        self.customer, self.id, self.path = customer, number, f"{collection}/{number}"

    def read(self, **configured: object) -> Any:
        state = self.customer.get(self.path)
        expect({key: state[key] for key in configured}, configured)
        return state

    def update(self, **changes: object) -> None:
        for key, value in changes.items():
            self.customer.call(f"PUT {self.path}", **{key: value})
        self.read(**changes)

    def act(self, action: str, **body: object) -> Any:
        return self.customer.call(f"POST {self.path}/actions/{action}", **body)

    def destroy(self) -> None:
        self.customer.call(f"DELETE {self.path}")
        try:
            state = self.read()
        except hcloud.APIException as error:
            state = error.code
        expect(state, "not_found")


def create(customer: Customer, collection: str, references: Any = None, /, **values: object) -> Resource:
    number = customer.create(collection, labels=LABELS, **values, **(references or {}))
    resource = Resource(customer, collection, number)
    resource.read(labels=LABELS, **values)
    return resource


def create_server(customer: Customer, name: str, *, system: object = "debian", **more: object) -> Resource:
    [kind] = customer.get("server_types?name=s1")
    [image] = customer.get(f"images?architecture={kind['architecture']}&include_deprecated=true&name={system}")
    order = {"server_type": "s1", "image": image["id"], "location": "fra", **more}
    server = create(customer, "servers", order, name=name)
    state = server.read(status="running", backup_window=None)
    expect([state[key]["name"] for key in ["server_type", "image", "location"]], ["s1", system, "fra"])
    return server


def test_an_ubuntu_server_reads_back_with_its_configured_image() -> None:
    admin("POST images/ubuntu-24-04:upload?visibility=IMAGE_VISIBILITY_PUBLIC", b"ubuntu".ljust(MIB, b"\0"))
    create_server(Customer(), "web", system="ubuntu-24.04").destroy()


def test_server_with_key_group_and_snapshot() -> None:
    customer = Customer()
    expect(len(customer.token), 64)
    # The function file() keeps the final newline.
    key = create(customer, "ssh_keys", name="me", public_key=new_key())
    group = create(customer, "placement_groups", name="apart", type="spread")
    more = {"ssh_keys": [key.id], "placement_group": group.id, "public_net": {"enable_ipv4": True, "enable_ipv6": True}}
    server, second = parallel(*(partial(create_server, customer, name, **more) for name in ["one", "two"]))
    assert customer.domain("one")["node"] != customer.domain("two")["node"]
    for resource in [key, group, server]:
        resource.update(name="renamed", labels={})
    server.act("poweroff")
    server.act("change_type", server_type="s2", upgrade_disk=True)
    expect(server.read(status="running")["server_type"]["name"], "s2")
    [iso] = customer.get("isos?name=installer")
    steps: list[tuple[str, Any, Any]] = [
        ("attach_iso", {"iso": iso["id"]}, {"iso": iso}),
        ("detach_iso", {}, {"iso": None}),
        ("enable_rescue", {"type": "linux64", "ssh_keys": [key.id]}, {"rescue_enabled": True}),
        ("disable_rescue", {}, {"rescue_enabled": False}),
    ]
    for action, body, state in steps:
        server.act(action, **body)
        server.act("reset")
        # Another image would replace the server.
        server.read(**state, image=second.read()["image"])
    for is_on in [True, False]:
        server.act("change_protection", delete=is_on, rebuild=is_on)
        server.read(protection={"delete": is_on, "rebuild": is_on})
    image = server.act("create_image", type="snapshot", description="", labels=LABELS)["image"]
    snapshot = Resource(customer, "images", image["id"])
    snapshot.read(description="", labels=LABELS, status="available", created_from={"id": server.id, "name": "renamed"})
    snapshot.update(description="golden", labels={})
    snapshot.destroy()
    server.act("shutdown")
    server.read(status="off")
    parallel(server.destroy, second.destroy)
    parallel(key.destroy, group.destroy)
    customer.expect_empty()


def test_network_with_parallel_subnets_and_attachments() -> None:
    customer, ranges = Customer(), [f"10.1.{number}.0/24" for number in range(8)]
    network = create(customer, "networks", name="net", ip_range="10.1.0.0/16", expose_routes_to_vswitch=False)
    parallel(
        *(partial(network.act, "add_subnet", type="cloud", network_zone="eu-central", ip_range=it) for it in ranges)
    )
    expect(sorted(subnet["ip_range"] for subnet in network.read()["subnets"]), ranges)
    network.update(name="renamed", labels={})
    # The attribute subnet_id becomes ip_range.
    choices: list[Any] = [*[{"ip_range": ranges[5]}] * 3, {"ip": "10.1.6.9"}, {"alias_ips": ["10.1.0.2"]}]
    servers = parallel(*(partial(create_server, customer, f"web{number}") for number in range(len(choices))))
    pairs = zip(servers, choices, strict=True)
    parallel(*(partial(server.act, "attach_to_network", network=network.id, **choice) for server, choice in pairs))
    *inside, fixed, aliased = [server.read()["private_net"][0] for server in servers]
    expect(sorted(it["ip"] for it in inside), ["10.1.5.1", "10.1.5.2", "10.1.5.3"])
    expect((fixed["ip"], aliased["alias_ips"]), ("10.1.6.9", ["10.1.0.2"]))
    routes = [{"destination": f"10.2.{number}.0/24", "gateway": "10.1.6.9"} for number in range(8)]
    parallel(*(partial(network.act, "add_route", **route) for route in routes))
    expect(sorted(network.read()["routes"], key=str), routes)
    parallel(*(partial(network.act, "delete_route", **route) for route in routes))
    network.read(routes=[])
    servers[0].act("detach_from_network", network=network.id)
    servers[0].read(private_net=[])
    # Without depends_on, subnets do not wait for their servers.
    parallel(*(partial(network.act, "delete_subnet", ip_range=it) for it in ranges), *(it.destroy for it in servers))
    network.read(subnets=[], servers=[])
    network.destroy()


def test_replacing_a_server_keeps_its_address_and_firewall() -> None:
    customer = Customer()
    address = create(customer, "primary_ips", {"location": "fra"}, name="ip", type="ipv4", auto_delete=False)
    order = {"public_net": {"enable_ipv4": True, "enable_ipv6": True, "ipv4": address.id}}
    old = create_server(customer, "web", **order)
    targets = [{"type": "server", "server": {"id": old.id}}]
    firewall = create(customer, "firewalls", {"apply_to": targets}, name="wall")
    old.destroy()
    new = create_server(customer, "web", **order)
    firewall.act("remove_from_resources", remove_from=targets)
    targets = [{"type": "server", "server": {"id": new.id}}]
    firewall.act("apply_to_resources", apply_to=targets)
    firewall.read(applied_to=targets)
    address.read(assignee_id=new.id, ip=new.read()["public_net"]["ipv4"]["ip"])


def test_parallel_changes_of_one_server() -> None:
    customer = Customer()
    blank: dict[str, object] = {"port": None, "description": None, "source_ips": [], "destination_ips": []}
    rules: list[Any] = [
        SSH_RULE,
        {**SSH_RULE, "port": "any", "source_ips": ["2001:db8::1/128", "192.0.2.1/32"], "description": "office"},
        {**SSH_RULE, "port": "1-65535", "protocol": "udp"},
        *({"direction": "out", "protocol": it, "destination_ips": ANYWHERE} for it in ["icmp", "esp", "gre"]),
    ]
    server = create_server(customer, "web")
    firewall, address, *volumes = parallel(
        partial(create, customer, "firewalls", {"rules": rules[:1]}, name="wall"),
        partial(create, customer, "floating_ips", {"home_location": "fra", "description": ""}, type="ipv4"),
        partial(create, customer, "volumes", name="attached", size=1, server=server.id),
        *(partial(create, customer, "volumes", {"location": "fra"}, name=name, size=1) for name in ["a", "b"]),
    )
    ip = server.read()["public_net"]["ipv4"]["ip"]
    targets = [
        {"type": "server", "server": {"id": server.id}},
        {"type": "label_selector", "label_selector": {"selector": "managed-by"}},
    ]
    parallel(
        *(partial(volume.act, "attach", server=server.id) for volume in volumes[1:]),
        partial(volumes[0].act, "resize", size=2),
        partial(address.act, "assign", server=server.id),
        partial(firewall.act, "apply_to_resources", apply_to=targets),
        partial(firewall.act, "set_rules", rules=rules),
        partial(server.act, "change_dns_ptr", ip=ip, dns_ptr="web.example.org"),
    )
    firewall.read(rules=[blank | rule for rule in rules])
    firewall.read(applied_to=[targets[0], {**targets[1], "applied_to_resources": targets[:1]}])
    volumes[0].read(size=2)
    expect(server.read()["public_net"]["ipv4"]["dns_ptr"], "web.example.org")
    for resource in [address, *volumes]:
        resource.read(server=server.id)
        resource.update(name=f"r{resource.id}", labels={})
    parallel(
        *(partial(volume.act, "detach") for volume in volumes),
        partial(address.act, "unassign"),
        partial(firewall.act, "remove_from_resources", remove_from=targets),
        partial(server.act, "change_dns_ptr", ip=ip, dns_ptr=None),
    )
    parallel(*(resource.destroy for resource in [server, firewall, address, *volumes]))
    customer.expect_empty()


run_tests(globals())
