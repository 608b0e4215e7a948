"""Drains a node during the playbook drain.yml, and checks the statement. Without DROVER_GUESTS, nodes are simulated."""

import os
import time
from decimal import Decimal
from pathlib import Path

from playbooks import play
from provider import MIB, Customer, add_plan, admin, expect, new_key, set_prices, until

HOURLY = {"web1": Decimal("0.0065"), "web2": Decimal("0.0065"), "data": Decimal("0.00007")}


def month() -> str:
    return time.strftime("%Y-%m", time.gmtime())


set_prices()
add_plan("s1", memoryBytes=512 * MIB, diskBytes=1024 * MIB, network="networks/lan")
new_key("key")
customer, first_month, started = Customer(), month(), time.monotonic()
options = ["-e", "system=debian13"] if "DROVER_GUESTS" in os.environ else ["-e", "system=debian", "--skip-tags=guest"]
Path("hold").touch()
for line in play(customer, str(Path(__file__).with_suffix(".yml")), *options):
    if line.startswith("TASK [Wait for SSH]"):
        addresses = sorted(server["public_net"]["ipv4"]["ip"] for server in customer.get("servers"))
        expect(addresses, os.environ["DROVER_GUESTS"].split())
    elif line.startswith("TASK [Let the drain begin]"):
        drained = customer.domain("web1")["node"]
        drain = admin(f"POST {drained}:drain")["name"]
        until(lambda: customer.domain("web1")["state"] == "DOMAIN_STATE_MIGRATING")
        Path("draining").touch()
    elif line.startswith("TASK [Detach the volume]"):
        print("web1 is", customer.domain("web1")["state"])
        Path("hold").unlink()
    elif line.startswith("TASK [Attach the volume"):
        nodes = [customer.domain(name)["node"] for name in ["web1", "web2"]]
assert len({drained, *nodes}) == 3, f"after the drain of {drained}, the servers were on {nodes}"
expect(admin(f"GET {drain}:wait")["state"], "OPERATION_STATE_SUCCEEDED")
customer.expect_empty()

statements = [admin(f"GET {customer.name}/statement?month={it}") for it in sorted({first_month, month()})]
print(statements)
hours_max = 1 + (time.monotonic() - started) // 3600
for statement in statements:
    charges = statement.get("lines", [])
    if len(statements) == 1:
        expect(sorted(it["displayName"] for it in charges), sorted(HOURLY))
    assert all(1 <= it["hours"] <= hours_max for it in charges)
    amounts = [HOURLY[it["displayName"]] * it["hours"] for it in charges]
    expect([Decimal(it["amount"]) for it in charges], amounts)
    # An equal forecast shows that nothing is charged any longer.
    expect([Decimal(statement[key]) for key in ["total", "orderedTotal", "forecast"]], [sum(amounts)] * 3)
