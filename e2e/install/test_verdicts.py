"""Breaks each property that the soak and a release run claim to check. Recorded answers stand in for the lab."""

import json
import os
import runpy
import subprocess
import tempfile
import unittest
from datetime import UTC, datetime
from pathlib import Path
from unittest import mock

os.environ["TIME_SCALE"] = "0"

import soak_audit
import soak_guests
import soak_visitors

TEST_LONG = Path(__file__).resolve().parents[2] / "scripts/test-long"
REPORT = {"boot_id": "a", "corrupt": "0", "clock_back": "0", "disk_wrong": "0", "disk_kept": "0", "uptime": "50"}


def running_vps():
    boots = {"a": {**REPORT, "disk_writes": "100"}}
    return soak_guests.Vps("web1", "acme", "service-0", 0, 100, "", "10.78.0.100", "52:54", boots=boots, new_disk=None)


class GuestChecks(unittest.TestCase):
    def check(self, vps=None, step=1, senders="host1", **changes):
        flushed = iter(range(10, 99))

        def page(_address, path="/", **_):
            fields = {"disk_flushed": str(next(flushed) * step), "wrong_words": "0", "wrong_blocks": "0"}
            return {"sectors": changes.get("sectors", "65536")} if path.startswith("/sh") else REPORT | fields | changes

        with mock.patch.multiple(soak_guests, page=page, sh=lambda _: senders, vpsctl=lambda _: []):
            (vps or running_vps()).check()

    def test_each_fault_of_a_guest_fails(self):
        self.check()
        faults = {"corrupt": "1", "clock_back": "1", "disk_wrong": "1", "wrong_words": "1", "wrong_blocks": "1"}
        faults |= {"boot_id": "b", "sectors": "1", "step": 0, "senders": "host1 host2"}
        for name, value in faults.items():
            with self.subTest(name), self.assertRaises(AssertionError):
                self.check(**{name: value})

    def test_a_power_loss_may_not_lose_a_flushed_write(self):
        def after_power_loss(kept):
            vps = running_vps()
            vps.flushed, vps.has_lost_power = 5, True
            self.check(vps, boot_id="b", disk_kept=kept)

        after_power_loss("5")
        with self.assertRaisesRegex(AssertionError, "other writes"):
            after_power_loss("4")

    def test_a_restore_must_replace_the_disk(self):
        vps = running_vps()
        vps.new_disk = range(1)
        with self.assertRaisesRegex(AssertionError, "old disk"):
            self.check(vps)


@mock.patch.object(soak_audit, "say", lambda _: None)
class FinalChecks(unittest.TestCase):
    def test_a_leak_or_a_restart_of_a_daemon_fails(self):
        first = {f"{daemon} {unit}": 1 for daemon in soak_audit.DAEMONS for unit in ("pid", *soak_audit.GROWTH_MAX)}
        soak_audit.check_daemons([first] * 6)
        for name in first:
            with self.subTest(name), self.assertRaises(AssertionError):
                soak_audit.check_daemons([first] * 4 + [{**first, name: 1 << 20}] * 2)

    def test_wrong_usage_fails(self):
        def check(tenant="acme", running_ms=60_000, blocks=100, kind="create_backup", second=50):
            consumed = {"running_ms": running_ms, "disk_written_bytes": blocks << 16}
            record = {"external_id": "service-0", "tenant": f"tenants/{tenant}", "consumed": consumed}
            operation = {"kind": kind, "create_time": datetime.fromtimestamp(second, UTC).isoformat()}
            with mock.patch.multiple(soak_audit, sh=lambda _: json.dumps(record), vpsctl=lambda _: [operation]):
                soak_audit.check_usage(soak_guests.Fleet([running_vps()]))

        check()
        check(running_ms=48_000)
        faults = [{"tenant": "globex"}, {"running_ms": 47_000}, {"running_ms": 101_000}, {"blocks": 99}]
        # Only a backup in the VPS's own lifetime explains a pause.
        faults += [{"running_ms": 48_000, "kind": "migrate_domain"}, {"running_ms": 48_000, "second": 101}]
        for fault in faults:
            with self.subTest(fault), self.assertRaises(AssertionError):
                check(**fault)

    def test_a_failed_page_fails_unless_its_guest_was_down(self):
        def check(answer, has_lost_power):
            vps, requests = running_vps(), soak_visitors.Requests()
            vps.deleted = None
            with mock.patch.multiple(soak_visitors, page=lambda *_, **__: answer, say=lambda _: None):
                with requests.visiting([vps], "drain"):
                    vps.has_lost_power = has_lost_power
                requests.check()

        check(REPORT, has_lost_power=False)
        check(None, has_lost_power=True)
        with self.assertRaisesRegex(AssertionError, "pages have failed"):
            check(None, has_lost_power=False)

    def test_the_slowest_page_is_of_a_guest_that_was_not_down(self):
        for has_lost_power, slowest in ((False, 42_000), (True, 0)):
            vps, requests = running_vps(), soak_visitors.Requests()
            vps.deleted, vps.has_lost_power = None, has_lost_power
            clock = mock.Mock(monotonic=mock.Mock(side_effect=range(0, 4200, 42)))
            with (
                mock.patch.multiple(soak_visitors, page=lambda *_, **__: REPORT, time=clock),
                requests.visiting([vps], "drain"),
            ):
                pass
            self.assertEqual(requests.of("drain")["slowest in ms"], slowest)

    def test_a_leftover_fails(self):
        def check(line):
            with mock.patch.multiple(soak_audit, sh=lambda *_: f"thin\n{line}", vpsctl=lambda _: []):
                soak_audit.check_leftovers(soak_guests.Fleet([running_vps()]), "host1")

        check("br0")
        for line in ("drover_volume_647d67a1-c5a8-45c1-ae8a", "dvf7af6e7e-0", "Ss drover-vmm run", "10.78.0.100 dev"):
            with self.subTest(line), self.assertRaisesRegex(AssertionError, "left on host1"):
                check(line)


class ReleaseRun(unittest.TestCase):
    def test_a_shortened_soak_has_not_passed(self):
        script = runpy.run_path(str(TEST_LONG))
        with tempfile.TemporaryDirectory() as folder:
            results = script["Results"](Path(folder) / "results.json")
        for seconds, status in ((936, "SHORTENED"), (4233, "passed")):
            results.latest["install::soak_2"] = script["Result"](True, results.source("install::soak_2"), 0, seconds)
            self.assertEqual(results.status("install::soak_2"), status)

    def test_a_variable_that_shortens_a_scenario_is_refused(self):
        environment = os.environ | {"DROVER_ROUND_TRIPS": "1"}
        command = [TEST_LONG, "--release", "no-such-scenario"]
        refused = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
        self.assertEqual(refused.returncode, 2)
        self.assertIn("DROVER_ROUND_TRIPS", refused.stderr)
