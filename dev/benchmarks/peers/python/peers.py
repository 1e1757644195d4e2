"""The Python worker: redis-py's asyncio Lock. See docs/benchmarks.md."""

import asyncio
import json
import os
import random
import sys
import time

import redis.asyncio

now = time.monotonic_ns


def number(name):
    return int(os.environ[name])


def print_json(what):
    print(json.dumps(what), flush=True)


async def work(lock, deadline, hold, away):
    times, holds = [], []
    while (start := now()) < deadline:
        await lock.acquire()
        granted = now()
        if hold:
            await asyncio.sleep(hold / 1e3)
        releasing = now()
        await lock.release()
        end = now()
        # A long wait counts even if it ends late.
        if hold:
            holds.append([start, granted, releasing])
        if end > deadline:
            break
        times.append(end - start)
        if away:
            await asyncio.sleep(random.random() * 2 * away / 1e3)
    return times, holds


async def crash(lock):
    """Acquires TASKS locks, prints when each was granted, and holds them until the process is killed."""
    async with lock(f"warm {os.getpid()}"):
        pass
    print_json("ready")
    sys.stdin.readline()

    async def take(n):
        await asyncio.sleep(n * 0.023)
        await lock(f"crash {n}").acquire()
        return now()

    print_json(await asyncio.gather(*map(take, range(number("TASKS")))))
    sys.stdin.readline()


async def main():
    # Each task needs a connection. With the default of 100, more tasks would fail.
    client = redis.asyncio.Redis(port=number("PORT"), max_connections=1_000)
    poll = {"sleep": number("POLL") / 1e3} if number("POLL") else {}

    def lock(key):
        return client.lock(key, timeout=number("TTL") / 1e3, **poll)

    if os.environ.get("MODE") == "crash":
        return await crash(lock)

    async def run(seconds, alone):
        deadline = now() + seconds * 1_000_000_000
        own = alone or not number("SHARED")
        keys = [f"own {os.getpid()} {n}" if own else "shared" for n in range(number("TASKS"))]
        pauses = (0, 0) if alone else (number("HOLD"), number("AWAY"))
        return await asyncio.gather(*(work(lock(key), deadline, *pauses) for key in keys))

    await run(number("WARM"), True)
    await run(number("SHARED"), False)
    print_json("ready")
    sys.stdin.readline()
    done = await run(number("SECONDS"), False)
    times = sorted(time for times, _ in done for time in times)
    print_json({
        "pairs": [len(times) for times, _ in done],
        "p50_us": times[len(times) // 2] / 1e3 if times else 0,
        "p99_us": times[len(times) * 99 // 100] / 1e3 if times else 0,
        "holds": [hold for _, holds in done for hold in holds],
    })
    sys.stdin.readline()


asyncio.run(main())
