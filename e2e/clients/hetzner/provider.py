"""The provider's side of the tests, through Drover's own REST API, and their common helpers."""

import contextlib
import os
import subprocess
import sys
import time
import traceback
import uuid
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import hcloud
import requests

if Path("/proc/net/route").read_text().count("\n") > 1 or "HETZNER_ENDPOINT" not in os.environ:
    sys.exit("run this script through e2e/clients/hetzner/isolated")

ENDPOINT = os.environ["HCLOUD_ENDPOINT"]
# The number of real agents, or 0 if the nodes are simulated.
AGENTS = int(os.environ.get("DROVER_AGENTS", "0"))
MIB = 1 << 20
WAIT_S = 300
ANYWHERE = ["0.0.0.0/0", "::/0"]
SSH_RULE: dict[str, object] = {"direction": "in", "protocol": "tcp", "port": "22", "source_ips": ANYWHERE}
ORDER = {"server_type": "s1", "image": "debian", "location": "fra"}
# Simulated nodes recognise an ISO by its first bytes, and real ones by its volume descriptor.
ISO = b"ISO".ljust(32768, b"\0") + b"\1CD001".ljust(32768, b"\0")
# Nobody has the secret half.
BACKUP_KEY = "drover-public-9a6a59bf7bfd6389159a2c7a45bae05b412837814c630591b632bbd4a886ab6e7300b2f5"
OPTIONAL_BACKUPS = {
    "backup": {"target": "backupTargets/nas", "interval": "86400s", "window": "01:00-06:00", "keepLast": 7},
    "backupPrice": {"monthly": "0.798"},
}


def admin(call: str, data: bytes | None = None, secret: str = os.environ["DROVER_TOKEN"], /, **body: object) -> Any:
    method, path = call.split()
    headers = {"Authorization": f"Bearer {secret}"}
    url = f"{os.environ['DROVER_URL']}/v1/{path}"
    response = requests.request(method, url, data=data, json=body or None, headers=headers, timeout=WAIT_S)
    assert response.ok, f"{call}: {response.text}"
    return response.json()


def add_plan(name: str, call: str = "POST plans", /, **fields: object) -> None:
    plan = {"vcpus": 1, "memoryBytes": 32 * MIB, "diskBytes": 8 * MIB, "network": "networks/wan", "orderable": True}
    price = {"hourly": "0.0065", "monthly": "3.99"}
    admin(call, plan={"name": f"plans/{name}", "price": price, **plan, **fields})


def set_prices() -> None:
    admin("PUT priceList", priceList={"currency": "EUR", "volume": {"hourly": "0.00007", "monthly": "0.05"}})


def have_pools() -> bool:
    with contextlib.suppress(AssertionError, requests.ConnectionError):
        return len(admin("GET pools").get("pools", [])) == AGENTS
    return False


def open_shop() -> None:
    """Completes the cluster. Only the plan `shared` has no IPv6 prefix for each server."""
    if AGENTS:
        until(have_pools)
        # These agents use this machine's kernel, which may lack WireGuard.
        admin("PUT cluster/policy", policy={"encryptPrivateNetworks": False})
        admin("POST images/debian:upload?visibility=IMAGE_VISIBILITY_PUBLIC", b"disk".ljust(MIB, b"\0"))
    admin("POST locations", location={"name": "locations/fra", "displayName": "Frankfurt"})
    for node in admin("GET nodes")["nodes"]:
        admin(f"PATCH {node['name']}", node={"labels": {"location": "fra"}})
    routed = {"name": "networks/wan", "mode": "NETWORK_MODE_ROUTED", "routing": {"upstream": "UPSTREAM_BGP"}}
    admin("POST networks", network={**routed, "subnet": "192.0.2.0/24", "ipv6Subnet": "2001:db8::/48"})
    admin("POST networks", network={"name": "networks/br", "subnet": "203.0.113.0/24", "ipv6Subnet": "2001:db8:1::/64"})
    set_prices()
    Path("nas").mkdir()
    target = {"name": "backupTargets/nas", "directory": str(Path("nas").resolve()), "masterPublicKey": BACKUP_KEY}
    admin("POST backupTargets", target=target)
    add_plan("s1", **OPTIONAL_BACKUPS)
    add_plan("s2", memoryBytes=64 * MIB, diskBytes=16 * MIB)
    add_plan("shared", network="networks/br")
    admin("POST images/installer:upload?visibility=IMAGE_VISIBILITY_PUBLIC", ISO)
    admin("PATCH settings", settings={"rescueImage": "images/debian"}, updateMask="rescueImage")


def new_key(file: str = "") -> str:
    file = file or uuid.uuid4().hex
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-C", "test", "-f", file], check=True)
    return Path(f"{file}.pub").read_text()


def until(holds: Callable[[], object]) -> None:
    deadline = time.monotonic() + WAIT_S
    while not holds():
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.1)


def expect(found: Any, expected: object) -> None:
    assert found == expected, f"expected {expected!r}, found {found!r}"


class Customer:
    """A new tenant that can order."""

    def __init__(self, calls_per_second: int = 0, **tenant: object) -> None:
        self.id = f"t{uuid.uuid4().hex[:8]}"
        self.name = f"tenants/{self.id}"
        admin("POST tenants", tenant={"name": self.name, "ordering": True, **tenant})
        token = {"name": f"tokens/{self.id}", "role": "ROLE_TENANT", "tenant": self.id, "mayOrder": True}
        self.token = admin("POST tokens", token={**token, "callsPerSecond": calls_per_second})["secret"]
        self.client = hcloud.Client(
            self.token, api_endpoint=ENDPOINT, api_endpoint_hetzner=ENDPOINT, poll_interval=0.1, poll_max_retries=600
        )

    def call(self, call: str, **body: object) -> Any:
        """Makes a request, and polls its actions as the Go library does."""
        method, path = call.split(" ", 1)
        response = self.client.request(method, f"/{path}", json=body or None)
        if method != "GET":
            for action in [response.get("action"), *response.get("actions", []), *response.get("next_actions", [])]:
                if action:
                    self.finish(action)
        return response

    def finish(self, action: dict[str, Any]) -> None:
        def has_ended() -> bool:
            action.update(*self.call(f"GET actions?id={action['id']}&page=1&sort=status&sort=id")["actions"])
            return bool(action["status"] != "running")

        until(has_ended)
        expect((action["status"], action["error"]), ("success", None))

    def get(self, path: str) -> Any:
        """One resource, or one page of them."""
        return next(iter(self.call(f"GET {path}").values()))

    def create(self, collection: str, **body: object) -> Any:
        return self.call(f"POST {collection}", **body)[collection[:-1]]["id"]

    def domain(self, name: str) -> Any:
        """A server, as the provider sees it."""
        found = admin(f"GET resources?tenant={self.name}&collection=domains&displayName={name}")
        return admin(f"GET {found['resources'][0]['name']}")

    def expect_empty(self) -> None:
        for path in ["servers", "volumes", "networks", "firewalls", "floating_ips", "placement_groups", "ssh_keys"]:
            expect(self.get(path), [])
        expect(self.get("images?type=snapshot") + self.get("primary_ips"), [])


def run_tests(names: dict[str, Any]) -> None:
    """Runs a module's `test_` functions at the same time, because the clients mostly sleep between polls."""
    open_shop()
    with ThreadPoolExecutor(max_workers=8) as pool:
        results = {name: pool.submit(test) for name, test in names.items() if name.startswith("test_")}
    for name, result in results.items():
        print(name, "FAILED" if result.exception() else "ok")
        if error := result.exception():
            traceback.print_exception(error)
    sys.exit(any(result.exception() for result in results.values()))
