"""A Redis server, and the relay that puts it at a distance."""

import shutil
import socket
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

from libraries import BUILD, RELAY

# The loopback interface and the relay's wake-ups add the rest of a millisecond.
DELAY_US = 750


class Server(NamedTuple):
    port: int
    pid: int


def install_newest_redis() -> str:
    """Returns the path of conda-forge's redis-server."""
    folder = BUILD / "redis"
    program = folder / "bin/redis-server"
    if not program.exists():
        if not shutil.which("micromamba"):
            sys.exit("The newest Redis comes from conda-forge. Install micromamba, or choose other --scenarios")
        subprocess.run(["micromamba", "create", "-qy", "-p", folder, "-c", "conda-forge", "redis-server"], check=True)
    return str(program)


@contextmanager
def redis(program: str = "redis-server") -> Iterator[Server]:
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port = free.getsockname()[1]
    options = ["--port", str(port), "--bind", "127.0.0.1", "--save", "", "--appendonly", "no", "--dir", str(BUILD)]
    with subprocess.Popen([program, *options], stdout=subprocess.DEVNULL) as process:
        try:
            while not is_listening(port):
                if process.poll() is not None:
                    raise RuntimeError(f"redis-server exited with status {process.returncode}")
                time.sleep(0.05)
            yield Server(port, process.pid)
        finally:
            process.kill()


@contextmanager
def relay(to: Server) -> Iterator[Server]:
    with subprocess.Popen([RELAY, str(to.port), str(DELAY_US)], stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout
            yield Server(int(process.stdout.readline()), process.pid)
        finally:
            process.kill()


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def round_trip_ms(server: Server) -> float:
    """Returns the median time of a PING."""
    times = []
    with socket.create_connection(("127.0.0.1", server.port)) as connection, connection.makefile("rb") as replies:
        for _ in range(300):
            start = time.monotonic()
            connection.sendall(b"PING\r\n")
            replies.readline()
            times.append(time.monotonic() - start)
    return statistics.median(times) * 1e3
