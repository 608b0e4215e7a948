"""The checks at the end of the soak: health, leaks in the daemons, usage, and leftovers on the hosts."""

import contextlib
import json
import re
import statistics
from datetime import datetime

from desk import say, sh, vpsctl, wait
from soak_guests import Fleet, Vps

SPARED_HOST = "host1"
# The soak gives this directory a loop device of its own, so that it can hang.
CONTROLLER_DATA = "/var/lib/drover-controller"
DAEMONS = ("drover-agent", "drover-controller")
# How much more a daemon may use in the last third of the samples than in the first. It varies with the host's guests
# and the controller's role, and the store's history and write buffer fill up.
GROWTH_MAX = {"KiB": 16 << 10, "threads": 4, "descriptors": 12}
WRITE_BYTES, WRITES_PER_SECOND = 64 << 10, 4
# See "Usage" in docs/billing.md.
UNCOUNTED_PER_POWER_LOSS_S = 12
# A backup pauses a guest without a guest agent. Its uptime includes the pause, and its running time does not.
PAUSE_PER_BACKUP_S = 2
UUID = "[0-9a-f]{8}(-{1,2}[0-9a-f]{4}){3}"
INVENTORY = """lvs --noheadings -o lv_name; dmsetup ls; losetup -a; ip -o link; bridge fdb show state permanent
for family in -4 -6; do ip $family route show table all; ip $family rule; ip $family neigh show proxy; done
nft list ruleset; ps -eo stat,args; findmnt -rn
find /var/lib/drover /run/drover* /tmp /var/tmp /dev/shm -xdev; find /sys/fs/cgroup -type d"""


def sample_daemons() -> dict[str, int]:
    script = (
        "cd /proc/$(systemctl show -P MainPID {}); echo ${{PWD##*/}}; "
        "awk '/^(RssAnon|Threads):/ {{print $2}}' status; ls fd | wc -l"
    )
    values = sh("\n".join(map(script.format, DAEMONS)), SPARED_HOST).split()
    names = [f"{daemon} {unit}" for daemon in DAEMONS for unit in ("pid", *GROWTH_MAX)]
    return dict(zip(names, map(int, values), strict=True))


def check_daemons(samples: list[dict[str, int]]) -> None:
    third, grown = len(samples) // 3, []
    for daemon in DAEMONS:
        assert len({it[f"{daemon} pid"] for it in samples}) == 1, f"{daemon} has restarted on {SPARED_HOST}"
        for unit, limit in GROWTH_MAX.items():
            values = [it[f"{daemon} {unit}"] for it in samples]
            say(f"{daemon}, {unit}: {values}")
            if statistics.median(values[-third:]) - statistics.median(values[:third]) > limit:
                grown.append(f"{daemon} {unit}")
    assert not grown, f"these have grown: {grown}"


def count_backups(vps: Vps) -> int:
    """Counts the backups in a deleted VPS's lifetime. An earlier or later VPS can have had the same name."""
    assert vps.deleted
    backups = [it for it in vpsctl(f"operation list --target domains/{vps.name}") if it["kind"] == "create_backup"]
    starts = [datetime.fromisoformat(it["create_time"]).timestamp() for it in backups]
    return sum(vps.ordered <= start <= vps.deleted for start in starts)


def check_usage(fleet: Fleet) -> None:
    """A VPS is billed to its tenants, for at least what its guest has reported, and at most for its lifetime."""
    records = [json.loads(line) for line in sh("vpsctl -o json usage export --include-open").splitlines()]
    billed = {(it["external_id"], it["tenant"]) for it in records}
    owned = {(vps.external_id, f"tenants/{it}") for vps in fleet.all for it in (*vps.former_tenants, vps.tenant)}
    assert billed == owned, billed
    for vps in fleet.all:
        assert vps.deleted
        own = [it["consumed"] for it in records if it["external_id"] == vps.external_id]
        lifetime, uncounted = vps.deleted - vps.ordered, vps.power_losses * UNCOUNTED_PER_POWER_LOSS_S
        for counter, unit, key, rate, paused in (
            ("running_ms", 1000, "uptime", 1, count_backups(vps) * PAUSE_PER_BACKUP_S),
            ("disk_written_bytes", WRITE_BYTES, "disk_writes", WRITES_PER_SECOND, 0),
        ):
            counted, reported = sum(it[counter] for it in own) / unit, sum(float(it[key]) for it in vps.boots.values())
            say(f"{vps.external_id}, {key}: {counted:.0f} billed, {reported:.0f} reported, in {lifetime:.0f} s")
            assert reported - paused - uncounted * rate <= counted <= lifetime * rate


def check_leftovers(fleet: Fleet, host: str) -> None:
    assert not vpsctl("volume list") and not vpsctl("snapshot list")
    traces = [UUID, r"\bdv[0-9a-f]{6}", r"\bdvp\d", r"203\.0\.113\.", r"10\.79\.0\.", "drover-vmm", "^Z", "/dev/loop"]
    traces += [text for vps in fleet.all for text in (vps.name, rf"{vps.address}\b", vps.mac)]
    left = ["not yet listed"]

    def is_clean() -> bool:
        lines = [line for line in sh(INVENTORY, host).splitlines() if CONTROLLER_DATA not in line]
        left[:] = [line for line in lines if re.search("|".join(traces), line)]
        return not left

    with contextlib.suppress(AssertionError):
        wait("the cleanup", is_clean, 15)
    assert not left, f"left on {host}:\n" + "\n".join(left)
