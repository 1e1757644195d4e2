"""One run of one peer, and its figures."""

import bisect
import statistics
import time
from collections.abc import Iterator
from itertools import pairwise
from typing import NamedTuple

import machine
from libraries import Peer
from scenarios import Scenario
from servers import Server
from workers import Order, Worker, WorkerFailed, new_keys

Figures = dict[str, float]


class Hold(NamedTuple):
    """Times of CLOCK_MONOTONIC, in nanoseconds."""

    asked: int
    granted: int
    releasing: int


class Runner(NamedTuple):
    peer: Peer
    workers: list[Worker]
    nodes: list[Server]
    relays: list[Server]

    def run(self, scenario: Scenario, seconds: float) -> Figures:
        if any(worker.process.poll() is not None for worker in self.workers):
            raise WorkerFailed("its worker exited")
        port, *more_ports = [server.port for server in (self.relays if scenario.is_distant else self.nodes)]
        order = Order(new_keys(scenario.tasks), round(seconds * 1e3), scenario.hold_ms, scenario.away_ms)

        start = time.monotonic()
        before = self.cpu_seconds()
        for worker in self.workers:
            worker.send(self.peer, port, order, more_ports=more_ports)
        reports = [worker.read() for worker in self.workers]
        used = {part: total - before[part] for part, total in self.cpu_seconds().items()}
        elapsed = time.monotonic() - start

        counts = [task["locks"] for report in reports for task in report["tasks"]]
        # At the deadline, each lock is half done on average. Without this, many tasks would penalise slower peers.
        unfinished = len(order.keys) / 2
        figures = {
            "rate": (sum(counts) + unfinished) / seconds,
            "least_to_most": min(counts) / max(*counts, 1),
            "jit_share": max(report.get("jit_ms", 0) for report in reports) / 1e3 / seconds,
            "others_share": used["others"] / elapsed / machine.PROCESSORS,
        }
        # Each task finishes one more lock after the deadline.
        locks = sum(counts) + len(counts)
        for part in ("client", "redis", "relay"):
            figures[f"{part}_cpu_us"] = used[part] / locks * 1e6
        return figures | waiting_figures(holds_of(reports))

    def cpu_seconds(self) -> dict[str, float]:
        """Idle workers count among the others, so they cannot disturb a run unnoticed."""
        ours = {
            "client": sum(machine.cpu_seconds(worker.process.pid) for worker in self.workers),
            "redis": sum(machine.cpu_seconds(node.pid) for node in self.nodes),
            "relay": sum(machine.cpu_seconds(relay.pid) for relay in self.relays),
        }
        return ours | {"others": machine.busy_seconds() - sum(ours.values())}


def holds_of(reports: list[dict]) -> list[Hold]:
    """Returns the holds in the order of their grants."""
    tasks = [task for report in reports for task in report["tasks"]]
    holds = [Hold(**hold) for task in tasks for hold in task["holds"]]
    return sorted(holds, key=lambda hold: hold.granted)


def waiting_figures(holds: list[Hold]) -> Figures:
    figures = {}
    if holds:
        figures["longest_wait_ms"] = max(hold.granted - hold.asked for hold in holds) / 1e6
    if len(holds) > 1:
        figures["idle_ms"] = statistics.median(after.granted - hold.releasing for hold, after in pairwise(holds)) / 1e6
    if times := list(hand_offs(holds)):
        figures["hand_off_ms"] = statistics.median(times) / 1e6
    return figures


def hand_offs(holds: list[Hold]) -> Iterator[int]:
    """Yields the time from the start of each release until a process that already waited has the lock.

    If other processes were faster than the waiting one, their holds count as a part of this time.
    """
    grants = [hold.granted for hold in holds]
    for hold in holds:
        # The last hold that began before this process asked.
        index = bisect.bisect_left(grants, hold.asked) - 1
        if index >= 0 and hold.asked < holds[index].releasing:
            yield hold.granted - holds[index].releasing
