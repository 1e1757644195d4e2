"""Writes the tables of docs/benchmarks.md, and its charts, from the results."""

import math
import re
import statistics
from collections.abc import Iterator

import matplotlib
from matplotlib import pyplot

from libraries import HERE, LIBRARIES

PAGE = HERE / "../../../docs/benchmarks.md"

# The number that each scenario is about.
HEADLINES = {"A": "rate", "G": "rate", "P": "rate", "B": "rate", "F": "hand_off_p50_us", "D": "rate", "C": "rate", "E": "late_p50_ms"}
# For all other numbers, less is better.
MORE_IS_BETTER = {"rate", "least_to_most"}
# The rows of the first table: a title, the scenario, its number, and the peers.
RATIOS = [
    ("uncontended locks, 128 tasks", "B", "rate", ["bare", "rslock", "redislock", "redsync", "redisson"]),
    ("an uncontended lock, 1 task", "A", "rate", ["bare", "rslock", "redislock", "redsync", "redisson"]),
    ("the same, if the processors never sleep", "G", "rate", ["rslock", "redislock"]),
    ("the same, if client and server share one processor", "P", "rate", ["bare", "redislock"]),
    ("hand-off between two processes", "F", "hand_off_p50_us", ["rueidislock", "redisson", "redsync"]),
    ("8 processes always want one lock", "D", "rate", ["redsync"]),
    ("the same: how soon 99 % of the waits end", "D", "wait_p99_us", ["redsync"]),
    ("32 tasks of one process always want one lock", "C", "rate", ["rslock"]),
]
# The columns of the other tables: a title, the scenario, and its number. The first column orders the rows.
TABLES = {
    "free": [
        ("128 tasks: locks/s", "B", "rate"), ("client CPU, µs", "B", "client_cpu_us"), ("instructions", "I", "instructions_128"),
        ("1 task: locks/s", "A", "rate"), ("client CPU, µs", "A", "client_cpu_us"), ("instructions", "I", "instructions_1"),
    ],
    "waiting": [
        ("hand-off: p50, µs", "F", "hand_off_p50_us"), ("p99, µs", "F", "hand_off_p99_us"),
        ("8 processes: locks/s", "D", "rate"), ("least/most", "D", "least_to_most"), ("after a crash, ms", "E", "late_p50_ms"),
    ],
}


def show(value):
    if value is None:
        return "–"
    return f"{value:,.0f}" if abs(value) >= 10 else f"{value:.2f}" if abs(value) < 2 else f"{value:.1f}"


def headline(scenario, result):
    """Returns the most important number of one run."""
    return result.get("failed") or f"{HEADLINES[scenario]} {show(result.get(HEADLINES[scenario]))}"


def medians(results: dict, scenario: str) -> dict[str, dict[str, float]]:
    """Returns the median of each number for each peer. Runs that failed, or were disturbed, do not count."""
    peers = {}
    for peer, runs in results.get(scenario, {}).get("runs", {}).items():
        good = [run for run in runs if "failed" not in run]
        values = {number: [run[number] for run in good if run.get(number) is not None] for run in good for number in run}
        peers[peer] = {number: statistics.median(of) for number, of in values.items() if of}
    return peers


def ordered(peers, number):
    """Returns the peers that have this number, the best one first."""
    return sorted((peer for peer in peers if number in peers[peer]), key=lambda peer: peers[peer][number], reverse=number in MORE_IS_BETTER)


def ratios(results: dict) -> Iterator[str]:
    """Yields the first table. Each ratio compares two runs of the same round."""
    yield "| on one Redis server | against | tenure is this many times as fast | lowest and highest round |\n| --- | --- | ---: | --- |"
    for title, scenario, number, peers in RATIOS:
        runs = results.get(scenario, {}).get("runs", {})
        for peer in peers:
            pairs = [(ours.get(number), theirs.get(number)) for ours, theirs in zip(runs.get("tenure", []), runs.get(peer, []))]
            rounds = [ours / theirs if number in MORE_IS_BETTER else theirs / ours for ours, theirs in pairs if ours and theirs]
            if rounds:
                yield f"| {title} | {peer} | **{show(statistics.median(rounds))}** | {show(min(rounds))} to {show(max(rounds))} |"
                title = ""
    yield ""
    measured: dict[str, list[dict]] = {}
    letters: dict[str, list[str]] = {}
    for scenario, one in ((scenario, results[scenario]) for scenario in HEADLINES if scenario in results):
        rounds = min(map(len, one["runs"].values()))
        sentence = f"with tenure {one['versions']['tenure']} in {rounds} rounds on {one['date']}: {one['machine']}."
        letters.setdefault(sentence, []).append(scenario)
        runs = measured.setdefault(sentence, [])
        runs.extend(run for of_peer in one["runs"].values() for run in of_peer)
    for sentence, runs in measured.items():
        failed = sum("failed" in run for run in runs)
        yield f"* [Scenarios](#method) {', '.join(letters[sentence])}: {sentence}" + (f" Of {len(runs)} runs, {failed} failed or were disturbed, and do not count." if failed else "")


def table(results: dict, columns: list[tuple[str, str, str]]) -> Iterator[str]:
    columns = [column for column in columns if column[1] in results or column == columns[0]]
    numbers = {scenario: medians(results, scenario) for _, scenario, _ in columns}
    yield "| | " + " | ".join(title for title, _, _ in columns) + " |"
    yield "| --- |" + " ---: |" * len(columns)
    for peer in ordered(numbers[columns[0][1]], columns[0][2]):
        cells = [show(numbers[scenario].get(peer, {}).get(number)) for _, scenario, number in columns]
        name = f"**{peer}**" if peer.startswith("tenure") else peer
        yield f"| {name} | " + " | ".join(cells) + " |"


def versions(results: dict) -> Iterator[str]:
    yield "| | language | version | how it waits by default |\n| --- | --- | --- | --- |"
    known = {library: version for one in reversed(results.values()) for library, version in one["versions"].items()}
    for name, (language, _, waits) in LIBRARIES.items():
        if name in known:
            yield f"| {name} | {language} | {known[name]} | {waits} |"


def chart(file, panels):
    """Draws horizontal bars. A panel has a title, the peers, a number, and perhaps a second number that is drawn as a dot."""
    # These greys and colours are legible on white and on black.
    grey, ours, others = "#7a7a7a", "#e8590c", "#7a8fa6"
    matplotlib.rcParams |= {
        "svg.fonttype": "none", "svg.hashsalt": "tenure", "font.family": "sans-serif", "font.size": 11,
        "text.color": grey, "xtick.color": grey, "ytick.color": grey, "axes.edgecolor": grey,
    }
    height = max(len(peers) for _, peers, *_ in panels) * 0.3 + 0.7
    figure, axes = pyplot.subplots(1, len(panels), figsize=(9, height), layout="constrained", squeeze=False)
    for axis, (title, peers, number, dot) in zip(axes[0], panels):
        names = ordered(peers, number)[::-1]
        values = [peers[name][number] for name in names]
        bars = axis.barh(names, values, color=[ours if name.startswith("tenure") else others for name in names], height=0.7)
        if dot:
            axis.plot([peers[name].get(dot, math.nan) for name in names], names, "o", color=grey, markersize=5)
            axis.set_xscale("log")
        else:
            axis.bar_label(bars, [show(value) for value in values], padding=4, color=grey)
            axis.set_xticks([])
            axis.margins(x=0.18)
        axis.set_title(title, loc="left", fontsize=11)
        axis.spines[["top", "right", "bottom"]].set_visible(False)
        axis.tick_params(length=0)
    figure.savefig(HERE / "charts" / file, transparent=True, metadata={"Date": None, "Creator": None})
    pyplot.close(figure)


def write(results):
    peers = lambda name: medians(results, name)
    (HERE / "charts").mkdir(exist_ok=True)
    if peers("A") and peers("B"):
        chart("free.svg", [
            ("1 task: median µs, less is better", peers("A"), "p50_us", None),
            ("128 tasks: locks/s, more is better", peers("B"), "rate", None),
        ])
    if peers("F"):
        chart("hand-off.svg", [("Median (bar) and 99th percentile (dot) in µs, less is better", peers("F"), "hand_off_p50_us", "hand_off_p99_us")])
    blocks = {"ratios": ratios(results), "versions": versions(results)} | {name: table(results, of) for name, of in TABLES.items()}
    fill = lambda block: block[1] + "\n\n" + "\n".join(blocks[block[2]]) + "\n\n<!-- end -->"
    marks = r"(<!-- Written by `cargo xtask bench --peers`: (\w+) -->).*?<!-- end -->"
    PAGE.write_text(re.sub(marks, fill, PAGE.read_text(), flags=re.DOTALL))
    print("Wrote docs/benchmarks.md, and its results and charts in dev/benchmarks/peers.")
