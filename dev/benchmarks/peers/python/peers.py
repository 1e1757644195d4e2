"""The Python worker, with threads or asyncio tasks. ../README.md describes its input and output."""

import asyncio
import functools
import json
import random
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from time import monotonic_ns as now
from typing import Any

import redis
import redis.asyncio

# Each thread or task needs a connection. With the default of 100, more tasks would fail.
CONNECTIONS = 1_000


@functools.cache
def client(library: str, port: int, is_async: bool) -> Any:
    if library == "tenure-python":
        import tenure

        return tenure.connect(f"redis://127.0.0.1:{port}")
    kind = redis.asyncio.Redis if is_async else redis.Redis
    return kind(host="127.0.0.1", port=port, max_connections=CONNECTIONS)


def new_lock(key: str, settings: dict, is_async: bool) -> Any:
    """Returns a context manager, which the caller reuses."""
    connected = client(settings["library"], settings["port"], is_async)
    ttl = settings["ttl_ms"] / 1e3
    match settings["library"]:
        case "tenure-python":
            return connected.lock(key, ttl=ttl)
        case "python-redis-lock":
            import redis_lock  # type: ignore[import-untyped]

            return redis_lock.Lock(connected, key, expire=round(ttl))
        case "pottery":
            import pottery

            kind: Any = pottery.AIORedlock if is_async else pottery.Redlock
            return kind(key=key, masters={connected}, auto_release_time=ttl)
        case _:
            options = {"sleep": settings["poll_ms"] / 1e3} if settings["poll_ms"] else {}
            return connected.lock(key, timeout=ttl, **options)


def cycle_in_thread(lock: Any, order: dict, deadline: int) -> dict:
    locks = 0
    holds = []
    while True:
        asked = now()
        with lock:
            if order["hold_ms"]:
                granted = now()
                time.sleep(order["hold_ms"] / 1e3)
                holds.append({"asked": asked, "granted": granted, "releasing": now()})
        if now() > deadline:
            return {"locks": locks, "holds": holds}
        locks += 1
        if order["away_ms"]:
            time.sleep(random.random() * 2 * order["away_ms"] / 1e3)


async def cycle_in_task(lock: Any, order: dict, deadline: int) -> dict:
    locks = 0
    holds = []
    while True:
        asked = now()
        async with lock:
            if order["hold_ms"]:
                granted = now()
                await asyncio.sleep(order["hold_ms"] / 1e3)
                holds.append({"asked": asked, "granted": granted, "releasing": now()})
        if now() > deadline:
            return {"locks": locks, "holds": holds}
        locks += 1
        if order["away_ms"]:
            await asyncio.sleep(random.random() * 2 * order["away_ms"] / 1e3)


async def keep(lock: Any) -> int:
    await lock.__aenter__()
    return now()


async def run_tasks(locks: list[Any], order: dict, deadline: int) -> dict:
    if order["keep"]:
        return {"granted": await asyncio.gather(*map(keep, locks))}
    return {"tasks": await asyncio.gather(*(cycle_in_task(lock, order, deadline) for lock in locks))}


def run_threads(locks: list[Any], order: dict, deadline: int) -> dict:
    with ThreadPoolExecutor(len(locks)) as pool:
        return {"tasks": list(pool.map(lambda lock: cycle_in_thread(lock, order, deadline), locks))}


def main() -> None:
    with asyncio.Runner() as runner:
        for line in sys.stdin:
            order = json.loads(line)
            is_async = order["client"]["variant"] != "threads"
            locks = [new_lock(key, order["client"], is_async) for key in order["keys"]]
            deadline = now() + order["run_ms"] * 1_000_000
            report = runner.run(run_tasks(locks, order, deadline)) if is_async else run_threads(locks, order, deadline)
            print(json.dumps(report), flush=True)


main()
