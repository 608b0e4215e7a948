"""Packer's builder `hcloud`. No guest runs, so it provisions nothing."""

import json
import os
import subprocess
from pathlib import Path

from provider import ENDPOINT, ORDER, WAIT_S, Customer, expect, open_shop


def build(name: str, **source: object) -> None:
    builder = {"type": "hcloud", "endpoint": ENDPOINT, "communicator": "none", "poll_interval": "100ms"}
    builder |= {"server_type": "s1", "location": "fra", "server_name": f"for-{name}", "snapshot_name": name}
    Path("build.json").write_text(json.dumps({"builders": [{**builder, **source, "snapshot_labels": {"os": name}}]}))
    variables = os.environ | {"HCLOUD_TOKEN": customer.token, "CHECKPOINT_DISABLE": "1"}
    subprocess.run(["/usr/bin/packer", "build", "build.json"], env=variables, check=True, timeout=WAIT_S)


open_shop()
customer = Customer()
build("base", image="debian")
build("web", image_filter={"with_selector": ["os==base"], "most_recent": True})
images = customer.get("images?type=snapshot")
found = sorted((it["description"], it["status"], it["created_from"]["name"]) for it in images)
expect(found, [("base", "available", "for-base"), ("web", "available", "for-web")])
customer.create("servers", name="web", **{**ORDER, "image": customer.get("images?label_selector=os=web")[0]["id"]})
expect([[it["name"] for it in customer.get(path)] for path in ["servers", "ssh_keys"]], [["web"], []])
