"""The soak's model of each VPS, and its comparison with the guest's own report and with the frames on the switch."""

import sys
import time
from dataclasses import dataclass, field

from desk import each, page, sh, vpsctl, wait

GUEST_TIMEOUT_S = 60


@dataclass
class Vps:
    name: str
    tenant: str
    external_id: str
    """Unlike the name, it is never reused."""
    ordered: float = field(default_factory=time.time)
    deleted: float | None = None
    created: str = ""
    address: str = ""
    mac: str = ""
    plan: str = "small"
    disk_mib: int = 32
    has_second_interface: bool = False
    is_in_private_network: bool = False
    former_tenants: list[str] = field(default_factory=list)
    boots: dict[str, dict[str, str]] = field(default_factory=dict)
    """The last report of each boot, by its id."""
    flushed: int = 0
    """The guest numbers its writes. All up to this one are on its disk."""
    backups: dict[str, range] = field(default_factory=dict)
    """The numbers that the last write in each backup can have."""
    new_disk: range | None = range(1)
    """The same for a disk that replaces the guest's, which must then reboot."""
    has_lost_power: bool = False
    """Whether it was stopped since the last check, by a power cut or a suspension."""
    power_losses: int = 0

    def report(self) -> dict[str, str]:
        return wait(f"the page of {self.name}", lambda: page(self.address, patience=1), GUEST_TIMEOUT_S)

    def may_be_down(self) -> bool:
        return bool(self.deleted or self.new_disk or self.has_lost_power)

    def senders(self) -> list[str]:
        return sh(f"./drover-lab senders {self.mac}").split()

    def check(self) -> None:
        report = self.report()
        assert [report[key] for key in ("corrupt", "clock_back", "disk_wrong")] == ["0"] * 3, (self, report)
        if report["boot_id"] in self.boots:
            assert self.new_disk is None, f"the guest still runs from its old disk: {self}"
        else:
            assert self.new_disk or self.has_lost_power, f"a reboot without a cause: {self}"
            expected = self.new_disk or range(self.flushed, sys.maxsize)
            if self.has_lost_power:
                # A new disk may have been written to before that.
                expected = range(expected.start, sys.maxsize)
            assert int(report["disk_kept"]) in expected, f"the disk has other writes: {self}, {report}"
        self.boots[report["boot_id"]] = report
        self.flushed = last_write(report)
        self.new_disk, self.has_lost_power = None, False
        assert wait("the memory check", lambda: page(self.address, "/check"), GUEST_TIMEOUT_S)["wrong_words"] == "0"
        disk = wait("the disk check", lambda: page(self.address, "/check-disk"), GUEST_TIMEOUT_S)
        assert disk["wrong_blocks"] == "0", (self, disk)
        wait(f"more writes of {self.name}", lambda: last_write(self.report()) > self.flushed, GUEST_TIMEOUT_S)
        size, expected_size = "/sh?echo%20sectors%20$(cat%20/sys/block/vda/size)", {"sectors": str(self.disk_mib << 11)}
        wait(f"the disk size of {self.name}", lambda: page(self.address, size) == expected_size, GUEST_TIMEOUT_S)
        self.check_single_copy()

    def check_single_copy(self) -> None:
        """Each copy of a guest broadcasts five frames a second, so two would alternate on the switch."""
        senders, operations = self.senders(), vpsctl(f"operation list --target domains/{self.name}")
        own = [it for it in operations if it["create_time"] >= self.created]
        migrations = sum(it["kind"] == "migrate_domain" and it["state"] != "failed" for it in own)
        assert 1 <= len(senders) <= 1 + migrations, f"{self.name} ran on {senders}, with {migrations} migrations"


def last_write(report: dict[str, str]) -> int:
    return max(int(report["disk_flushed"]), int(report["disk_kept"]))


@dataclass
class Fleet:
    all: list[Vps] = field(default_factory=list)

    def running(self) -> list[Vps]:
        return [vps for vps in self.all if not vps.deleted]

    def check(self) -> None:
        each(Vps.check, self.running())
        for tenant in {vps.tenant for vps in self.all}:
            listed = set(sh(f"DROVER_TOKEN_FILE={tenant}.token vpsctl -o name domain list").split())
            assert listed == {f"domains/{vps.name}" for vps in self.running() if vps.tenant == tenant}, listed

    def note_flushed_writes(self) -> None:
        def note(vps: Vps) -> None:
            if vps.new_disk is None and (report := page(vps.address, patience=1)) and report["boot_id"] in vps.boots:
                vps.flushed = last_write(report)

        each(note, self.running())

    def lost_power(self, host: str) -> None:
        for vps in self.running():
            if not vps.boots or vps.senders()[-1] == host:
                vps.has_lost_power = True
                vps.power_losses += 1
