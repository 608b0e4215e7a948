"""The soak's visitors, who request every guest's page throughout a round, and the count of failed requests."""

import contextlib
import threading
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field

from desk import page, say
from soak_guests import Vps

INTERVAL_S = 1
# The lab's time scale multiplies this, so the table also shows the slowest page of the guests that were not down.
# It is raised only while the soak overloads a host on purpose.
PAGE_TIMEOUT_S = 10
COLUMNS = ("rounds", "actions repeated", "pages", "failed while down", "failed otherwise", "slowest in ms")


@dataclass
class Requests:
    """The counts of COLUMNS, by disturbance."""

    counts: dict[str, Counter[str]] = field(default_factory=dict)

    def of(self, disturbance: str) -> Counter[str]:
        return self.counts.setdefault(disturbance, Counter())

    @contextlib.contextmanager
    def visiting(self, guests: list[Vps], disturbance: str, timeout: float = PAGE_TIMEOUT_S) -> Iterator[None]:
        """A page may fail only if the round reboots, stops or deletes its guest."""
        ended, counts = threading.Event(), self.of(disturbance)

        def visit(vps: Vps) -> tuple[list[bool], float]:
            answers: list[bool] = []
            slowest = 0.0
            while not answers or not ended.wait(INTERVAL_S):
                began = time.monotonic()
                answers.append(bool(page(vps.address, patience=timeout)))
                slowest = max(slowest, time.monotonic() - began)
            return answers, slowest

        with ThreadPoolExecutor(len(guests) + 1) as pool:
            visits = [pool.submit(visit, vps) for vps in guests]
            try:
                yield
            finally:
                ended.set()
        counts["rounds"] += 1
        for vps, (answers, slowest) in zip(guests, (it.result() for it in visits), strict=True):
            failed = answers.count(False)
            counts["pages"] += len(answers)
            counts["failed while down" if vps.may_be_down() else "failed otherwise"] += failed
            if not vps.may_be_down():
                counts["slowest in ms"] = max(counts["slowest in ms"], round(slowest * 1000))
            if failed and not vps.may_be_down():
                say(f"  {failed} of {len(answers)} pages of {vps.name} have FAILED")

    def check(self) -> None:
        say(" " * 16 + "".join(f"{column:>19}" for column in COLUMNS))
        for disturbance, counts in self.counts.items():
            say(f"{disturbance:16}" + "".join(f"{counts[column]:19}" for column in COLUMNS))
        assert not any(counts["failed otherwise"] for counts in self.counts.values()), "pages have failed"
