"""A VPS's whole life through the Python client, against a lab's cluster: with webhooks, traffic, and its bill."""

import csv
import http.server
import os
import subprocess
import sys
import threading
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from drover import Client, Error
from drover.v1.domain_pb2 import DOMAIN_STATE_STOPPED
from standardwebhooks import Webhook

MIB = 1 << 20
# The client's own addresses on the guests' network, through which single addresses are routed.
GATEWAY, EXTRA = "10.78.0.1", "198.51.100.8/29"
ID = f"life{int(time.time())}"
TENANT, PLAN = f"tenants/{ID}", f"plans/{ID}"


def run(*command):
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, stdin=subprocess.DEVNULL, timeout=300).stdout


def ssh(command, key="first", at=None):
    options = "BatchMode=yes ConnectTimeout=40 ServerAliveInterval=30 StrictHostKeyChecking=no UserKnownHostsFile=/dev/null"
    try:
        return run("ssh", "-Fnone", "-i", key, *(f"-o{o}" for o in options.split()), f"debian@{at or address}", command)
    except subprocess.CalledProcessError:
        return None


def settle(*options):
    """This VPS's line of the month's bills, and the script's errors, which may be of other stories' plans."""
    script = Path(__file__).parents[2] / "integrations/python/examples/settle_month.py"
    command = [sys.executable, script, time.strftime("%Y-%m", time.gmtime()), "--preview", *options]
    done = subprocess.run(command, capture_output=True, text=True, stdin=subprocess.DEVNULL, timeout=300)
    lines = [line for line in csv.DictReader(done.stdout.splitlines()) if line["domain"] == name]
    assert len(lines) == 1 and done.returncode == bool(done.stderr), done
    return lines[0], done.stderr


def new_key(file):
    run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-C", "quick-boot", "-f", file)
    return {"ssh_authorized_keys": [Path(f"{file}.pub").read_text()]}


def until(what, holds):
    end = time.monotonic() + 600
    while not holds():
        assert time.monotonic() < end, f"waited in vain: {what}"
        time.sleep(1)
    print(what, flush=True)


def refused(reason, call, **fields):
    try:
        call(**fields)
    except Error as error:
        assert error.reason == reason, f"{error.reason}: {error}"
    else:
        raise AssertionError(f"not refused with {reason}: {fields}")


class Receiver(http.server.BaseHTTPRequestHandler):
    """Fails each event's first delivery."""

    tried, events = set(), []

    def do_POST(self):
        event = Webhook(secret).verify(self.rfile.read(int(self.headers["Content-Length"])), dict(self.headers))
        is_repeated = self.headers["webhook-id"] in self.tried
        self.tried.add(self.headers["webhook-id"])
        self.events.extend([event] * is_repeated)
        self.send_response_only(204 if is_repeated else 500)
        self.end_headers()


def posted(reason, **data):
    return any(event["reason"] == reason and data.items() <= event["data"].items() for event in Receiver.events)


admin = Client.from_environment()
token = admin.CreateToken(token={"name": f"tokens/{ID}", "role": "ROLE_BILLING"}).secret
drover = Client(os.environ["DROVER_URL"], token, os.environ["DROVER_CA"])
receiver = http.server.HTTPServer(("127.0.0.1", 0), Receiver)
hook = {"name": f"webhooks/{ID}", "url": f"http://127.0.0.1:{receiver.server_port}/"}
secret = admin.CreateWebhook(webhook=hook).secret
threading.Thread(target=receiver.serve_forever, daemon=True).start()

plan = {"name": PLAN, "vcpus": 1, "memory_bytes": 512 * MIB, "disk_bytes": 1024 * MIB, "network": "networks/lan"}
slow = {"percent": 100, "action": "TRAFFIC_ACTION_SLOW", "bits_per_second": 1_000_000}
suspend = {"percent": 150, "action": "TRAFFIC_ACTION_SUSPEND"}
plan |= {"traffic_bytes": 4 * MIB, "thresholds": [slow, suspend], "metadata": {"hour": "0.25"}}
drover.CreatePlan(plan=plan)
drover.CreateTenant(tenant={"name": TENANT, "quota": {"domains": 1}})
order = {"tenant": TENANT, "plan": PLAN, "image": "images/debian13"}
once = order | {"external_id": '=1+"<b>', "request_id": str(uuid.uuid4()), "cloud_init": new_key("first")}
orders = list(ThreadPoolExecutor().map(lambda _: drover.OrderDomain(**once), range(4)))
assert len({operation.name for operation in orders}) == 1, orders
name = drover.wait(orders[0]).target
refused("QUOTA_EXCEEDED", drover.OrderDomain, **order)
address = drover.GetDomain(name=name).addresses[0]
until("its owner logs in", lambda: ssh("echo in"))
until("the webhook has its start", lambda: posted("DOMAIN_STARTED", external_id=once["external_id"]))

admin.CreateNetwork(network={"name": f"networks/{ID}", "subnet": EXTRA, "gateway": GATEWAY})
added = drover.AddAddress(name=name, network=f"networks/{ID}")
assert (added.prefix_length, added.gateway) == (32, GATEWAY), added
run("ip", "route", "replace", added.address, "via", address)
ssh(f"sudo ip address add {added.address}/32 dev enp0s1")
until("it answers at a second address", lambda: ssh("echo in", at=added.address))
drover.SetReverseDns(name=name, address=added.address, host_name="Mail.Example.org.")
until("the webhook has its name", lambda: posted("REVERSE_DNS_CHANGED", host_name="mail.example.org"))

admin.wait(admin.MigrateDomain(name=name))
assert len(ssh("head -c 4M /dev/urandom", at=added.address)) == 4 * MIB
until("its port is slowed down", lambda: posted("TRAFFIC_THRESHOLD", percent="100"))
begun = time.monotonic()
assert len(ssh("head -c 1M /dev/urandom")) == MIB
assert time.monotonic() - begun > 5, "a MiB takes 8 s at 1 Mbit/s"
ssh("head -c 1M /dev/urandom")
until("its traffic suspends it", lambda: drover.GetDomain(name=name).state == DOMAIN_STATE_STOPPED)
refused("SUSPENDED", drover.StartDomain, name=name)

drover.wait(drover.ReinstallDomain(name=name, cloud_init=new_key("second")))
drover.UpdatePlan(plan=plan | {"traffic_bytes": 1024 * MIB})
assert drover.GetDomain(name=name).contract.plan_version == 1
assert drover.ChangePlan(name=name, plan=PLAN).changed_now == ["traffic_bytes"]
until("with more traffic it runs, reinstalled, at both addresses", lambda: ssh("echo in", "second", added.address))
assert ssh("echo in") is None
drover.RemoveAddress(name=name, address=added.address)
until("its second address is gone", lambda: ssh("echo in", "second", added.address) is None)
until("and its name", lambda: posted("REVERSE_DNS_CHANGED", host_name=""))
run("ip", "route", "delete", added.address)

for _ in range(2):
    bill, errors = settle()
    assert PLAN not in errors, errors
    assert bill["external_id"] == "'" + once["external_id"], bill
    assert (bill["hours"], bill["amount"]) in [("1", "0.25"), ("2", "0.50")], bill
    assert 6 * MIB < int(bill["bytes_out"]) < 10 * MIB, bill
print(bill)

drover.TerminateDomain(name=name, undo_period={})
until("it is deleted", lambda: posted("DOMAIN_DELETED", tenant=TENANT))
drover.DeleteTenant(name=TENANT)
drover.DeletePlan(name=PLAN)
# The books keep a deleted plan's prices, and the hour of the termination counts.
last = settle()[0]
assert (last["hours"], last["amount"]) in [("1", "0.25"), ("2", "0.50")] and last["hours"] >= bill["hours"], last
bill, errors = settle("--books", "late.sqlite")
assert bill["amount"] == "" and int(bill["bytes_out"]) > 6 * MIB and PLAN in errors, (bill, errors)
admin.DeleteNetwork(name=f"networks/{ID}")
admin.DeleteWebhook(name=hook["name"])
