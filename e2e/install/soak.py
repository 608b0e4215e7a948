"""A provider's month: three hosts start on the previous release, are upgraded, and suffer faults while tenants work.

Each round runs one tenant's action beside one disturbance, waits until the cluster has settled, and checks all guests.
DROVER_SOAK_SEED selects their order, and DROVER_SOAK_MINUTES the duration of all rounds together.
"""

import os
import pickle
import random
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import TypeVar

import manual_tasks
import soak_audit
import soak_tenants
import three_machines
from desk import DISK, HOSTS, check_doctor, each, manual, page, run_steps, say, sh, succeeds, take, vpsctl, wait
from soak_audit import CONTROLLER_DATA
from soak_guests import Fleet
from soak_tenants import Action
from soak_visitors import PAGE_TIMEOUT_S, Requests

T = TypeVar("T")
SEED, SECONDS = int(os.environ["DROVER_SOAK_SEED"]), 60 * float(os.environ["DROVER_SOAK_MINUTES"])
E2E = Path(__file__).resolve().parents[1]
SAVED = Path("soak.pickle")
S3 = "http://10.77.0.1:7480"
# The daemons of the remaining host are never killed, so that a leak in them has time to show.
VICTIMS = [host for host in HOSTS if host != soak_audit.SPARED_HOST]
FIRST_ACTIONS = [soak_tenants.order] * 3 + [soak_tenants.connect, soak_tenants.back_up]
# Longer than a node's lease.
HUNG_FOR_S = 45
# Automatic balancing waits for seven minutes of contention.
BALANCING_TIMEOUT_S = 900
OVERLOADED_PAGE_TIMEOUT_S = 60
# The most that `vpsctl events` lists.
EVENTS_MAX = 1000
GUEST_COMMAND_LINE = (
    "console=ttyS0 quiet drover.ip=dhcp drover.fill_mib=2 drover.dirty_mib=1 drover.dirty_interval_ms=2000 "
    "drover.disk=/dev/vda2 drover.disk_kib=256 drover.disk_check=1 drover.beacon=10.78.0.255:9"
)


@dataclass
class Progress:
    """Saved after each round, for `run --resume`."""

    dice: random.Random
    fleet: Fleet = field(default_factory=Fleet)
    requests: Requests = field(default_factory=Requests)
    samples: list[dict[str, int]] = field(default_factory=list)
    actions: list[Action] = field(default_factory=list)
    disturbances: list[Callable[[], None]] = field(default_factory=list)
    rounds: int = 0
    seconds: float = 0

    def draw(self, deck: list[T], cards: list[T]) -> T:
        """Every card comes up once before any comes up again."""
        if not deck:
            deck += self.dice.sample(cards, len(cards))
        return deck.pop()


def the_controllers_get_disks() -> None:
    """The lab's hosts ignore /etc/fstab, and load no module on demand."""
    unit = f"""[Unit]
Before=drover-controller.service
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=sh -c "modprobe loop && mount -o loop {CONTROLLER_DATA}.img {CONTROLLER_DATA}"
[Install]
WantedBy=multi-user.target"""
    script = f"""mkdir {CONTROLLER_DATA}; mkfs.ext4 -q {CONTROLLER_DATA}.img 2500M
    echo '{unit}' >/etc/systemd/system/controller-disk.service; systemctl enable --now controller-disk; sync"""
    each(partial(sh, script), HOSTS)


def the_others_join() -> None:
    token = vpsctl("join-command --role both", "host1")["token"]
    for host in VICTIMS:
        manual("three-machines.md#The other machines", host, blocks=[2], DISK=DISK, TOKEN=token)
    manual("three-machines.md#Log in from a workstation")
    uplink = "echo DROVER_UPLINKS=br0 >>/etc/drover/agent.env; systemctl restart drover-agent"
    each(lambda host: sh(uplink, host), HOSTS)


def the_backup_target_starts() -> None:
    sh(f"{E2E}/ceph-cluster start ceph 10.77.0.1; {E2E}/ceph-cluster start-s3 ceph; echo drover-secret >s3.secret")
    sh(f"curl -fsS -X PUT --aws-sigv4 aws:amz:us-east-1:s3 --user drover:drover-secret {S3}/soak", "host1")
    sh("vpsctl backup key create master.key")
    location = f"--endpoint {S3} --bucket soak --access-key drover --secret-key-file s3.secret"
    vpsctl(f"backup target create offsite --key-file master.key {location}")


def the_shop_opens() -> None:
    sh(f"scp 'host1:/srv/boot/*' .; cat $({E2E}/image/ensure busybox)/busybox.cpio >>initramfs.img")
    sh(f"{E2E}/image/make-small-disk vmlinuz initramfs.img '{GUEST_COMMAND_LINE}' small.raw")
    soak_tenants.open_shop("small.raw")


def settle() -> None:
    def is_settled() -> bool:
        states = {it["state"] for kind in ("node", "pool") for it in vpsctl(f"{kind} list")}
        has_all_members = all(it["reachable"] for it in vpsctl("cluster member list"))
        if states != {"ready"} or not has_all_members or vpsctl("operation list --active"):
            return False
        # After a power loss, domains start without an operation.
        return all(it["state"] != "starting" for it in vpsctl("domain list"))

    wait("all machines, and the end of all operations and starts", is_settled, 120)


def play(disturbance: Callable[[], object] | None = None, action: Action | None = None, kind: str = "none") -> None:
    """An action that fails during a disturbance must succeed afterwards."""
    began, fleet = time.monotonic(), progress.fleet
    action = action or progress.draw(progress.actions, soak_tenants.ACTIONS)
    action, vps = soak_tenants.choose(action, fleet, progress.dice)
    progress.rounds += 1
    say(f"round {progress.rounds}: {action.__name__} {vps.name}")
    kind = getattr(disturbance, "__name__", kind)
    timeout = OVERLOADED_PAGE_TIMEOUT_S if kind == "overload" else PAGE_TIMEOUT_S
    with progress.requests.visiting([it for it in fleet.running() if it.boots], kind, timeout):
        with ThreadPoolExecutor() as pool:
            attempt = pool.submit(action, vps)
            if disturbance:
                time.sleep(progress.dice.uniform(0, 8))
                disturbance()
        settle()
        if kind != "none" and isinstance(error := attempt.exception(), soak_tenants.RequestError):
            say(f"  repeating it after: {error}")
            progress.requests.of(kind)["actions repeated"] += 1
            action(vps)
        else:
            attempt.result()
    fleet.check()
    progress.seconds += time.monotonic() - began
    SAVED.write_bytes(pickle.dumps(progress))


def choose_host(event: str, hosts: list[str]) -> str:
    """Prefers hosts with guests."""
    used = {it["node"] for it in vpsctl("domain list")}
    host = progress.dice.choices(hosts, [10 if f"nodes/{it}" in used else 1 for it in hosts])[0]
    say(f"  {event} {host}")
    return host


def drain() -> None:
    host = choose_host("draining", list(HOSTS))
    vpsctl(f"node drain {host}")
    vpsctl(f"node uncordon {host}")


def maintain() -> None:
    host = choose_host("maintaining", list(HOSTS))
    for step in ("prepare", "start", "end"):
        vpsctl(f"node maintenance {step} {host}")


def balance() -> None:
    say("  balancing: " + sh("vpsctl cluster balance --apply 2>&1 | tail -n 1"))


def kill_agent() -> None:
    sh("systemctl kill --kill-whom=main --signal=KILL drover-agent", choose_host("killing the agent of", VICTIMS))


def choose_controller(event: str) -> str:
    leader = f"host{vpsctl('cluster status')['leader_id']}"
    return choose_host(f"{leader} leads; {event}", [leader] if leader in VICTIMS else VICTIMS)


def kill_controller() -> None:
    sh("systemctl kill --signal=KILL drover-controller", choose_controller("killing the controller of"))


def hang_disk() -> None:
    """The other two controllers must accept a write meanwhile, and lose no node."""
    host, losses = choose_controller("freezing the controller's disk of"), count_events("NODE_LOST")
    sh(f"fsfreeze --freeze {CONTROLLER_DATA}", host)
    end = time.monotonic() + HUNG_FOR_S
    wait("a write", lambda: succeeds(f"vpsctl node set {host} --label round={progress.rounds}"), HUNG_FOR_S)
    time.sleep(max(0, end - time.monotonic()))
    sh(f"fsfreeze --unfreeze {CONTROLLER_DATA}", host)
    assert count_events("NODE_LOST") == losses, "a node was lost"


def count_events(text: str) -> int:
    events = sh(f"vpsctl events --limit {EVENTS_MAX}")
    assert len(events.splitlines()) < EVENTS_MAX, "older events are no longer listed, so counts cannot be compared"
    return events.count(text)


def cut_link() -> None:
    host = choose_host("cutting off", list(HOSTS))
    sh(f"./drover-lab cut {host} mgmt")
    wait("the node's loss", lambda: succeeds(f"vpsctl -o json node show {host} | grep '\"lost\"'"), 60)
    sh(f"./drover-lab join {host}")


def cut_power() -> None:
    host = choose_host("cutting the power of", VICTIMS)
    boot = vpsctl(f"node show {host}")["boot_id"]
    progress.fleet.note_flushed_writes()
    sh(f"./drover-lab kill {host}")
    progress.fleet.lost_power(host)
    sh(f"./drover-lab start {host}")
    wait("the node's return", lambda: vpsctl(f"node show {host}")["boot_id"] != boot, 120)


def business_on_the_previous_release() -> None:
    for action in FIRST_ACTIONS[progress.rounds :]:
        play(action=action)


def a_rolling_upgrade() -> None:
    take("next")
    # The manual upgrades clients last.
    sh("dpkg -x first/vpsctl_*.deb .")
    upgrades = [partial(manual_tasks.upgrade, part, [host]) for part in ("Agents", "Controllers") for host in HOSTS]
    for upgrade in upgrades[progress.rounds - len(FIRST_ACTIONS) :]:
        play(upgrade, kind="upgrade")
    take("next")
    for host in HOSTS:
        manual("upgrading.md#Running guests", HOST=host)
    vpsctl("backup target update offsite --key-file master.key")
    vpsctl("cluster policy set machine-version=8")


def business_on_an_overloaded_host() -> None:
    """The guests compute on one host until the balancer moves one. The balancer then stays on."""
    host, guests = VICTIMS[0], progress.fleet.running()
    for vps in guests:
        if vpsctl(f"domain show {vps.name}")["node"] != f"nodes/{host}":
            vpsctl(f"domain migrate {vps.name} --to {host}")
    moves = count_events(f"{host} is at ")
    # By default, a guest that has just migrated stays for six hours.
    vpsctl("cluster policy set balance=on,rest=10m")
    for vps in guests:
        # `renice` fails if the load has already ended.
        command = "yes >/dev/null 2>&1 & echo $! >/load; sleep 1; renice 19 $!"
        assert page(vps.address, "/sh?" + command.replace(" ", "%20")) is not None

    def has_moved() -> bool:
        # These reboot no guest, so the load stays.
        actions = [soak_tenants.back_up, soak_tenants.resize, soak_tenants.connect, soak_tenants.transfer]
        play(action=actions[progress.rounds % len(actions)], kind="overload")
        return count_events(f"{host} is at ") > moves

    wait("the balancer", has_moved, BALANCING_TIMEOUT_S)
    settle()
    assert len({it["node"] for it in vpsctl("domain list")}) > 1
    for vps in guests:
        assert page(vps.address, "/sh?kill%20$(cat%20/load)") is not None


def business_with_faults() -> None:
    disturbances = [drain, maintain, balance, kill_agent, kill_controller, hang_disk, cut_link, cut_power]
    # The last deck is played to its end.
    while progress.seconds < SECONDS or progress.disturbances or not progress.samples:
        play(progress.draw(progress.disturbances, disturbances))
        progress.samples.append(soak_audit.sample_daemons())
    say(f"seed {SEED}: {progress.rounds} rounds in {progress.seconds / 60:.0f} minutes")


def the_cluster_is_healthy() -> None:
    check_doctor()
    soak_audit.check_daemons(progress.samples)


def the_tenants_leave() -> None:
    while progress.fleet.running():
        soak_tenants.delete(progress.fleet.running()[0])
        SAVED.write_bytes(pickle.dumps(progress))
    soak_tenants.close_shop()
    settle()


def the_accounts_are_closed() -> None:
    soak_audit.check_usage(progress.fleet)
    each(partial(soak_audit.check_leftovers, progress.fleet), HOSTS)
    check_doctor()
    progress.requests.check()


if __name__ == "__main__":
    progress: Progress = pickle.loads(SAVED.read_bytes()) if SAVED.exists() else Progress(random.Random(SEED))
    steps = [
        the_controllers_get_disks,
        three_machines.the_first_machine,
        the_others_join,
        the_backup_target_starts,
        the_shop_opens,
        business_on_the_previous_release,
        a_rolling_upgrade,
        business_on_an_overloaded_host,
        business_with_faults,
        the_cluster_is_healthy,
        the_tenants_leave,
        the_accounts_are_closed,
    ]
    run_steps(HOSTS, steps)
