"""Measures the final pass of `vpsctl domain import` after 1 % of a disk has changed.

Usage: final_pass.py PROGRAM_DIR WORK_DIR DISK_MIB. Prints its figures as one JSON object.

A real controller and agent run on loopback, with a directory pool. The script must be the first
process of new network, mount and PID namespaces: they keep the agent from changing this machine,
and end both daemons with the script.
"""

import filecmp
import json
import os
import random
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

MIB = 1 << 20
BLOCK_BYTES = 4096
SERVER = "127.0.0.1:7400"
START_SECONDS_MAX = 60
IMPORT_SECONDS_MAX = 1800
ISOLATE = "ip link set lo up; mount -t tmpfs tmpfs /run; mount -t sysfs -o ro sysfs /sys"


def vpsctl(*words: str) -> Any:
    command = ["vpsctl", "--server", SERVER, "-o", "json", *words]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=IMPORT_SECONDS_MAX, check=False)
    if ended.returncode != 0:
        sys.exit(f"{' '.join(command)}: {ended.stderr}")
    return json.loads(ended.stdout)


def start_cluster(programs: str, work: Path) -> None:
    controller = ["drover-controller", "--id=1", f"--listen={SERVER}", f"--member=1={SERVER}"]
    controller += [f"--data-dir={work}/controller"]
    agent = ["drover-agent", "--node=host1", f"--controller={SERVER}", "--listen=127.0.0.1:7401"]
    agent += [f"--state-dir={work}/agent", f"--pool=main=dir:{work}/pool", f"--vmm={programs}/drover-vmm"]
    agent += ["--core-scheduling=off"]  # The agent must not turn this machine's SMT off.
    (work / "pool").mkdir()
    daemons = [subprocess.Popen([*command, "--cluster-id=bench"], stdout=sys.stderr) for command in (controller, agent)]
    deadline = time.monotonic() + START_SECONDS_MAX
    while not any(pool.get("size_bytes") for pool in vpsctl("pool", "list")):
        if time.monotonic() > deadline or any(daemon.poll() is not None for daemon in daemons):
            sys.exit("the agent has not reported its pool")
        time.sleep(0.2)


def measure(work: Path, name: str, disk_mib: int, blocks: list[int]) -> dict[str, float]:
    """Pre-copies a disk of random data, overwrites `blocks`, and finishes the import."""
    disk, configuration = work / "disk.raw", work / f"{name}.conf"
    with disk.open("wb") as file:
        for _ in range(disk_mib):
            file.write(os.urandom(MIB))
    # Proxmox's format. Without a VM number, vpsctl treats the guest as possibly running.
    configuration.write_text(f"name: {name}\nmemory: 128\nboot: order=virtio0\nvirtio0: {disk}\n")
    command = ["domain", "import", str(configuration), "--force"]
    first = vpsctl(*command)["passes"][0]
    with disk.open("r+b") as file:
        for block in blocks:
            os.pwrite(file.fileno(), os.urandom(BLOCK_BYTES), block * BLOCK_BYTES)
        os.fsync(file.fileno())
    [final] = vpsctl(*command, "--source-stopped")["passes"]

    uid = vpsctl("volume", "show", f"{name}-0")["uid"]
    [volume] = (work / "pool").rglob(f"*{uid}")
    if not filecmp.cmp(disk, volume, shallow=False):
        sys.exit(f"{volume} differs from its source")
    traffic = final["sent_bytes"] + final["received_bytes"]
    return {
        f"first_pass_{name}_s": round(first["seconds"], 2),
        f"final_pass_{name}_s": round(final["seconds"], 2),
        f"final_pass_{name}_fraction": round(traffic / final["size_bytes"], 4),
    }


def main() -> None:
    programs, work, disk_mib = sys.argv[1], Path(sys.argv[2]), int(sys.argv[3])
    if os.getpid() != 1:
        sys.exit("run this with: unshare --net --mount-proc --pid --kill-child")
    for name in [name for name in os.environ if name.startswith("DROVER_")]:
        del os.environ[name]
    os.environ.update(PATH=f"{programs}:{os.environ['PATH']}", XDG_CONFIG_HOME=str(work))
    subprocess.run(["sh", "-ec", ISOLATE], check=True)
    start_cluster(programs, work)
    count = disk_mib * MIB // BLOCK_BYTES
    changes = {
        "contiguous": list(range(count // 2, count // 2 + count // 100)),
        "scattered": random.Random(1).sample(range(count), count // 100),
    }
    figures: dict[str, float] = {"final_pass_disk_mib": disk_mib}
    for name, blocks in changes.items():
        figures |= measure(work, name, disk_mib, blocks)
    figures["final_pass_fraction"] = max(figures[f"final_pass_{name}_fraction"] for name in changes)
    print(json.dumps(figures))


if __name__ == "__main__":
    main()
