"""Measures one scenario: warms each peer up, and then runs the peers in turn."""

import random
from collections.abc import Iterator
from contextlib import contextmanager

import machine
from libraries import version
from results import Series
from runs import Figures, Runner
from scenarios import Scenario
from warm_up import warm_up
from workers import WorkerFailed

# A run is repeated if other processes have used this share of the machine.
DISTURBED = 0.1
TRIES = 3
# A connection pool may have shrunk while the other peers ran.
LEAD_IN_SECONDS = 0.2


def measure(scenario: Scenario, runners: list[Runner], rounds: int) -> list[Series]:
    peers = {runner.peer: start_series(runner, scenario) for runner in runners}
    for number in range(1, rounds + 1):
        # Each round has an order of its own, so that no library always follows the same one.
        for runner in random.sample(runners, len(runners)):
            series = peers[runner.peer]
            if series["failure"]:
                continue
            with recording_failure(runner, series):
                figures = run_undisturbed(runner, scenario)
                series["rounds"].append(figures)
                if scenario.figure in figures:
                    log(runner, f"round {number}: {scenario.figure} {figures[scenario.figure]:,.2f}")
    return list(peers.values())


def start_series(runner: Runner, scenario: Scenario) -> Series:
    peer = runner.peer
    series = Series(
        library=peer.library,
        version=version(peer.library),
        row=peer.row,
        variant=peer.variant,
        warm_up=None,
        rounds=[],
        failure=None,
    )
    with recording_failure(runner, series):
        done = warm_up(runner, scenario)
        series["warm_up"] = done
        log(runner, f"{'NOT WARM' if done['hit_cap'] else 'warm'} after {done['seconds']:g} s")
    return series


def run_undisturbed(runner: Runner, scenario: Scenario) -> Figures:
    """Returns no figures if other processes have disturbed each try."""
    for _ in range(TRIES):
        runner.run(scenario, LEAD_IN_SECONDS)
        figures = runner.run(scenario, scenario.seconds)
        if figures["others_share"] < DISTURBED:
            return figures
        log(runner, f"disturbed: other processes used {figures['others_share']:.0%} of the machine")
        machine.wait_until_idle()
    return {}


@contextmanager
def recording_failure(runner: Runner, series: Series) -> Iterator[None]:
    """A library that fails gets no new workers before the next scenario, because they would be cold."""
    try:
        yield
    except WorkerFailed as error:
        series["failure"] = str(error)
        log(runner, f"FAILED: {error}")
        for worker in runner.workers:
            worker.close()


def log(runner: Runner, message: str) -> None:
    print(f"  {runner.peer!s:28} {message}", flush=True)
