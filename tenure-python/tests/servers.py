"""Real servers on free loopback ports."""

import contextlib
import os
import shutil
import signal
import socket
import subprocess
import tempfile
import threading
import time
from pathlib import Path


def eventually(condition, seconds=120):
    deadline = time.monotonic() + seconds
    while not (result := condition()):
        assert time.monotonic() < deadline, "the condition never became true"
        time.sleep(0.01)
    return result


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as server:
        return server.getsockname()[1]


def is_listening(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@contextlib.contextmanager
def running(command, port=None, stop=signal.SIGKILL, **options):
    with subprocess.Popen([str(word) for word in command], process_group=0, **options) as process:
        try:
            if port:
                eventually(lambda: process.poll() is not None or is_listening(port))
                assert process.poll() is None, f"{command[0]} has exited"
            yield process
        finally:
            # A failed test may have left forked children behind.
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, stop)


@contextlib.contextmanager
def redis(*options, port=None):
    """Yields `host:port`."""
    port = port or free_port()
    with tempfile.TemporaryDirectory() as folder:
        program = os.environ.get("REDIS_SERVER", "redis-server")
        command = [program, "--bind", "127.0.0.1", "--port", port, "--save", "", "--dir", folder, *options]
        with running(command, port, stdout=subprocess.DEVNULL):
            yield f"127.0.0.1:{port}"


@contextlib.contextmanager
def redis_with_tls():
    """Yields a URL."""
    with tempfile.TemporaryDirectory() as folder:
        new = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2"
        leaf = "-addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE -CA ca.pem -CAkey ca.key"
        for rest in "-subj /CN=ca -keyout ca.key -out ca.pem", f"-subj /CN=redis -keyout key -out cert {leaf}":
            subprocess.run(f"{new} {rest}".split(), cwd=folder, check=True, capture_output=True)
        port = free_port()
        files = ["--tls-cert-file", f"{folder}/cert", "--tls-key-file", f"{folder}/key", "--tls-auth-clients", "no"]
        with redis("--port", 0, "--tls-port", port, *files, port=port):
            yield f"rediss://127.0.0.1:{port}?ca={folder}/ca.pem"


@contextlib.contextmanager
def postgres():
    """Yields a URL."""
    import psycopg

    initdb = shutil.which("initdb", path=os.environ.get("POSTGRES_BIN"))
    debian = Path("/usr/lib/postgresql").glob("*/bin")
    programs = Path(initdb).resolve().parent if initdb else max(debian, key=lambda path: int(path.parent.name))
    # Postgres refuses to run as root.
    user = "postgres" if os.geteuid() == 0 else None
    with tempfile.TemporaryDirectory() as folder:
        if user:
            shutil.chown(folder, user)
        options = {"user": user, "cwd": folder, "stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
        subprocess.run([programs / "initdb", "-N", "-U", "postgres", "-E", "UTF8", "data"], check=True, **options)
        port = free_port()
        url = f"postgresql://postgres@127.0.0.1:{port}/postgres"

        def is_ready():
            with contextlib.suppress(psycopg.OperationalError), psycopg.connect(url):
                return True

        command = [programs / "postgres", "-D", "data", "-F", "-h", "127.0.0.1", "-p", port, "-k", ""]
        with running(command, port, signal.SIGQUIT, **options):
            eventually(is_ready)
            yield url


@contextlib.contextmanager
def etcd():
    """Yields a URL."""
    port = free_port()
    clients = f"http://127.0.0.1:{port}"
    peers = f"http://127.0.0.1:{free_port()}"
    with tempfile.TemporaryDirectory() as folder:
        command = ["etcd", "--data-dir", folder, "--listen-client-urls", clients, "--advertise-client-urls", clients]
        command += ["--listen-peer-urls", peers, "--initial-advertise-peer-urls", peers]
        with running([*command, "--initial-cluster", f"default={peers}"], port, stderr=subprocess.DEVNULL):
            yield f"etcd://127.0.0.1:{port}"


class Relay:
    """Forwards connections to a server, until `is_cut` makes it drop everything."""

    def __init__(self, target):
        host, port = target.split(":")
        self.target = (host, int(port))
        self.is_cut = False
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self.listener.getsockname()[1]}"
        threading.Thread(target=self.accept, daemon=True).start()

    def accept(self):
        with contextlib.suppress(OSError):
            while True:
                client, _ = self.listener.accept()
                server = socket.create_connection(self.target)
                for ends in (client, server), (server, client):
                    threading.Thread(target=self.copy, args=ends, daemon=True).start()

    def copy(self, source, sink):
        with contextlib.suppress(OSError), source:
            while data := source.recv(65536):
                if not self.is_cut:
                    sink.sendall(data)

    def close(self):
        self.listener.close()
