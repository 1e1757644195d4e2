"""Every kind of lock, on every store that runs without a cluster."""

import asyncio
import contextlib
import os
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import servers
import tenure


@pytest.fixture(scope="module", params=["memory", "sqlite", "redis", "tls", "redlock", "postgres", "etcd"])
def client(request, tmp_path_factory):
    with contextlib.ExitStack() as running:
        match request.param:
            case "memory":
                url = "memory:"
            case "sqlite":
                url = f"sqlite:{tmp_path_factory.mktemp('sqlite')}/locks.db"
            case "redis":
                url = f"redis://{request.getfixturevalue('redis')}"
            case "tls":
                url = running.enter_context(servers.redis_with_tls())
            case "redlock":
                nodes = ",".join(running.enter_context(servers.redis()) for _ in range(3))
                url = f"redlock://{nodes}?node_timeout=10s"
                subprocess.run([os.environ["TENURE_CLI"], "--store", url, "quorum", "init"], check=True)
            case "postgres":
                url = request.getfixturevalue("postgres")
            case "etcd":
                url = running.enter_context(servers.etcd())
        client = tenure.connect(url, op_timeout=60)
        with client.lock("first"):
            pass
        yield client


def test_threads_and_tasks_exclude_each_other_with_rising_fencing_tokens(client):
    lock = client.lock("counter")
    steps = []

    def in_thread():
        for _ in range(5):
            with lock as guard:
                steps.append(guard.fence)
                time.sleep(0.001)
                steps.append(guard.fence)

    async def in_task():
        for _ in range(5):
            async with lock as guard:
                steps.append(guard.fence)
                await asyncio.sleep(0.001)
                steps.append(guard.fence)

    async def in_tasks():
        await asyncio.gather(*(in_task() for _ in range(4)))

    with ThreadPoolExecutor(16) as pool:
        threads = [pool.submit(in_thread) for _ in range(16)]
        asyncio.run(in_tasks())
        for thread in threads:
            thread.result()
    assert steps == sorted(steps) and len(set(steps)) == 100


def test_a_busy_lock_shows_its_holder_and_refuses_others(client):
    with client.lock("busy", purpose="a test") as guard:
        [holder] = client.info("busy").holders
        assert (holder.pid, holder.purpose, holder.fence) == (os.getpid(), "a test", guard.fence)
        assert holder.since < holder.until
        assert client.lock("busy").acquire(blocking=False) is None
        with pytest.raises(tenure.LockBusy, match="busy"), client.lock("busy", blocking=False):
            pass
    assert not guard.held
    client.lock("busy").acquire().release()


def test_readers_share_and_a_semaphore_counts(client):
    with client.read("shelf"), client.read("shelf", timeout=600):
        assert client.write("shelf").acquire(blocking=False) is None
    with client.semaphore("gpu", 3, permits=2), client.semaphore("gpu", 3, timeout=600):
        assert client.semaphore("gpu", 3).acquire(blocking=False) is None
        assert client.info("gpu").limit == 3


def test_a_lease_is_resumed_with_its_ticket_until_it_is_released(client):
    lease = client.lock("order").lease(50)
    with client.resume(lease.ticket) as guard:
        assert guard.fence == lease.fence
    with pytest.raises(tenure.LockLost):
        client.resume(lease.ticket)


def test_a_rate_limit_says_when_to_retry(client):
    sms = client.rate_limit("sms", 3, 50)
    sms.acquire(2)
    assert sms.try_acquire()
    refused = sms.try_acquire()
    assert not refused and 0 < refused.retry_after < 60


def test_breaking_a_lock_stops_its_holder(client):
    with pytest.raises(tenure.LockLost, match="broken by"), client.lock("broken"):
        client.break_lock("broken")
        while True:
            time.sleep(0.001)
