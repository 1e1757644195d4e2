"""Real gunicorn and Celery workers, which import one client before they fork."""

import signal
import sys
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import pytest
import servers

APPLICATION = """
import os, time, tenure

client = tenure.connect({url!r}, op_timeout=60)
with client.lock("start"):
    pass

@client.lock("a")
def work():
    for step in "()":
        with open("steps", "a") as file:
            file.write(step)
        time.sleep(0.005)

def wsgi(environment, start_response):
    work()
    start_response("200 OK", [])
    return []
"""
CALLS = 20


def long(*names):
    return [pytest.param(name, marks=pytest.mark.long) for name in names]


@pytest.mark.parametrize("worker", ["gevent", *long("sync", "gthread")])
def test_gunicorn_workers_exclude_each_other(tmp_path, url, worker):
    (tmp_path / "shop.py").write_text(APPLICATION.format(url=url))
    port = servers.free_port()
    command = [sys.executable, "-m", "gunicorn", "--preload", "--no-control-socket", "-b", f"127.0.0.1:{port}"]
    command += ["-w", 2, "-k", worker, "--threads", 4 if worker == "gthread" else 1, "shop:wsgi"]
    with servers.running(command, port, signal.SIGQUIT, cwd=tmp_path), ThreadPoolExecutor(8) as pool:
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        list(pool.map(lambda _: opener.open(f"http://127.0.0.1:{port}").close(), range(CALLS)))
    assert (tmp_path / "steps").read_text() == "()" * CALLS


@pytest.mark.parametrize("pool", ["prefork", *long("threads", "gevent")])
def test_celery_workers_exclude_each_other(tmp_path, url, pool):
    steps = tmp_path / "steps"
    steps.touch()
    with servers.redis() as broker:
        tasks = f"import celery\napp = celery.Celery(broker='redis://{broker}')\ntask = app.task(work)\n"
        tasks += f"@celery.signals.worker_ready.connect\ndef send(**_):\n    for _ in range({CALLS}): task.delay()"
        (tmp_path / "shop.py").write_text(APPLICATION.format(url=url) + tasks)
        command = [sys.executable, "-m", "celery", "-A", "shop", "worker", "-P", pool, "-c", 3, "--without-mingle"]
        with servers.running(command, stop=signal.SIGTERM, cwd=tmp_path) as worker:
            servers.eventually(lambda: len(steps.read_text()) == 2 * CALLS or worker.poll() is not None)
    assert steps.read_text() == "()" * CALLS
