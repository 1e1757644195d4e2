"""Checks that tenure and other lock libraries exclude each other on one key. See docs/migrate.md.

Each library's process and one of tenure take turns on one lock, and no two holds may overlap. Then each is killed while
it holds locks, and the other one gets them when their time has passed.
"""

import itertools
import sys
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager

import servers
from libraries import Peer, build
from runs import holds_of
from workers import Order, Worker, new_keys

LIBRARIES = ["redsync", "redislock", "redlock", "redis-py", "rslock"]
TENURE = Peer("tenure", "plain")
TURNS_TTL_MS = 5_000
CRASH_TTL_MS = 1_000


@contextmanager
def connected(peer: Peer, port: int, ttl_ms: int) -> Iterator[Worker]:
    with closing(Worker(peer.library)) as worker:
        worker.send(peer, port, Order(new_keys(1)), ttl_ms)
        worker.read()
        yield worker


def take_turns(port: int, other: Peer) -> None:
    (key,) = new_keys(1)
    order = Order([key, key], run_ms=3_000, hold_ms=2, away_ms=5)
    with connected(TENURE, port, TURNS_TTL_MS) as our_worker, connected(other, port, TURNS_TTL_MS) as their_worker:
        our_worker.send(TENURE, port, order, TURNS_TTL_MS)
        their_worker.send(other, port, order, TURNS_TTL_MS)
        reports = [our_worker.read(), their_worker.read()]

    for earlier, later in itertools.pairwise(holds_of(reports)):
        assert earlier.releasing <= later.granted, f"tenure and {other.library} held the lock at the same time"
    ours, theirs = (len(holds_of([report])) for report in reports)
    assert ours and theirs, f"tenure held the lock {ours} times, and {other.library} {theirs} times"
    print(f"{other.library}: no two of {ours} + {theirs} holds overlapped", flush=True)


def crash(port: int, holder: Peer, waiter: Peer) -> None:
    """Kills a process that holds four locks, for which another one waits."""
    order = Order(new_keys(4), keep=True)
    with connected(holder, port, CRASH_TTL_MS) as holding, connected(waiter, port, CRASH_TTL_MS) as waiting:
        holding.send(holder, port, order, CRASH_TTL_MS)
        held = holding.read()["granted"]
        waiting.send(waiter, port, order, CRASH_TTL_MS)
        time.sleep(0.1)
        holding.process.kill()
        taken = waiting.read()["granted"]

    times = [(after - before) / 1e6 for before, after in zip(held, taken)]
    span = f"{min(times):.0f} to {max(times):.0f} ms"
    outcome = f"{holder.library} was killed: {waiter.library} had its locks {span} after their grants"
    # Redis counts in milliseconds, from a little before the holder knew of its grant.
    assert min(times) > CRASH_TTL_MS - 100, f"{outcome}, and their ttl is {CRASH_TTL_MS} ms"
    print(f"  {outcome}", flush=True)


def main() -> None:
    chosen = [library for library in LIBRARIES if library in sys.argv[1:]] or LIBRARIES
    build({"tenure", *chosen})
    with servers.redis() as redis:
        for library in chosen:
            other = Peer(library, poll_ms=5)
            take_turns(redis.port, other)
            crash(redis.port, holder=other, waiter=TENURE)
            crash(redis.port, holder=TENURE, waiter=other)


if __name__ == "__main__":
    main()
