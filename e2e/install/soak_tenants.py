"""The actions of the soak's tenants and of their billing system. Each can be repeated after a failure."""

import json
import random
import subprocess
import time
from collections.abc import Callable
from typing import Any

from desk import PATIENCE, TIME_SCALE, page, sh, vpsctl, wait
from soak_guests import Fleet, Vps, last_write

Action = Callable[[Vps], None]
# Each tenant's second network.
TENANTS = {"acme": "backend", "globex": "routed"}
NETWORKS = {
    "lan": "--subnet 10.78.0.0/24 --gateway 10.78.0.1 --first 10.78.0.100 --last 10.78.0.105 --dhcp on",
    "backend": "--mode private --tenant acme --subnet 10.79.0.0/24",
    "routed": "--mode routed --upstream on-link --subnet 203.0.113.0/28",
}
# Memory and disk, in MiB.
PLANS = {"small": (128, 32), "large": (256, 40)}
NAMES = ["web1", "web2", "web3", "web4"]
RUNNING_MIN = 2
NOT_FOUND = 3


class RequestError(Exception):
    def __init__(self, answer: subprocess.CompletedProcess[str]) -> None:
        super().__init__(f"exit status {answer.returncode}: {answer.stderr.strip()[-500:]}")


def request(token: str, words: str, accepted_status: int = 0) -> Any:
    command = ["env", f"DROVER_TOKEN_FILE={token}.token", "vpsctl", "-o", "json", *words.split()]
    answer = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE * TIME_SCALE, check=False)
    if answer.returncode not in (0, accepted_status):
        raise RequestError(answer)
    return json.loads(answer.stdout or "null")


def open_shop(image: str) -> None:
    vpsctl(f"image import small --file {image} --format raw --visibility public")
    for role in ("billing", "administrator"):
        sh(f"vpsctl token create {role} --role {role} >{role}.token")
    for tenant in TENANTS:
        vpsctl(f"tenant create {tenant}")
        sh(f"vpsctl token create {tenant} --role tenant --tenant {tenant} >{tenant}.token")
    for name, flags in NETWORKS.items():
        vpsctl(f"network create {name} {flags}")
    for name, (memory, disk) in PLANS.items():
        limits = "--block-mail true --backups 100 --backup target=offsite,manual=50"
        vpsctl(f"plan create {name} --memory {memory}MiB --disk {disk}MiB --network lan {limits}")


def close_shop() -> None:
    for kind, flags in (("backup", "--yes"), ("plan", ""), ("network", ""), ("image", "--yes")):
        for item in vpsctl(f"{kind} list"):
            sh(f"vpsctl {kind} delete {item['name']} {flags}")
    wait("the backups' deletion", lambda: not vpsctl("backup list"), 60)


def choose(action: Action, fleet: Fleet, dice: random.Random) -> tuple[Action, Vps]:
    """Chooses a VPS for the action, or else another action that makes room for it."""
    running = fleet.running()
    free = [name for name in NAMES if name not in {vps.name for vps in running}]
    if (action is order and free) or (action is delete and len(running) <= RUNNING_MIN):
        number = len(fleet.all)
        fleet.all.append(Vps(free[0], list(TENANTS)[number % 2], f"service-{number}"))
        return order, fleet.all[-1]
    if action is restore:
        backed_up = [vps for vps in running if vps.backups]
        return (restore, dice.choice(backed_up)) if backed_up else (back_up, dice.choice(running))
    if action is transfer:
        movable = [vps for vps in running if not vps.is_in_private_network]
        return (transfer, dice.choice(movable)) if movable else (back_up, dice.choice(running))
    if action is connect:
        running = [vps for vps in running if not vps.has_second_interface] or running
    return delete if action is order else action, dice.choice(running)


def order(vps: Vps) -> None:
    contract = f"--tenant {vps.tenant} --plan {vps.plan} --external-id {vps.external_id}"
    request("billing", f"vps order {vps.name} {contract} --image small")
    domain = request(vps.tenant, f"domain show {vps.name}")
    vps.created, vps.address = domain["create_time"], domain["addresses"][0]
    vps.mac = domain["spec"]["interfaces"][0]["mac"]


def resize(vps: Vps) -> None:
    plan = next(name for name in PLANS if name != vps.plan)
    request("billing", f"vps change-plan {vps.name} {plan} {'--keep-disk' if plan == 'small' else ''}")
    vps.plan = plan
    vps.disk_mib = max(vps.disk_mib, PLANS[plan][1])


def connect(vps: Vps) -> None:
    """Adds an interface, which needs tunnels or routes on the node, and a firewall rule."""
    if len(request(vps.tenant, f"domain show {vps.name}")["spec"]["interfaces"]) == 1:
        request("billing", f"domain add-interface {vps.name} network={TENANTS[vps.tenant]}")
    if not vps.has_second_interface:
        vps.has_second_interface, vps.is_in_private_network = True, TENANTS[vps.tenant] == "backend"
    request(vps.tenant, f"firewall allow {vps.name} in tcp/80")


def reinstall(vps: Vps) -> None:
    vps.new_disk = range(1)
    request(vps.tenant, f"domain reinstall {vps.name} --allow-restart --yes")


def back_up(vps: Vps) -> None:
    first = last_write(vps.report())
    backup = request(vps.tenant, f"backup create {vps.name}")["backup"]
    # One more write can be on the disk than has been reported.
    vps.backups[backup] = range(first, last_write(vps.report()) + 2)


def restore(vps: Vps) -> None:
    """Each backup is restored in its turn, beginning with the oldest."""
    backup = next(iter(vps.backups))
    vps.new_disk = vps.backups[backup]
    request(vps.tenant, f"backup restore {backup} --allow-restart --yes")
    vps.backups[backup] = vps.backups.pop(backup)


def transfer(vps: Vps) -> None:
    """The backups stay with the previous tenant."""
    tenant = next(name for name in TENANTS if name != vps.tenant)
    request("administrator", f"domain set {vps.name} --label tenant={tenant}")
    visible = {it["name"] for it in request(tenant, "backup list")}
    assert not visible & vps.backups.keys(), f"{tenant} sees the backups of {vps}"
    vps.former_tenants.append(vps.tenant)
    vps.tenant, vps.backups = tenant, {}


def suspend(vps: Vps) -> None:
    """The guest stops, its tenant cannot start it, and it returns with its disk."""
    vps.has_lost_power = True
    request("billing", f"vps suspend {vps.name} --reason overdue")
    wait("the suspension", lambda: request(vps.tenant, f"domain show {vps.name}")["state"] == "stopped")
    assert not page(vps.address, patience=1), f"a suspended guest answers: {vps}"
    try:
        request(vps.tenant, f"domain start {vps.name}")
    except RequestError as error:
        if "suspended" not in str(error):
            raise
    else:
        raise AssertionError(f"its tenant has started {vps}")
    request("billing", f"vps unsuspend {vps.name}")


def delete(vps: Vps) -> None:
    request("administrator", f"domain delete {vps.name} --force --yes", NOT_FOUND)
    vps.deleted = time.time()


ACTIONS: list[Action] = [order, resize, connect, reinstall, back_up, restore, transfer, suspend, delete]
