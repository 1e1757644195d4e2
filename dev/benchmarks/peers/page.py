"""Writes the figures in README.md, docs/benchmarks.md and dev/benchmarks/README.md from the results."""

import re
import statistics
import sys
import textwrap
from collections.abc import Iterator
from itertools import product
from typing import NamedTuple

from libraries import FORMS, HERE, LIBRARIES, Peer
from results import Results, Series
from scenarios import PYTHON, RUN_TASKS, SCENARIOS, run_scenario_name

PAGES = [HERE / "../../../README.md", HERE / "../../../docs/benchmarks.md", HERE / "../README.md"]
BLOCK = re.compile(
    r"(?P<mark><!-- Written by `cargo xtask bench --peers`: (?P<name>\w+) -->).*?<!-- end -->", re.DOTALL
)
MISSING = "–"
# The rates of these scenarios drift so much between rounds that their medians and their ratios contradict each other.
UNSTEADY = {"near-1280"}
VARIANT_MARKS = {"async": "ᵃ", "nodelay": "ⁿ", "pipelined": "ᵖ"}


class Column(NamedTuple):
    title: str
    scenario: str
    figure: str = "rate"


UNCONTENDED = [
    Column("Loopback: 1 task", "near-1"),
    Column("16", "near-16"),
    Column("128", "near-128"),
    Column("1 ms away: 1 task", "far-1"),
    Column("16", "far-16"),
    Column("128", "far-128"),
    Column("CPU time (µs): client", "near-128", "client_cpu_us"),
    Column("Redis", "near-128", "redis_cpu_us"),
]
WAITING = [
    Column("Hand-off (ms)", "hand-off", "hand_off_ms"),
    Column("8 processes: locks/s", "contended"),
    Column("Longest wait (ms)", "contended", "longest_wait_ms"),
    Column("Least/most", "contended", "least_to_most"),
]
WAITING_FAR = [
    Column("2 processes: locks/s", "hand-off-far"),
    Column("Idle between holds (ms)", "hand-off-far", "idle_ms"),
    Column("8 processes: locks/s", "contended-far"),
    Column("Idle between holds (ms)", "contended-far", "idle_ms"),
    Column("Least/most", "contended-far", "least_to_most"),
]
# These have tables of their own.
OWN_TABLES = {column.scenario for column in WAITING_FAR}
# The title, the number of tasks, and the form of tenure. rslock has its default settings.
FAVOURABLE = [
    ("1 task; only rslock waits for the release", 1, Peer("tenure", "dropped")),
    ("16 tasks; rslock without `TCP_NODELAY`", 16, Peer("tenure")),
    ("128 tasks; rslock without `TCP_NODELAY`", 128, Peer("tenure")),
]


def write(results: Results) -> None:
    if not results:
        sys.exit("There are no results to write. Measure at least one round.")
    blocks = {
        "summary": summary(results),
        "ratios": ratios(results),
        "favourable": favourable(results),
        "uncontended": table(results, UNCONTENDED),
        "waiting": table(results, WAITING),
        "waiting_far": table(results, WAITING_FAR),
        "runtimes": runtimes(results),
        "quorum": quorum(results),
        "python": python(results),
        "libraries": libraries(results),
        "conditions": conditions(results),
    }

    def fill(block: re.Match) -> str:
        return "\n".join([block["mark"], "", *blocks[block["name"]], "", "<!-- end -->"])

    for page in PAGES:
        page.write_text(BLOCK.sub(fill, page.read_text()))
    print("Wrote README.md, docs/benchmarks.md and dev/benchmarks/README.md from dev/benchmarks/peers/results.json.")


def summary(results: Results) -> Iterator[str]:
    """The README's three sentences."""
    far = [f"far-{tasks}" for tasks in RUN_TASKS]
    near = [f"near-{tasks}" for tasks in RUN_TASKS]
    near += [run_scenario_name(*setup) for setup in product(RUN_TASKS, (False, True), (False, True))]
    quorums = [name for name, scenario in SCENARIOS.items() if scenario.nodes > 1]
    polling = Peer("rslock", poll_ms=1).row
    far_ratio = spread(results, far, FORMS["run"])
    near_ratio = spread(results, near, FORMS["run"])
    quorum_ratio = spread(results, quorums, "tenure")
    contended_ratio = spread(results, ["contended"], "tenure", polling)
    contended = ranked(results, "contended")
    our_wait = cell(contended.get("tenure"), "longest_wait_ms")
    their_wait = cell(contended.get(polling), "longest_wait_ms")

    text = (
        f"In the [benchmarks](docs/benchmarks.md), with Redis 1 ms away, `run` has {far_ratio} "
        "the throughput of [rslock](https://docs.rs/rslock), a plain `SET NX` lock without fencing tokens or a queue. "
        f"On loopback it has {near_ratio}, depending on the number of tasks, the runtime and "
        f"the Redis version, and on Redlock tenure reaches {quorum_ratio}. "
        f"When eight processes contend for one lock, tenure has {contended_ratio} "
        f"the throughput of rslock polling every 1 ms, and its longest wait is {our_wait} ms, against {their_wait} ms."
    )
    yield from textwrap.wrap(text, width=120, break_long_words=False, break_on_hyphens=False)


def spread(results: Results, scenarios: list[str], ours: str, theirs: str = "rslock") -> str:
    """Returns the lowest and the highest of the scenarios' median ratios between two rows' rates."""
    medians = []
    for scenario in scenarios:
        rows = ranked(results, scenario)
        if rounds := round_ratios(rows.get(ours), rows.get(theirs), "rate"):
            medians.append(statistics.median(rounds))
    if not medians:
        return MISSING
    lowest = show(min(medians))
    highest = show(max(medians))
    return f"{lowest}×" if lowest == highest else f"{lowest}× to {highest}×"


def ratios(results: Results) -> Iterator[str]:
    titles = ["Relative to rslock", "With `run`", "Fastest other library", "Relative to it"]
    yield line("One Redis server", *titles)
    yield line("---", *("---" for _ in titles))
    for name, scenario in SCENARIOS.items():
        rows = ranked(results, name)
        if "tenure" not in rows or scenario.nodes > 1 or name in UNSTEADY | OWN_TABLES:
            continue
        rest = (row for row in rows if row not in ("tenure", *FORMS.values(), "rslock", "bare"))
        fastest = next(rest, MISSING)
        against_rslock = ratio(rows["tenure"], rows.get("rslock"), scenario.figure)
        with_run = ratio(rows.get(FORMS["run"]), rows.get("rslock"), scenario.figure)
        against_fastest = ratio(rows["tenure"], rows.get(fastest), scenario.figure)
        yield line(scenario.title, against_rslock, with_run, fastest, against_fastest)


def runtimes(results: Results) -> Iterator[str]:
    yield line("`run` on loopback, relative to rslock", "1 task", *(str(tasks) for tasks in RUN_TASKS[1:]))
    yield line("---", *("---" for _ in RUN_TASKS))
    for is_newest, is_current in product((False, True), repeat=2):
        names = [run_scenario_name(tasks, is_newest, is_current) for tasks in RUN_TASKS]
        if redis := {results[name]["redis"] for name in names if name in results}:
            rankings = [ranked(results, name) for name in names]
            cells = [ratio(rows.get(FORMS["run"]), rows.get("rslock"), "rate") for rows in rankings]
            yield line(f"Redis {listed(redis)}, {'current-thread' if is_current else 'multi-threaded'} runtime", *cells)


def quorum(results: Results) -> Iterator[str]:
    yield line("Locks per second", "tenure", "rslock", "Ratio")
    yield line("---", "---:", "---:", "---")
    for name, scenario in SCENARIOS.items():
        if scenario.nodes > 1:
            rows = ranked(results, name)
            ours = rows.get("tenure")
            theirs = rows.get("rslock")
            yield line(scenario.title, cell(ours, "rate"), cell(theirs, "rate"), ratio(ours, theirs, "rate"))


def python(results: Results) -> Iterator[str]:
    yield from table(results, [Column(scenario.title, name, scenario.figure) for name, scenario in PYTHON.items()])
    cells = []
    for name, scenario in PYTHON.items():
        rows = ranked(results, name)
        ours = rows.pop("tenure-python", None)
        cells.append(ratio(ours, next(iter(rows.values()), None), scenario.figure))
    yield line("tenure relative to the fastest of the others", *cells)


def favourable(results: Results) -> Iterator[str]:
    yield line("tenure relative to rslock", "Loopback", "1 ms away")
    yield line("---", "---", "---")
    for title, tasks, ours in FAVOURABLE:
        cells = []
        for scenario in (f"near-{tasks}", f"far-{tasks}"):
            cells.append(ratio(find(results, scenario, ours), find(results, scenario, Peer("rslock")), "rate"))
        yield line(title, *cells)


def find(results: Results, scenario: str, peer: Peer) -> Series | None:
    peers = results[scenario]["peers"] if scenario in results else []
    return next((series for series in peers if (series["row"], series["variant"]) == (peer.row, peer.variant)), None)


def ratio(tenure: Series | None, peer: Series | None, figure: str) -> str:
    rounds = round_ratios(tenure, peer, figure)
    if not rounds:
        return MISSING
    return f"**{show(statistics.median(rounds))}** ({show(min(rounds))} to {show(max(rounds))})"


def round_ratios(tenure: Series | None, peer: Series | None, figure: str) -> list[float]:
    """Compares the runs of the same round."""
    if not tenure or not peer:
        return []
    rounds = []
    for ours, theirs in zip(tenure["rounds"], peer["rounds"]):
        if ours.get(figure) and theirs.get(figure):
            quotient = ours[figure] / theirs[figure]
            rounds.append(quotient if figure == "rate" else 1 / quotient)
    return rounds


def table(results: Results, columns: list[Column]) -> Iterator[str]:
    yield line("", *(column.title for column in columns))
    yield line("---", *("---:" for _ in columns))
    rankings = {column.scenario: ranked(results, column.scenario) for column in columns}
    rows = dict.fromkeys(row for ranking in rankings.values() for row in ranking)
    for row in rows:
        cells = [cell(rankings[column.scenario].get(row), column.figure) for column in columns]
        yield line("**tenure**" if row == "tenure" else row, *cells)


def cell(series: Series | None, figure: str) -> str:
    if not series:
        return MISSING
    return show(statistics.median(values(series, figure))) + VARIANT_MARKS.get(series["variant"], "")


def libraries(results: Results) -> Iterator[str]:
    yield line("", "Language", "Version", "Default way of waiting", "Longest warm-up (s)", "Total warm-up (s)")
    yield line("---", "---", "---", "---", "---:", "---:")
    for name, library in LIBRARIES.items():
        own = [series for series in all_series(results) if series["library"] == name]
        seconds = [series["warm_up"]["seconds"] for series in own if series["warm_up"]]
        if seconds:
            versions = listed({series["version"] for series in own})
            yield line(name, library.language, versions, library.waits, f"{max(seconds):g}", f"{sum(seconds):g}")


def conditions(results: Results) -> Iterator[str]:
    rounds = listed({len(series["rounds"]) for series in all_series(results) if not series["failure"]})
    dates = listed({measurement["date"] for measurement in results.values()})
    machine = listed({measurement["machine"] for measurement in results.values()})
    yield f"* Measured in {rounds} rounds on {dates}: {machine}."

    round_trips = [results[name]["round_trip_ms"] for name in results if SCENARIOS[name].is_distant]
    if round_trips:
        yield f"* A `PING` through the idle relay took {show(statistics.median(round_trips))} ms."

    runs = [figures for series in all_series(results) for figures in series["rounds"]]
    if disturbed := runs.count({}):
        yield f"* Of {len(runs)} runs, {disturbed} were disturbed on every attempt and aren't counted."

    for name, measurement in results.items():
        for series in measurement["peers"]:
            peer = series["row"] + VARIANT_MARKS.get(series["variant"], "")
            if series["warm_up"] and series["warm_up"]["hit_cap"]:
                yield f"* **{peer} hit the cap of its warm-up** (`{name}`), so it may be faster."
            if series["failure"]:
                yield f"* **{peer} failed** (`{name}`): {series['failure']}."


def ranked(results: Results, scenario: str) -> dict[str, Series]:
    """Returns the best variant for each row, the fastest row first."""
    if scenario not in results:
        return {}
    figure = SCENARIOS[scenario].figure
    measured = [series for series in results[scenario]["peers"] if values(series, figure)]
    measured.sort(key=lambda series: statistics.median(values(series, figure)), reverse=figure == "rate")
    rows: dict[str, Series] = {}
    for series in measured:
        rows.setdefault(series["row"], series)
    return rows


def all_series(results: Results) -> list[Series]:
    return [series for measurement in results.values() for series in measurement["peers"]]


def values(series: Series, figure: str) -> list[float]:
    return [figures[figure] for figures in series["rounds"] if figure in figures]


def show(value: float) -> str:
    if value < 2:
        return f"{value:.2f}"
    if value < 10:
        return f"{value:.1f}"
    three_digits = float(f"{value:.3g}")
    return f"{three_digits:,.0f}"


def listed(items: set) -> str:
    return " and ".join(str(item) for item in sorted(items))


def line(*cells: str) -> str:
    return "| " + " | ".join(cells) + " |"
