"""The Python worker: redis-py's asyncio Lock. ../README.md describes its input and output."""

import asyncio
import functools
import json
import random
import sys
from time import monotonic_ns as now

from redis.asyncio import Redis
from redis.asyncio.lock import Lock


@functools.cache
def client(port: int) -> Redis:
    # Each task needs a connection. With the default of 100, more tasks would fail.
    return Redis(host="127.0.0.1", port=port, max_connections=1_000)


def new_lock(key: str, settings: dict) -> Lock:
    options = {"sleep": settings["poll_ms"] / 1e3} if settings["poll_ms"] else {}
    return client(settings["port"]).lock(key, timeout=settings["ttl_ms"] / 1e3, **options)


async def cycle(lock: Lock, order: dict, deadline: int) -> dict:
    locks = 0
    holds = []
    while True:
        asked = now()
        await lock.acquire()
        if order["hold_ms"]:
            granted = now()
            await asyncio.sleep(order["hold_ms"] / 1e3)
            holds.append({"asked": asked, "granted": granted, "releasing": now()})
        await lock.release()
        if now() > deadline:
            return {"locks": locks, "holds": holds}
        locks += 1
        if order["away_ms"]:
            await asyncio.sleep(random.random() * 2 * order["away_ms"] / 1e3)


async def keep(lock: Lock) -> int:
    await lock.acquire()
    return now()


async def run(order: dict) -> dict:
    locks = [new_lock(key, order["client"]) for key in order["keys"]]
    if order["keep"]:
        return {"granted": await asyncio.gather(*map(keep, locks))}
    deadline = now() + order["run_ms"] * 1_000_000
    return {"tasks": await asyncio.gather(*(cycle(lock, order, deadline) for lock in locks))}


async def main() -> None:
    for line in sys.stdin:
        print(json.dumps(await run(json.loads(line))), flush=True)


asyncio.run(main())
