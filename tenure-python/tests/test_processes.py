"""Forks, signals, cancellation and exit."""

import json
import signal
import subprocess

import pytest
import servers
from servers import eventually


def sizes(quick, long):
    return pytest.mark.parametrize("size", [quick, pytest.param(long, marks=pytest.mark.long)])


def test_connecting_starts_no_thread_and_opens_no_socket(run):
    source = """
        client.lock("a")
        links = [os.path.realpath(f"/proc/self/fd/{fd}") for fd in os.listdir("/proc/self/fd")]
        print(len(os.listdir("/proc/self/task")), sum("socket" in link for link in links[3:]), "asyncio" in sys.modules)
    """
    assert run(source) == "1 0 False"


@pytest.mark.parametrize("fork", ["os.fork", "ctypes.PyDLL(None).fork"])
def test_a_forked_child_has_its_own_locks_and_leaves_its_parents_alone(start, cli, url, fork):
    source = f"""
        import ctypes
        lock = client.lock("parent", reentrant=True)
        with lock as guard:
            if pid := {fork}():
                assert os.waitpid(pid, 0)[1] == 0
                assert guard.held and lock.locked()
            else:
                assert not guard.held and lock.acquire(blocking=False) is None
                guard.release()
                with client.lock("child"):
                    print(os.getpid())
                    input()
    """
    process = start(source)
    child = int(process.stdout.readline())
    listed = subprocess.check_output([cli, "--store", url, "ls"], text=True)
    [line] = [line for line in listed.splitlines() if line.startswith("child")]
    assert f":{child}" in line
    process.communicate("\n")
    assert process.returncode == 0


def test_a_relative_sqlite_path_does_not_follow_the_working_directory(run, tmp_path):
    run('os.mkdir("other"); os.chdir("other"); client.lock("a").acquire()', url="sqlite:locks.db")
    assert (tmp_path / "locks.db").exists()


def test_an_inherited_event_loop_is_refused(run):
    source = """
        import asyncio
        loop = asyncio.new_event_loop()
        loop.run_until_complete(client.ping_async())
        if os.fork() == 0:
            try:
                loop.run_until_complete(client.ping_async())
            except tenure.LockError as error:
                print(error)
    """
    assert "Create a new one" in run(source)


def test_a_memory_client_refuses_to_work_in_a_child(run):
    source = """
        if os.fork() == 0:
            try:
                client.lock("a").acquire()
            except tenure.StoreError as error:
                print(error)
    """
    assert "created before a fork" in run(source, url="memory:")


def test_a_fork_during_the_first_connection_does_not_hang_the_child(run):
    source = """
        import threading
        first = threading.Thread(target=client.ping)
        first.start()
        children = []
        while first.is_alive() and len(children) < 10:
            if (pid := os.fork()) == 0:
                client.ping()
                os._exit(0)
            children.append(pid)
            time.sleep(0.002)
        print(sum(os.waitpid(pid, 0)[1] for pid in children))
    """
    assert run(source) == "0"


@pytest.mark.long
def test_forks_while_threads_are_locking(run):
    source = """
        import threading
        def churn(name):
            while True:
                with client.lock(name):
                    client.lock(name).acquire(blocking=False)
        for name in "aabc":
            threading.Thread(target=churn, args=(name,), daemon=True).start()
        for _ in range(300):
            if (pid := os.fork()) == 0:
                with client.lock("a"): pass
                sys.exit()
            assert os.waitpid(pid, 0)[1] == 0
        print("done")
    """
    assert run(source) == "done"


@pytest.mark.parametrize("method", ["fork", "spawn", "forkserver"])
def test_multiprocessing_passes_a_lock_with_a_password_to_a_new_child(run, method):
    source = """
        import multiprocessing, pathlib
        def count(lock):
            for _ in range(10):
                with lock:
                    file = pathlib.Path("count")
                    file.write_text(file.read_text() + "x")
        if __name__ == "__main__":
            pathlib.Path("count").write_text("")
            count(client.lock("a"))
            context = multiprocessing.get_context(sys.argv[1])
            children = [context.Process(target=count, args=(client.lock("a"),)) for _ in range(2)]
            for child in children: child.start()
            for child in children: child.join()
            print(len(pathlib.Path("count").read_text()))
    """
    with servers.redis("--requirepass", "hunter2") as address:
        assert run(source, method, url=f"redis://:hunter2@{address}") == "30"


@pytest.mark.parametrize("is_busy", [True, False], ids=["waiting", "holding"])
def test_ctrl_c_leaves_nothing_behind(start, shared, is_busy):
    source = """
        import signal
        # A background job inherits an ignored SIGINT.
        signal.signal(signal.SIGINT, signal.default_int_handler)
        try:
            with client.lock("a", ttl=3600):
                print("holding")
                time.sleep(3600)
        except KeyboardInterrupt:
            print("interrupted")
            input()
    """
    guard = shared.lock("a").acquire() if is_busy else None
    process = start(source)
    eventually(lambda: shared.info("a").waiters) if is_busy else process.stdout.readline()
    process.send_signal(signal.SIGINT)
    assert process.stdout.readline() == "interrupted\n"
    if guard:
        guard.release()
    shared.lock("a").acquire().release()


@sizes(1_500, 33_000)
@pytest.mark.parametrize("store", ["memory", "redis"])
def test_exceptions_from_a_signal_handler_leak_no_lock(run, url, size, store):
    source = """
        import random, signal
        def handler(*_):
            raise KeyError
        def churn():
            signal.setitimer(signal.ITIMER_REAL, rng.uniform(1e-6, 1e-3))
            while True:
                with client.lock("a"): pass
        rng = random.Random(1)
        with client.lock("a"): pass
        signal.signal(signal.SIGALRM, handler)
        for _ in range(int(sys.argv[1])):
            try:
                churn()
            except KeyError:
                assert not tenure._native.open_guards("a", None)
        client.lock("a").acquire().release()
        print("done")
    """
    assert run(source, size, url=url if store == "redis" else "memory:") == "done"


@sizes(300, 6_000)
@pytest.mark.parametrize("loop", ["asyncio", "uvloop"])
def test_cancellations_leak_no_lock(run, size, loop):
    source = f"""
        import asyncio, random, {loop}
        rng = random.Random(1)
        async def churn(name):
            while True:
                async with client.lock(name):
                    await asyncio.sleep(0)
        async def main():
            for _ in range({size} // 3):
                tasks = [asyncio.create_task(churn(name)) for name in "aab"]
                for task in tasks:
                    for _ in range(rng.randrange(100)):
                        await asyncio.sleep(0)
                    task.cancel()
                await asyncio.wait(tasks)
                assert all(task.cancelled() for task in tasks)
                assert not tenure._native.open_guards("a", None) + tenure._native.open_guards("b", None)
            async with client.lock("a"), client.lock("b"):
                print("done")
        {loop}.run(main())
    """
    assert run(source) == "done"


@pytest.mark.parametrize("prelude", ["", "from gevent import monkey; monkey.patch_all()"], ids=["plain", "patched"])
def test_a_waiting_greenlet_lets_the_holder_run(run, prelude):
    source = """
        import gevent, json
        fences = []
        def work():
            with client.lock("a") as guard:
                fences.append(guard.fence)
                gevent.sleep(0.002)
                fences.append(guard.fence)
        def all_work():
            gevent.joinall([gevent.spawn(work) for _ in range(20)], raise_error=True)
        all_work()
        if pid := os.fork():
            assert os.waitpid(pid, 0)[1] == 0
            assert gevent.wait()
            print(json.dumps(fences))
        else:
            all_work()
    """
    fences = json.loads(run(source, prelude=prelude))
    assert fences == sorted(fences) and len(set(fences)) == 20


def test_under_gevent_a_greenlet_writes_the_log(run):
    source = """
        import contextlib, gevent, gevent.queue, logging
        hubs = gevent.queue.Queue()
        logging.getLogger("tenure").addFilter(lambda _: hubs.put(gevent.get_hub()))
        with contextlib.suppress(tenure.LockLost), client.lock("a"):
            client.break_lock("a")
        while hubs.empty():
            time.sleep(0.01)
        print(hubs.get() is gevent.get_hub())
    """
    assert run(source, prelude="from gevent import monkey; monkey.patch_all()") == "True"


def test_exit_releases_a_lock_that_a_daemon_thread_is_waiting_for(run, shared):
    source = """
        import asyncio, threading
        lock = client.lock("a", ttl=3600)
        lock.acquire()
        threading.Thread(target=asyncio.run, args=(lock.acquire_async(),), daemon=True).start()
        time.sleep(0.1)
    """
    run(source)
    shared.lock("a").acquire().release()


def test_a_lock_lasts_through_atexit_and_is_released_afterwards(run, shared):
    prelude = "import atexit; atexit.register(lambda: print(client.lock('a').locked()))"
    assert run('client.lock("a", ttl=3600).acquire()', prelude=prelude) == "True"
    shared.lock("a").acquire().release()


@sizes(3, 60)
def test_the_interpreter_exits_cleanly_with_busy_threads(run, size, capfd):
    source = """
        import asyncio, threading
        def churn(name):
            while True:
                with client.lock(name): busy.set()
        async def churn_async():
            while True:
                async with client.lock(sys.argv[1]): pass
        busy = threading.Event()
        for name in sys.argv[1], sys.argv[1], sys.argv[1] + "b":
            threading.Thread(target=churn, args=(name,), daemon=True).start()
        threading.Thread(target=asyncio.run, args=(churn_async(),), daemon=True).start()
        busy.wait()
        time.sleep(0.02)
    """
    for number in range(size):
        run(source, number)
    assert capfd.readouterr().err == ""
