"""Writes the tables of docs/benchmarks.md, and its charts, from the results."""

import math

import matplotlib
from matplotlib import pyplot

from libraries import HERE, LIBRARIES

PAGE = HERE / "../../../docs/benchmarks.md"
BEGIN, END = "<!-- Written by `cargo xtask bench --peers`: begin -->\n", "<!-- end -->\n"

# The names of the numbers, and whether more is better.
NUMBERS = {
    "rate": ("pairs/s", True),
    "p50_us": ("p50 µs", False),
    "p99_us": ("p99 µs", False),
    "hand_off_p50_us": ("hand-off p50 µs", False),
    "hand_off_p99_us": ("hand-off p99 µs", False),
    "wait_p50_us": ("wait p50 µs", False),
    "wait_p99_us": ("wait p99 µs", False),
    "least_to_most": ("least/most", True),
    "late_p50_ms": ("p50 ms", False),
    "late_max_ms": ("longest ms", False),
    "client_cpu_us": ("client CPU µs", False),
    "redis_cpu_us": ("Redis CPU µs", False),
    "switches": ("thread switches", False),
}
COSTS = ["client_cpu_us", "redis_cpu_us", "switches"]
# The title and the numbers of each scenario, in the order of the page. The first number is the one that it is about.
SCENARIOS = {
    "A": ("a free lock, 1 task", ["p50_us", "p99_us", "rate", *COSTS]),
    "G": ("a free lock, 1 task, processors kept awake", ["p50_us", "p99_us", "rate", *COSTS]),
    "B": ("free locks, 128 tasks", ["rate", "p50_us", "p99_us", *COSTS]),
    "F": ("hand-off between two processes", ["hand_off_p50_us", "hand_off_p99_us", *COSTS]),
    "D": ("8 processes that always want the lock", ["rate", "wait_p50_us", "wait_p99_us", "least_to_most", *COSTS]),
    "C": ("32 tasks of one process that always want the lock", ["rate", "p50_us", "p99_us", "least_to_most", *COSTS]),
    "E": ("the holder is killed", ["late_p50_ms", "late_max_ms"]),
}


def show(value):
    if value is None:
        return "–"
    return f"{value:,.0f}" if abs(value) >= 100 else f"{value:.2g}" if abs(value) < 10 else f"{value:.0f}"


def headline(scenario, result):
    """Returns the most important number of one run."""
    number = SCENARIOS[scenario][1][0]
    return result.get("failed") or f"{show(result.get(number))} {NUMBERS[number][0]}"


def ordered(peers, number):
    """Returns the peers that have this number, the best one first."""
    return sorted((peer for peer in peers if number in peers[peer]), key=lambda peer: peers[peer][number], reverse=NUMBERS[number][1])


def table(peers, numbers):
    yield "| | " + " | ".join(NUMBERS[number][0] for number in numbers) + " |"
    yield "| --- |" + " ---: |" * len(numbers)
    ranks = ordered(peers, numbers[0])
    for peer in ranks + [peer for peer in peers if peer not in ranks]:
        cells = []
        for number in numbers:
            value, bare = peers[peer].get(number), peers.get("bare", {}).get(number)
            relative = f" ({show(value / bare)}×)" if number in COSTS and value is not None and bare and peer != "bare" else ""
            cells.append(show(value) + relative)
        name = f"**{peer}**" if peer.startswith("tenure") else peer
        yield f"| {name} | " + " | ".join(cells) + " |"


def losses(results):
    """Yields a line for each number in which another peer is more than 5 % better than tenure."""
    for name, (title, numbers) in SCENARIOS.items():
        peers = results.get(name, {}).get("peers", {})
        for number in numbers:
            ours = peers.get("tenure", {}).get(number)
            if ours is None:
                continue
            better = lambda value: value > ours * 1.05 if NUMBERS[number][1] else value < ours * 0.95
            ahead = [peer for peer in ordered(peers, number) if not peer.startswith("tenure") and better(peers[peer][number])]
            if ahead:
                shown = ", ".join(f"{peer} {show(peers[peer][number])}" for peer in ahead[:3])
                more = f", and {len(ahead) - 3} more" if len(ahead) > 3 else ""
                yield f"| {title} | {NUMBERS[number][0]} | {show(ours)} | {shown}{more} |"


def tables(results):
    measured = {}
    for name in SCENARIOS:
        if name in results:
            one = results[name]
            rounds = f"{one['rounds']} run{'s' * (one['rounds'] > 1)}" + (f" of {one['seconds']} s" if one["seconds"] else "")
            busy = sum(numbers.get("others", 0) >= 0.1 for numbers in one["peers"].values())
            busy = f"; **other programs disturbed {busy} of {len(one['peers'])} peers**" if busy else ""
            measured.setdefault(f"{one['date']}, {one['machine']}", []).append(f"{name}: {rounds}{busy}")
    for machine, scenarios in measured.items():
        yield f"Measured on {machine}. Runs of each peer, of which the tables show the medians:\n"
        yield from (f"* {line}" for line in scenarios)
        yield ""
    for name, (title, numbers) in SCENARIOS.items():
        if name in results:
            yield f"### {name}: {title}\n"
            yield from table(results[name]["peers"], numbers)
            yield ""
    yield "### Where tenure loses\n"
    yield "Numbers in which another library is more than 5 % better:\n"
    yield "| scenario | number | tenure | better |\n| --- | --- | ---: | --- |"
    yield from losses(results)
    yield "\n### Versions\n"
    yield "| | language | version | how it waits by default |\n| --- | --- | --- | --- |"
    versions = {library: version for one in results.values() for library, version in one["versions"].items()}
    for name, (language, _, waits) in LIBRARIES.items():
        if name in versions:
            yield f"| {name} | {language} | {versions[name]} | {waits} |"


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
    peers = lambda name: results.get(name, {}).get("peers", {})
    (HERE / "charts").mkdir(exist_ok=True)
    if peers("A") and peers("B"):
        chart("free.svg", [
            ("1 task: median µs, less is better", peers("A"), "p50_us", None),
            ("128 tasks: pairs/s, more is better", peers("B"), "rate", None),
        ])
    if peers("F"):
        chart("hand-off.svg", [("Median (bar) and 99th percentile (dot) in µs, less is better", peers("F"), "hand_off_p50_us", "hand_off_p99_us")])
    text = PAGE.read_text()
    before, _, rest = text.partition(BEGIN)
    _, _, after = rest.partition(END)
    PAGE.write_text(before + BEGIN + "\n" + "\n".join(tables(results)) + "\n\n" + END + after)
    print("Wrote docs/benchmarks.md, and its results and charts in dev/benchmarks/peers.")
