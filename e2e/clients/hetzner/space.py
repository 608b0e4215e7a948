"""Sells a small directory pool to its end, on a filesystem that also holds the controller's store and other files."""

import itertools
import os
import shutil
import subprocess
from pathlib import Path
from typing import Any

from provider import MIB, Customer, add_plan, admin, expect, open_shop, until

DISK_BYTES = 20 * MIB
FOREIGN_BYTES = 134 * MIB


def run(call: str, secret: str = os.environ["DROVER_TOKEN"], /, **body: object) -> Any:
    operation = admin(f"GET {admin(call, None, secret, **body)['name']}:wait")
    expect((operation["state"], operation.get("error")), ("OPERATION_STATE_SUCCEEDED", None))
    return operation


def sell(customer: Customer, number: int) -> str:
    name = f"domains/{customer.id}--vps{number}"
    run("POST domains:order", name=name, tenant=customer.name, plan="plans/disk", image="images/debian")
    run(f"POST {name}:stop", force=True)
    return name


def write_every_byte() -> None:
    for volume in Path("/run/node1/pool/volumes").iterdir():
        with volume.open("r+b") as disk:
            disk.write(os.urandom(volume.stat().st_size))


def unavailable_bytes() -> int:
    return int(admin("GET pools?node=nodes/node1")["pools"][0]["unavailableBytes"])


def main() -> None:
    open_shop()
    add_plan("disk", diskBytes=DISK_BYTES, backup={"target": "backupTargets/nas"})
    for node in ("node2", "node3"):
        admin(f"POST nodes/{node}:cordon", b"{}")
    used = shutil.disk_usage("/run").used
    subprocess.run(["mount", "-o", f"remount,size={used + 400 * MIB}", "/run"], check=True)
    Path("/run/other").write_bytes(b"x" * FOREIGN_BYTES)
    until(lambda: used + FOREIGN_BYTES < unavailable_bytes() < used + 400 * MIB)

    greedy, neighbour = Customer(), Customer()
    copied, backed_up = sell(greedy, 0), sell(neighbour, 0)
    write_every_byte()
    try:
        for number in itertools.count():
            run("POST snapshots", greedy.token, name=f"snapshots/{greedy.id}--s{number}", domain=copied)
    except AssertionError as refusal:
        assert number > 0 and "exceeds the share" in str(refusal), refusal
    run("POST snapshots", neighbour.token, name=f"snapshots/{neighbour.id}--s", domain=backed_up)
    try:
        for number in itertools.count(1):
            sell(neighbour, number)
    except AssertionError as refusal:
        assert number > 1 and "kept for backups" in str(refusal), refusal

    write_every_byte()
    until(lambda: admin("GET pools?node=nodes/node1")["pools"][0]["state"] == "POOL_STATE_FILLING")
    run("POST backups", neighbour.token, domain=backed_up)
    # The controller still has space, too.
    Customer()


main()
