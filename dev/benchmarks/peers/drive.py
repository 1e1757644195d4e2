"""Measures the lock libraries in turn on Redis, and writes the results. See docs/benchmarks.md."""

import argparse
import time
from contextlib import ExitStack, closing

import machine
import page
import results
import rounds
import servers
from libraries import LIBRARIES, build
from runs import Runner
from scenarios import OPTIONAL, SCENARIOS
from workers import Pool


def main() -> None:
    options = parse_options()
    if options.rounds:
        build(options.peers & {peer.library for name in options.scenarios for peer in SCENARIOS[name].peers})
        measure(options)
    page.write(results.load())


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="cargo xtask bench", description=__doc__)
    parser.add_argument("--peers", nargs="?", help="only these libraries, besides tenure")
    parser.add_argument("--scenarios", default=",".join(SCENARIOS), help="some of %(default)s")
    parser.add_argument("--rounds", type=int, default=5, help="0 writes the page again from results.json")
    parser.add_argument("--seconds", type=float, help="the duration of each run, instead of 1.5 to 3 seconds")
    options = parser.parse_args()

    options.peers = (
        {"tenure", "tenure-python", *options.peers.split(",")} if options.peers else set(LIBRARIES) - OPTIONAL
    )
    if unknown := options.peers - set(LIBRARIES):
        parser.error(f"there is no peer {min(unknown)}; there are {', '.join(LIBRARIES)}")
    options.scenarios = options.scenarios.split(",")
    if unknown := set(options.scenarios) - set(SCENARIOS):
        parser.error(f"there is no scenario {min(unknown)}; there are {', '.join(SCENARIOS)}")
    if options.rounds < 0 or (options.seconds or 0) < 0:
        parser.error("--rounds and --seconds cannot be negative")
    return options


def measure(options: argparse.Namespace) -> None:
    start = time.monotonic()
    with ExitStack() as running, closing(Pool()) as pool:
        redis = running.enter_context(servers.redis())
        for number, name in enumerate(options.scenarios, 1):
            minutes = (time.monotonic() - start) / 60
            print(f"{name}: scenario {number} of {len(options.scenarios)}, after {minutes:.1f} min", flush=True)

            scenario = SCENARIOS[name]
            if options.seconds:
                scenario = scenario._replace(seconds=options.seconds)
            nodes = [redis]
            program = servers.install_newest_redis() if scenario.has_newest_redis else "redis-server"
            if scenario.has_newest_redis:
                nodes = [running.enter_context(servers.redis(program))]
            if scenario.nodes > 1:
                # A quorum stores the addresses of its members, so it cannot use the same servers through relays.
                nodes = [running.enter_context(servers.redis()) for _ in range(scenario.nodes)]
            relays = [running.enter_context(servers.relay(node)) for node in nodes if scenario.is_distant]
            peers = [peer for peer in scenario.peers if peer.library in options.peers]
            flags = ["--current-thread"] if scenario.is_current_thread else []
            runners = [Runner(peer, pool.get(peer.library, scenario.processes, flags), nodes, relays) for peer in peers]
            series = rounds.measure(scenario, runners, options.rounds)

            measurement = results.Measurement(
                date=time.strftime("%Y-%m-%d"),
                machine=machine.describe(),
                round_trip_ms=servers.round_trip_ms(relays[0] if relays else redis),
                redis=machine.redis_version(program),
                peers=series,
            )
            results.save(name, measurement)


if __name__ == "__main__":
    main()
