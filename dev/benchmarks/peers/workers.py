"""The worker processes, each of which uses one lock library. README.md describes their input and output."""

import itertools
import json
import select
import subprocess
from collections.abc import Sequence
from typing import NamedTuple

from libraries import LANGUAGES, LIBRARIES, Peer

PATIENCE_SECONDS = 30
KEY_NUMBERS = itertools.count()


def new_keys(count: int) -> list[str]:
    """Returns names that no run has used. FLUSHALL is no alternative, because a live client may notice the loss."""
    return [f"lock-{next(KEY_NUMBERS):07}" for _ in range(count)]


class Order(NamedTuple):
    keys: list[str]
    run_ms: int = 0
    hold_ms: int = 0
    away_ms: int = 0
    keep: bool = False


class WorkerFailed(Exception):
    pass


class Worker:
    def __init__(self, library: str, options: Sequence[str] = ()) -> None:
        command = [*LANGUAGES[LIBRARIES[library].language].worker, *options]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self.seconds_worked = 0.0
        self.timeout = 0.0

    def send(self, peer: Peer, port: int, order: Order, ttl_ms: int = 10_000, more_ports: Sequence[int] = ()) -> None:
        self.seconds_worked += order.run_ms / 1e3
        self.timeout = order.run_ms / 1e3 + PATIENCE_SECONDS
        client = peer._asdict() | {"port": port, "ttl_ms": peer.ttl_ms or ttl_ms}
        if more_ports:
            client["more_ports"] = more_ports
        try:
            print(json.dumps(order._asdict() | {"client": client}), file=self.process.stdin, flush=True)
        except BrokenPipeError:
            raise WorkerFailed("its worker exited") from None

    def read(self) -> dict:
        assert self.process.stdout
        # select does not see Python's buffer. The buffer is empty, because a worker prints one line for each order.
        readable, _, _ = select.select([self.process.stdout], [], [], self.timeout)
        if not readable:
            raise WorkerFailed(f"its worker stalled for {PATIENCE_SECONDS} s")
        line = self.process.stdout.readline()
        if not line:
            raise WorkerFailed("its worker exited")
        try:
            return json.loads(line)
        except json.JSONDecodeError:
            raise WorkerFailed(f"its worker printed {line[:80]!r}") from None

    def close(self) -> None:
        self.process.kill()
        self.process.wait()


class Pool:
    """Keeps the workers alive, so that their warm-up carries over to later scenarios."""

    def __init__(self) -> None:
        self.workers: dict[tuple[str, ...], list[Worker]] = {}

    def get(self, library: str, count: int, options: Sequence[str] = ()) -> list[Worker]:
        key = (library, *options)
        alive = [worker for worker in self.workers.get(key, []) if worker.process.poll() is None]
        while len(alive) < count:
            alive.append(Worker(library, options))
        self.workers[key] = alive
        return alive[:count]

    def close(self) -> None:
        for workers in self.workers.values():
            for worker in workers:
                worker.close()
