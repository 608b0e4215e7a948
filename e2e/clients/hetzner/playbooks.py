"""Runs Ansible as a customer, with the collection's inventory plugin."""

import os
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

from provider import Customer


def play(customer: Customer, *arguments: str) -> Iterator[str]:
    """Yields the lines of a playbook's output, and fails if the playbook does."""
    Path("hcloud.yml").write_text("plugin: hetzner.hcloud.hcloud\n")
    [library] = Path(os.environ["DROVER_CACHE"]).glob("venv-hetzner-ansible/lib/*/site-packages")
    variables = os.environ | {
        "HCLOUD_TOKEN": customer.token,
        "PYTHONPATH": str(library),
        "PYTHONUNBUFFERED": "1",
        "ANSIBLE_INVENTORY_UNPARSED_FAILED": "1",
        "ANSIBLE_PIPELINING": "1",
    }
    command = ["ansible-playbook", "--inventory", "hcloud.yml", *arguments]
    with subprocess.Popen(command, env=variables, stdout=subprocess.PIPE, text=True) as process:
        for line in filter(str.strip, process.stdout or []):
            print(time.strftime("%T"), line.rstrip("* \n"))
            try:
                yield line
            except GeneratorExit:
                process.kill()
                raise
    assert process.returncode == 0, "the playbook has failed"
