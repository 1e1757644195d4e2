"""Measures the lock libraries in turn on one Redis server, and writes the results. See docs/benchmarks.md."""

import argparse
import bisect
import datetime
import json
import os
import platform
import random
import re
import statistics
import subprocess
import sys
import time
from pathlib import Path

import instructions
import page
from libraries import HERE, LIBRARIES, build, version
from workers import Redis, Worker

RESULTS = HERE / "results.json"
TICK = os.sysconf("SC_CLK_TCK")
PROCESSORS = sorted(os.sched_getaffinity(0))

FREE = list(LIBRARIES)
# `library:N` polls every N ms instead of using the library's default. redislock does not wait by default.
WAITING = [
    "tenure", "tenure-drop", "bare", "rslock", "rslock:1", "redsync", "redsync:1", "redislock:1", "rueidislock",
    "redisson", "redisson-fenced", "redlock", "redlock:1", "redis-py", "redis-py:1",
]
RUST = ["tenure", "tenure-drop", "bare", "rslock"]
CROWDED = ["tenure", "bare", "rslock", "redsync", "rueidislock"]
# What they measure is in docs/benchmarks.md. Durations are in seconds, except hold, away and ttl: they are in milliseconds.
SCENARIOS = {
    "A": {"peers": FREE, "tasks": 1, "seconds": 2},
    "G": {"peers": [*RUST, "redislock"], "tasks": 1, "seconds": 2, "awake": 1},
    "P": {"peers": ["tenure", "bare", "redislock"], "tasks": 1, "seconds": 2, "processors": 1},
    "B": {"peers": FREE, "tasks": 128, "seconds": 2},
    "C": {"peers": CROWDED, "tasks": 32, "seconds": 2, "shared": 1},
    "D": {"peers": CROWDED, "tasks": 1, "seconds": 3, "shared": 1, "hold": 1, "processes": 8},
    "F": {"peers": WAITING, "tasks": 1, "seconds": 3, "shared": 1, "hold": 10, "away": 10, "processes": 2},
    "E": {"peers": [peer for peer in WAITING if peer != "tenure-drop" and ":" not in peer], "tasks": 8, "ttl": 2_000},
}
# The letter of the count of instructions, which runs these scenarios once under valgrind.
INSTRUCTIONS, COUNTED = "I", {"instructions_1": "A", "instructions_128": "B"}
# A run is discarded if other processes have used this share of the machine. It is tried this often.
DISTURBED, TRIES = 0.1, 4


def cpu_time(processes):
    """Returns the CPU time of these processes in seconds."""
    stats = [Path(f"/proc/{process.pid}/stat").read_text().rsplit(")", 1)[1].split() for process in processes]
    return sum(int(fields[11]) + int(fields[12]) for fields in stats) / TICK


def thread_switches(processes):
    """Returns how often each thread has given up its processor, which it does to wait."""
    switches = {}
    for process in processes:
        for status in Path(f"/proc/{process.pid}/task").glob("*/status"):
            try:
                switches[status] = int(status.read_text().split("\nvoluntary_ctxt_switches:")[1].split()[0])
            except (FileNotFoundError, ProcessLookupError):
                pass  # the thread has ended
    return switches


def busy_time():
    """Returns for how many seconds the processors have worked since boot, in total."""
    user, nice, system, _, _, irq, softirq, steal = map(int, Path("/proc/stat").read_text().split(maxsplit=9)[1:9])
    return (user + nice + system + irq + softirq + steal) / TICK


def wait_until_idle(limit):
    """Waits until no other process uses the processors, for `limit` seconds at most."""
    end = time.monotonic() + limit
    while time.monotonic() < end:
        before = busy_time()
        time.sleep(0.4)
        if busy_time() - before < 0.08:
            return


def percentiles(name, nanos):
    values = sorted(nanos)
    at = lambda share: values[int(len(values) * share)] / 1e3 if values else None
    return {f"{name}_p50_us": at(0.5), f"{name}_p99_us": at(0.99)}


def hand_offs(holds):
    """Yields the time from the start of each release until a process that already waited has the lock.

    If other processes were faster than the waiting one, their holds count as a part of this time.
    """
    others = sorted((granted, releasing) for _, granted, releasing in holds)
    for asked, granted, _ in holds:
        # The last hold that began before this process asked. Was it still held then?
        _, releasing = others[bisect.bisect(others, (asked,)) - 1]
        if asked < releasing < granted:
            yield granted - releasing


# Runs only when a processor would be idle, and keeps it awake. Waking it takes longer than answering a request.
SPIN = "import os\nos.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))\nwhile True: pass"


def load(redis, peer, scenario):
    """Acquires and releases for some seconds."""
    spinners = [subprocess.Popen([sys.executable, "-c", SPIN]) for _ in range(os.cpu_count() * scenario.get("awake", 0))]
    workers = [Worker(redis, peer, scenario, warm_up(peer, scenario)) for _ in range(scenario.get("processes", 1))]
    processes = [worker.process for worker in workers]

    def usage():
        ours, server = cpu_time(processes), redis.cpu_time()
        others = busy_time() - ours - server - cpu_time(spinners)
        return time.monotonic(), ours, server, others, thread_switches(processes)

    try:
        for worker in workers:
            worker.read()
        before = usage()
        for worker in workers:
            worker.go()
        # Before the end, because some workers end their threads then.
        time.sleep(scenario["seconds"] - 0.1)
        after = usage()
        done = [worker.read() for worker in workers]
    finally:
        for worker in workers:
            worker.end()
        for spinner in spinners:
            spinner.kill()
            spinner.wait()
    pairs = [count for one in done for count in one["pairs"]]
    rate = sum(pairs) / scenario["seconds"]
    window, ours, server, others = (after[n] - before[n] for n in range(4))
    switches = sum(count - before[4].get(thread, 0) for thread, count in after[4].items())
    # The share of the machine that was lost to other processes.
    result = {"rate": rate, "others": others / window / os.cpu_count()}
    if sum(pairs):
        per_pair = 1 / window / rate
        result |= {"client_cpu_us": ours * per_pair * 1e6, "redis_cpu_us": server * per_pair * 1e6, "switches": switches * per_pair}
    if len(pairs) > 1:
        result["least_to_most"] = min(pairs) / max(max(pairs), 1)
    holds = [hold for one in done for hold in one["holds"]]
    if holds:
        result |= percentiles("wait", (granted - asked for asked, granted, _ in holds))
        result |= percentiles("hand_off", hand_offs(holds))
    else:
        result |= {"p50_us": done[0]["p50_us"], "p99_us": done[0]["p99_us"]}
    return result


def warm_up(peer, scenario):
    """Returns for how many seconds a worker warms up. The JVM needs longer, because it compiles its code then."""
    return 3 + scenario.get("processes", 1) if peer.startswith("redisson") else 1


def crash(redis, peer, scenario):
    """Kills the holder of eight locks before it renews any, while a second process waits for each lock."""
    holder, waiter = (Worker(redis, peer, scenario, 0, MODE="crash") for _ in range(2))
    try:
        holder.read(), waiter.read()
        holder.go()
        held = holder.read()
        time.sleep(random.random() / 10)
        waiter.go()
        time.sleep(0.25)
        holder.process.kill()
        granted = waiter.read()
    finally:
        holder.end()
        waiter.end()
    late = [(after - before) / 1e6 - scenario["ttl"] for before, after in zip(held, granted)]
    return {"late_p50_ms": statistics.median(late), "late_max_ms": max(late)}


def undisturbed(redis: Redis, peer: str, scenario: dict) -> dict:
    """Returns the result of a run that no other process has disturbed, or a failure."""
    for _ in range(TRIES):
        wait_until_idle(5)
        redis.command("FLUSHALL")
        # The workers inherit our processors.
        for pid in (0, redis.process.pid):
            os.sched_setaffinity(pid, PROCESSORS[: scenario.get("processors")])
        try:
            result = (load if "seconds" in scenario else crash)(redis, peer, scenario)
        except (RuntimeError, json.JSONDecodeError) as error:
            return {"failed": str(error)}
        if result.get("others", 0) < DISTURBED:
            return result
    return {"failed": "other processes disturbed it"}


def run(plan, redis):
    """Yields the scenario, the peer and the result of each run, and prints the progress."""
    # Seconds, of which some are for starting the processes.
    cost = lambda name, peer: 1 + SCENARIOS[name].get("seconds", 3) + SCENARIOS[name].get("shared", 0) + warm_up(peer, SCENARIOS[name])
    left, passed, start = sum(cost(*one) for one in plan), 0, time.monotonic()
    print(f"{len(plan)} runs, about {left / 60:.0f} minutes", flush=True)
    for n, (name, peer) in enumerate(plan, 1):
        result = undisturbed(redis, peer, SCENARIOS[name])
        left, passed = left - cost(name, peer), passed + cost(name, peer)
        minutes = (time.monotonic() - start) / passed * left / 60
        print(f"{n}/{len(plan)}  {name} {peer:18} {page.headline(name, result):32} {minutes:4.0f} min left", flush=True)
        yield name, peer, result


def main():
    letters = "".join(SCENARIOS) + INSTRUCTIONS
    parser = argparse.ArgumentParser(prog="cargo xtask bench", description=__doc__)
    parser.add_argument("--peers", nargs="?", const="", default="", help="only these libraries, besides tenure and bare")
    parser.add_argument("--scenarios", default=letters, help="some of the letters in docs/benchmarks.md")
    parser.add_argument("--rounds", type=int, default=9, help="0 writes the page again from results.json")
    parser.add_argument("--seconds", type=int, help="the duration of each run, instead of 2 or 3 seconds")
    options = parser.parse_args()
    if other := set(options.scenarios) - set(letters):
        parser.error(f"there is no scenario {min(other)}; there are {', '.join(letters)}")
    only = {"tenure", "bare", *options.peers.split(",")} if options.peers else {*FREE, *WAITING}
    if other := only - {*FREE, *WAITING}:
        parser.error(f"there is no peer {min(other)}; there are {', '.join(dict.fromkeys(FREE + WAITING))}")
    timed = [name for name in options.scenarios if name != INSTRUCTIONS]
    chosen = {name: [peer for peer in SCENARIOS[name]["peers"] if peer in only] for name in timed}
    results = json.loads(RESULTS.read_text()) if RESULTS.exists() else {}
    if options.rounds:
        for scenario in SCENARIOS.values():
            if options.seconds and "seconds" in scenario:
                scenario["seconds"] = options.seconds
        counts = INSTRUCTIONS in options.scenarios
        build({peer.partition(":")[0] for peer in only}, {"valgrind": "valgrind"} if counts else {})
        results |= measure(chosen, options.rounds) if chosen else {}
        save(results)
        if counts:
            counted = {number: SCENARIOS[name] for number, name in COUNTED.items()}
            server, runs = instructions.count([peer for peer in FREE if peer in only], counted)
            results[INSTRUCTIONS] = described(runs, server)
            save(results)
    page.write(results)


def save(results: dict) -> None:
    """Writes results.json, with one line for each run."""
    text = json.dumps(results, indent=1)
    RESULTS.write_text(re.sub(r"\{[^{}]*\}", lambda flat: " ".join(flat[0].split()), text) + "\n")


def measure(chosen, rounds):
    # Each round has an order of its own, so that no library is always measured after the same one.
    turns = [name for _ in range(rounds) for name in chosen]
    plan = [(name, peer) for name in turns for peer in random.sample(chosen[name], len(chosen[name]))]
    runs = {name: {peer: [] for peer in peers} for name, peers in chosen.items()}
    redis = Redis()
    try:
        server = redis.info("server")["redis_version"]
        for name, peer, result in run(plan, redis):
            runs[name][peer].append(result)
    except KeyboardInterrupt:
        print("Stopped. Only scenarios that all libraries have run are written.")
    finally:
        redis.end()
    return {name: described(peers, server) for name, peers in runs.items() if all(peers.values())}


def described(runs: dict[str, list[dict]], server: str) -> dict:
    """Returns the runs of one scenario, by peer and round, with the machine and the versions."""
    cpu = next((line.split(":")[1].strip() for line in open("/proc/cpuinfo") if line.startswith("model name")), platform.machine())
    rounded = lambda result: {name: float(f"{value:.4g}") if isinstance(value, float) else value for name, value in result.items()}
    return {
        "date": str(datetime.date.today()),
        "machine": f"{os.cpu_count()} processors ({cpu}), Linux {platform.release().split('-')[0]}, Redis {server}",
        "versions": {library: version(library) for library in LIBRARIES if library in runs},
        "runs": {peer: [rounded(result) for result in results] for peer, results in runs.items()},
    }


main()
