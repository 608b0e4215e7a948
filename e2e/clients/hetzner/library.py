"""The Python library `hcloud`: its models, lists, errors, and the separation of tenants."""

import time
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from typing import Any

import hcloud
import requests
from provider import (
    ANYWHERE,
    ENDPOINT,
    ISO,
    MIB,
    ORDER,
    SSH_RULE,
    Customer,
    add_plan,
    admin,
    expect,
    new_key,
    run_tests,
)

UNLIMITED = 10_000
SUBNET = {"type": "cloud", "network_zone": "eu-central", "ip_range": "10.1.0.0/24"}


def refused(customer: Customer, code: str, call: str, **body: object) -> Any:
    try:
        response = customer.call(call, **body)
    except hcloud.APIException as error:
        assert error.code == code, f"{call} {body}: expected {code}, found {error}"
        return error
    raise AssertionError(f"{call} {body}: expected {code}, found {response}")


def send(token: str, path: str, body: str | None = None) -> Any:
    """A request without the library, which hides headers and retries."""
    headers = {"Authorization": f"Bearer {token}"}
    return requests.request("POST" if body else "GET", f"{ENDPOINT}/{path}", data=body, headers=headers)


def one_of_each(customer: Customer) -> dict[str, int]:
    bodies: dict[str, Any] = {
        "servers": ORDER,
        "volumes": {"size": 1, "location": "fra"},
        "networks": {"ip_range": "10.1.0.0/16", "subnets": [SUBNET]},
        "firewalls": {},
        "floating_ips": {"type": "ipv4", "home_location": "fra"},
        "primary_ips": {"type": "ipv4", "location": "fra"},
        "placement_groups": {"type": "spread"},
        "ssh_keys": {"public_key": new_key()},
    }
    ids = {path: customer.create(path, name="one", **body) for path, body in bodies.items()}
    return ids | {"images": customer.call(f"POST servers/{ids['servers']}/actions/create_image")["image"]["id"]}


def test_models_refer_to_each_other() -> None:
    client = Customer().client
    rule = hcloud.firewalls.FirewallRule("in", "icmp", ANYWHERE)
    created = client.servers.create(
        "web.example.org",
        client.server_types.get_by_name("s1"),
        client.images.get_by_name_and_architecture("debian", "x86"),
        location=client.locations.get_by_name("fra"),
        ssh_keys=[client.ssh_keys.create("me", new_key())],
        networks=[client.networks.create("net", "10.1.0.0/16", [hcloud.networks.NetworkSubnet(**SUBNET)])],
        firewalls=[client.firewalls.create("wall", [rule]).firewall],
        placement_group=client.placement_groups.create("apart", "spread").placement_group,
    )
    server = created.server
    # This does not wait for the server first.
    client.volumes.create(1, "data", server=server).next_actions[0].wait_until_finished()
    client.floating_ips.create("ipv4", server=server).action.wait_until_finished()
    created.action.wait_until_finished()
    server.reload()
    expect((server.status, server.image.name, created.root_password), ("running", "debian", None))
    public, private = server.public_net, server.private_net[0]
    holders = [server.volumes[0], public.floating_ips[0], public.firewalls[0].firewall.applied_to[0]]
    expect([holder.server.name for holder in holders], [server.name] * 3)
    expect((private.ip, private.network.servers[0].id), ("10.1.0.2", server.id))
    expect([public.primary_ipv6.assignee_id], server.placement_group.servers)
    now = datetime.now(UTC)
    assert "cpu" in server.get_metrics(["cpu", "disk"], now - timedelta(hours=1), now, 60).metrics.time_series
    expect(server.get_actions(status=["success"], sort=["started"])[0].command, "create_server")
    expect([action.command for action in client.volumes.actions.get_all()], ["create_volume"])
    expect(client.isos.get_by_name("installer").type, "public")
    prices = client.request("GET", "/pricing")["pricing"]
    expect((prices["volume"]["price_per_gb_month"]["net"], prices["server_backup"]["percentage"]), ("0.05", "20.00"))
    for absent in [client.load_balancers, client.certificates, client.zones, client.storage_boxes]:
        expect(absent.get_all(), [])
    server.delete().wait_until_finished()
    expect([client.volumes.get_by_name("data").server, client.floating_ips.get_all()[0].server], [None, None])


def test_primary_ips_keep_their_ids_and_outlive_their_server() -> None:
    customer = Customer(UNLIMITED)
    addresses = customer.client.primary_ips
    server = f"servers/{customer.create('servers', name='web', **ORDER)}"
    public, listed = customer.get(server)["public_net"], customer.get("primary_ips?sort=id")
    paths = [f"primary_ips/{public[kind]['id']}" for kind in ["ipv4", "ipv6"]]
    refused(customer, "invalid_input", f"PUT {paths[0]}", labels={"": "x"})
    refused(customer, "server_not_stopped", f"POST {paths[0]}/actions/unassign")
    # Each address gets its row once, whichever request is first.
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda path: customer.call(f"PUT {path}", auto_delete=False), paths * 2))
    expect(customer.get(server)["public_net"], public)
    kept = [it | {"auto_delete": False, "created": None, "datacenter": None} for it in listed]
    expect([it | {"created": None, "datacenter": None} for it in customer.get("primary_ips?sort=id")], kept)
    expect(customer.get("floating_ips"), [])
    refused(customer, "not_found", f"DELETE floating_ips/{public['ipv4']['id']}")
    customer.call(
        f"POST {paths[1]}/actions/change_dns_ptr", ip=public["ipv6"]["ip"][:-3] + "1", dns_ptr="six.example.org"
    )
    customer.call(f"POST {server}/actions/change_dns_ptr", ip=public["ipv4"]["ip"], dns_ptr="four.example.org")
    expect([customer.get(path)["dns_ptr"][0]["dns_ptr"] for path in paths], ["four.example.org", "six.example.org"])
    public, order = customer.get(server)["public_net"], {kind: public[kind]["id"] for kind in ["ipv4", "ipv6"]}
    expect(public["ipv6"]["dns_ptr"][0]["dns_ptr"], "six.example.org")
    refused(customer, "primary_ip_assigned", "POST servers", name="new", **ORDER, public_net=order)
    customer.call(f"DELETE {server}")
    found = [(it["assignee_id"], it["ip"]) for it in map(customer.get, paths)]
    expect(found, [(None, public[kind]["ip"]) for kind in order])
    refused(
        customer, "primary_ip_version_mismatch", "POST servers", name="new", **ORDER, public_net={"ipv4": order["ipv6"]}
    )
    # The reused name also gives new automatic addresses the names of the kept ones.
    customer.create("servers", name="web", **ORDER)
    automatic = next(it for it in addresses.get_all() if it.assignee_id)
    automatic.update(labels={"a": "b"})
    expect([it.id for it in addresses.get_all(label_selector="a")], [automatic.id])
    addresses.max_per_page = 1
    expect([len({it.id for it in addresses.get_all(label_selector=text)}) for text in ["", "!a"]], [4, 3])
    second = customer.create("servers", name="new", **ORDER, public_net=order)
    expect(customer.get(f"servers/{second}")["public_net"], public)
    addresses.get_by_id(order["ipv4"]).change_protection(delete=False).wait_until_finished()
    expect({it.resources[0]["type"] for it in addresses.actions.get_all()}, {"primary_ip"})
    for path in paths:
        customer.call(f"PUT {path}", auto_delete=True)
    for item in customer.get("servers"):
        customer.call(f"DELETE servers/{item['id']}")
    customer.expect_empty()


def test_a_stopped_server_can_wait_for_its_first_address() -> None:
    customer, order = Customer(), {**ORDER, "public_net": {"enable_ipv4": False, "enable_ipv6": False}}
    refused(customer, "invalid_input", "POST servers", name="web", **order)
    server = customer.create("servers", name="web", **order, start_after_create=False)
    expect(customer.get("primary_ips"), [])
    address = customer.call("POST primary_ips", name="ip", type="ipv4", assignee_id=server)["primary_ip"]
    customer.call(f"POST servers/{server}/actions/poweron")
    found = customer.get(f"servers/{server}")["public_net"]
    expect((found["ipv4"]["id"], found["ipv4"]["ip"], found["ipv6"]), (address["id"], address["ip"], None))


def test_sixteen_volumes_and_a_refused_order_costs_nothing() -> None:
    customer = Customer(UNLIMITED)
    volumes = [customer.create("volumes", name=f"v{number}", size=1, location="fra") for number in range(19)]
    refused(customer, "invalid_input", "POST servers", name="web", **ORDER, volumes=volumes)
    expect({it["item"] for it in admin(f"GET {customer.name}/statement")["lines"]}, {"CHARGE_ITEM_VOLUME"})
    server = customer.create("servers", name="web", **ORDER, volumes=volumes[:16])
    expect(sorted(customer.get(f"servers/{server}")["volumes"]), sorted(volumes[:16]))
    # Without UEFI variables and an ISO, two more fit.
    for volume in volumes[16:18]:
        customer.call(f"POST volumes/{volume}/actions/attach", server=server)
    refused(customer, "resource_limit_exceeded", f"POST volumes/{volumes[18]}/actions/attach", server=server)
    refused(customer, "resource_limit_exceeded", "POST volumes", name="more", size=1, server=server)
    expect(len(customer.get("volumes")), 19)


def test_an_image_is_listed_before_it_is_complete() -> None:
    customer = Customer()
    server = customer.create("servers", name="web", **ORDER, start_after_create=False)
    created = customer.client.request("POST", f"/servers/{server}/actions/create_image")
    image = created["image"]
    expect((image["status"], created["action"]["status"]), ("creating", "running"))
    expect(image["created_from"], {"id": server, "name": "web"})
    customer.finish(created["action"])
    expect(customer.get(f"images/{image['id']}")["status"], "available")


def test_types_show_stock_and_servers_their_own_version() -> None:
    customer = Customer()
    add_plan("changing")
    add_plan("huge", diskBytes=MIB << 22)
    server = customer.create("servers", name="web", **{**ORDER, "server_type": "changing"})
    add_plan("changing", "PUT plans/changing", vcpus=2, price={"hourly": "0.02"})
    [[new], [huge]] = (customer.get(f"server_types?name={name}") for name in ["changing", "huge"])
    own = customer.get(f"servers/{server}")["server_type"]
    found = [(it["id"], it["cores"], it["prices"][0]["price_hourly"]["net"]) for it in [own, new]]
    expect(found, [(new["id"], 1, "0.0065"), (new["id"], 2, "0.02")])
    expect([it["locations"][0]["available"] for it in [own, new, huge]], [True, True, False])
    types = customer.get("datacenters")[0]["server_types"]
    expect(
        [huge["id"] in types["supported"], huge["id"] in types["available"], new["id"] in types["available"]], [1, 0, 1]
    )


def test_an_image_is_found_by_hetzners_name() -> None:
    customer = Customer()
    admin("POST images/ubuntu-24-04:upload?visibility=IMAGE_VISIBILITY_PUBLIC", b"another disk".ljust(MIB, b"\0"))
    server = customer.create("servers", name="web", **{**ORDER, "image": "ubuntu-24.04"})
    expect([it["name"] for it in customer.get("images?name=ubuntu-24.04")], ["ubuntu-24.04"])
    expect(customer.get(f"servers/{server}")["image"]["name"], "ubuntu-24.04")
    expect(customer.get("images?name=ubuntu-24-04"), [])
    # As Pacemaker's fence agent sends it.
    customer.call(f"POST servers/{server}/actions/poweroff?page=1")


def test_paging_sorting_and_selectors() -> None:
    groups = Customer(UNLIMITED).client.placement_groups
    names = [f"g{number:02}" for number in range(30)]
    for number, name in enumerate(names):
        groups.create(name, "spread", {"example.org/n": str(number)} | ({"odd": ""} if number % 2 else {}))
    page, meta = groups.get_list()
    expect((len(page), meta.pagination.next_page, meta.pagination.total_entries), (25, 2, 30))
    page, meta = groups.get_list(page=5, per_page=7, sort=["name:desc"])
    expect(([it.name for it in page], meta.pagination.next_page, meta.pagination.last_page), (["g01", "g00"], None, 5))
    expect(groups.get_list(page=9)[0], [])
    expect(groups.get_list(per_page=999).meta.pagination.per_page, 50)
    groups.max_per_page = 7
    expect([it.id for it in groups.get_all(sort=["id"])], sorted(it.id for it in groups.get_all()))
    for selector, selected in {
        "": names,
        "odd": names[1::2],
        "!odd": names[::2],
        "example.org/n==3": ["g03"],
        "example.org/n!=0": names[1:],
        "example.org/n in (1,2,3),odd": ["g01", "g03"],
        "example.org/n notin (0, 1)": names[2:],
    }.items():
        expect(sorted(it.name for it in groups.get_all(label_selector=selector)), selected)


def test_error_codes() -> None:
    customer, key = Customer(quota={"domains": 1}), new_key()
    server = f"servers/{customer.create('servers', name='web', **ORDER)}"
    refused(customer, "resource_limit_exceeded", "POST servers", name="more", **ORDER)
    refused(Customer(spendingLimit="1"), "resource_limit_exceeded", "POST servers", name="web", **ORDER)
    refused(customer, "not_found", f"POST {server}/actions/change_type", server_type="small")
    refused(customer, "resource_unavailable", "POST volumes", name="huge", size=4000, location="fra")
    refused(customer, "unsupported_error", "POST zones", name="example.org")
    customer.call(f"POST {server}/actions/change_protection", delete=True, rebuild=True)
    refused(customer, "protected", f"POST {server}/actions/rebuild", image="debian")
    customer.create("ssh_keys", name="me", public_key=key)
    refused(customer, "uniqueness_error", "POST ssh_keys", name="me", public_key=new_key())
    refused(customer, "uniqueness_error", "POST ssh_keys", name="again", public_key=key)
    expect(send(customer.token, "servers", "{").json()["error"]["code"], "json_error")
    expect(send("x" * 64, "servers").json()["error"]["code"], "unauthorized")
    admin(f"PATCH {customer.name}", tenant={}, updateMask="ordering")
    refused(customer, "forbidden", f"POST {server}/actions/poweroff")


def test_a_refused_field_is_named_and_creates_nothing() -> None:
    customer = Customer(UNLIMITED)
    cases: list[tuple[str, Any, dict[str, object]]] = [
        (
            "servers",
            ORDER,
            {"colour": "red", "automount": True, "public_net": {"ipv4": 1, "enable_ipv4": False}, "name": "a\nb"},
        ),
        ("servers", ORDER, {"labels": {"": "x"}, "image": None, "user_data": "x" * 100_000}),
        ("volumes", {"size": 1, "location": "fra"}, {"format": "xfs", "size": 0, "name": "a\nb"}),
        ("networks", {"ip_range": "10.1.0.0/16"}, {"routes": [{}], "ip_range": "192.0.2.0/24", "name": ""}),
        ("primary_ips", {"type": "ipv4", "location": "fra"}, {"type": "ipv5", "assignee_type": "lb", "name": ""}),
        ("floating_ips", {"type": "ipv4"}, {"type": "ipv5"}),
        ("ssh_keys", {}, {"public_key": "text"}),
    ]
    for path, valid, fields in cases:
        for field, value in fields.items():
            error = refused(customer, "invalid_input", f"POST {path}", **{"name": "one", **valid, field: value})
            expect(error.details["fields"][0]["name"], field)
    for field, value in {"port": "70000", "source_ips": None, "protocol": "icmp"}.items():
        refused(customer, "invalid_input", "POST firewalls", name="one", rules=[{**SSH_RULE, field: value}])
    refused(customer, "invalid_input", "POST floating_ips", type="ipv4", home_location="nowhere")
    for query in ["page=-1", "per_page=x", "sort=colour", "colour=red", "label_selector=a in ("]:
        expect(refused(customer, "invalid_input", f"GET servers?{query}").message.split(":")[0], query.split("=")[0])
    customer.expect_empty()


def test_rate_limit_headers() -> None:
    token, started = Customer().token, int(time.time())
    expect(send(token, "servers").headers["RateLimit-Limit"], "200")
    headers = send(token, "firewalls", '{"name": "one"}').headers
    expect((headers["RateLimit-Limit"], headers["RateLimit-Remaining"]), ("300", "299"))
    assert int(headers["RateLimit-Reset"]) > started, headers
    slow = Customer(calls_per_second=1)
    limited = next(it for it in (send(slow.token, "servers") for _ in range(100)) if it.status_code == 429)
    expect((limited.json()["error"]["code"], limited.headers["RateLimit-Remaining"]), ("rate_limit_exceeded", "0"))
    expect(limited.headers["Retry-After"], "1")
    expect(slow.client.servers.get_all(), [])


def test_names_and_labels_stay_text() -> None:
    customer = Customer(UNLIMITED)
    for path, number in one_of_each(customer).items():
        collection, field = getattr(customer.client, path), "description" if path == "images" else "name"
        for text in ['"},<b>&\\u0041 %2F+ü', "../$(id) {{7*7}}", "007", "null"]:
            # The provider's own label `tenant` decides who owns a domain.
            labels = {"tenant": "bob", "note": text}
            collection.get_by_id(number).update(**{field: text}, labels=labels)
            found = collection.get_by_id(number) if path == "images" else collection.get_by_name(text)
            expect((found.id, getattr(found, field), found.labels), (number, text, labels))


def references(ids: dict[str, int]) -> list[tuple[str, str, dict[str, object]]]:
    """Each body that has an id, with its collection and its action, if any."""
    server, keys = {"server": ids["servers"]}, {"ssh_keys": [ids["ssh_keys"]]}
    image, network = {"image": ids["images"]}, {"network": ids["networks"]}
    group, targets = (
        {"placement_group": ids["placement_groups"]},
        [{"type": "server", "server": {"id": ids["servers"]}}],
    )
    parts: list[Any] = [keys, image, group, {"firewalls": [{"firewall": ids["firewalls"]}]}]
    parts += [{path: [ids[path]]} for path in ["volumes", "networks"]]
    parts.append({"public_net": {"ipv4": ids["primary_ips"]}})
    all_bodies: list[Any] = [
        *(("servers", "", {**ORDER, **part}) for part in parts),
        ("volumes", "", {"size": 1, **server}),
        ("floating_ips", "", {"type": "ipv4", **server}),
        ("firewalls", "", {"apply_to": targets}),
        ("servers", "rebuild", image),
        ("servers", "enable_rescue", keys),
        ("servers", "attach_iso", {"iso": ids["isos"]}),
        ("servers", "add_to_placement_group", group),
        *(("servers", action, network) for action in ["attach_to_network", "detach_from_network", "change_alias_ips"]),
        ("volumes", "attach", server),
        ("floating_ips", "assign", server),
        ("firewalls", "apply_to_resources", {"apply_to": targets}),
        ("primary_ips", "", {"type": "ipv4", "assignee_id": ids["servers"]}),
        ("primary_ips", "assign", {"assignee_id": ids["servers"]}),
    ]
    return all_bodies


OTHER_ACTIONS = {
    "servers": """poweron poweroff shutdown reboot reset reset_password disable_rescue detach_iso change_type
        create_image change_dns_ptr enable_backup disable_backup request_console remove_from_placement_group""",
    "volumes": "detach resize",
    "networks": "add_subnet delete_subnet add_route delete_route change_ip_range",
    "floating_ips": "unassign change_dns_ptr",
    "primary_ips": "unassign change_dns_ptr",
    "firewalls": "set_rules remove_from_resources",
}


def test_another_tenants_ids_are_not_found() -> None:
    owner, other = Customer(UNLIMITED), Customer(UNLIMITED)
    foreign = one_of_each(owner)
    other.expect_empty()
    expect(other.get("actions"), [])
    own, changeable = one_of_each(other), list(foreign)
    admin(f"POST images/{owner.id}--cd:upload", ISO, owner.token)
    [address] = owner.get("primary_ips?name=one-ipv4")
    foreign["isos"] = owner.get("isos?name=cd")[0]["id"]
    before = [owner.get(f"{path}/{number}") for path, number in foreign.items()]

    def missing(call: str, **body: object) -> None:
        # An unknown path has the same code, but another message.
        message = refused(other, "not_found", call, **body).message
        assert message.endswith(" not found") and owner.id not in message, message

    for path, number in foreign.items():
        missing(f"GET {path}/{number}")
        missing(f"GET {path}/{number}/actions")
    for path in changeable:
        missing(f"PUT {path}/{foreign[path]}", labels={"a": "b"})
        missing(f"DELETE {path}/{foreign[path]}")
        for action in ["change_protection", *OTHER_ACTIONS.get(path, "").split()]:
            missing(f"POST {path}/{foreign[path]}/actions/{action}")
    missing(f"GET servers/{foreign['servers']}/metrics?type=cpu")
    missing(f"POST primary_ips/{address['id']}/actions/change_dns_ptr", ip=address["ip"], dns_ptr="example.org")
    for verb in ["GET", "PUT", "DELETE"]:
        missing(f"{verb} primary_ips/{address['id']}")
    for path, action, body in references(foreign):
        if action:
            missing(f"POST {path}/{own[path]}/actions/{action}", **body)
            missing(f"POST {path}/{foreign[path]}/actions/{action}", **body)
        else:
            missing(f"POST {path}", name="new", **body)
    missing(f"GET servers/{foreign['servers']}/actions/{other.get('actions')[0]['id']}")
    actions = [action["id"] for action in owner.get("actions")]
    assert actions
    for number in actions:
        expect(other.get(f"actions?id={number}"), [])
        for prefix in ["", "servers/", f"servers/{own['servers']}/"]:
            missing(f"GET {prefix}actions/{number}")
    expect([owner.get(f"{path}/{number}") for path, number in foreign.items()], before)


run_tests(globals())
