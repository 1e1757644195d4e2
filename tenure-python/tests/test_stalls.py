"""Holders whose interpreter stalls, or that are cut off from the store."""

import contextlib
import subprocess
import sys
import time

import pytest
from servers import Relay, eventually

GEVENT = "from gevent import monkey; monkey.patch_all()"
# Reads one byte from stdin, without releasing the GIL.
HOLD_THE_GIL = "import ctypes; ctypes.PyDLL(None).getchar()"

STALLS = {
    "gil": ("", 'with client.lock("a", ttl=3): stall()'),
    "gevent": (GEVENT, 'import gevent; gevent.spawn(client.lock("a", ttl=3)(stall)).get()'),
    "event loop": (
        "import asyncio",
        'async def main():\n    async with client.lock("a", ttl=3): stall()\nasyncio.run(main())',
    ),
}


def test_a_stalled_interpreter_keeps_its_lock(start, shared):
    holders = {}
    for name, (prelude, source) in STALLS.items():
        stall = f"def stall():\n    print('holding')\n    {HOLD_THE_GIL}\n"
        holders[name] = start(stall + source.replace('"a"', repr(name)), prelude=prelude)
    for holder in holders.values():
        assert holder.stdout.readline() == "holding\n"

    time.sleep(4)
    for name, holder in holders.items():
        assert shared.lock(name).acquire(blocking=False) is None, name
        holder.stdin.close()
        assert holder.wait() == 0, name


WRITERS = {
    "thread": ("", "with lock:\n    while True: write(); time.sleep(0.005)"),
    "greenlet": (
        GEVENT,
        "@lock\ndef work():\n    while True: write(); time.sleep(0.005)\nimport gevent; gevent.spawn(work).get()",
    ),
    "task": (
        "import asyncio",
        "@lock\nasync def work():\n    while True: write(); await asyncio.sleep(0.005)\nasyncio.run(work())",
    ),
}


@pytest.fixture
def relay(redis):
    with contextlib.closing(Relay(redis)) as relay:
        yield relay


def test_a_holder_that_is_cut_off_stops_before_the_next_one_starts(start, shared, url, redis, relay, tmp_path):
    writers = {}
    for name, (prelude, source) in WRITERS.items():
        head = f"lock = client.lock({name!r}, ttl=4)\ndef write():\n    with open({name!r}, 'a') as file: file.write('old')\n"
        head += "sys.excepthook = lambda kind, *_: print(kind.__name__)\n"
        writers[name] = start(head + source, prelude=prelude, url=url.replace(redis, relay.address))
    eventually(lambda: all((tmp_path / name).exists() for name in writers))

    relay.is_cut = True
    for name in writers:
        with shared.lock(name), (tmp_path / name).open("a") as file:
            file.write("new")
    # Their releases are waiting for a reply.
    time.sleep(0.2)
    for name in writers:
        assert (tmp_path / name).read_text().endswith("oldnew"), name


def test_exit_ends_a_process_that_holds_the_gil_before_the_next_holder_starts(start, shared, url, redis, relay):
    source = f'with client.lock("a", ttl=3, on_lost="exit"):\n    print("holding")\n    {HOLD_THE_GIL}'
    holder = start(source, url=url.replace(redis, relay.address))
    assert holder.stdout.readline() == "holding\n"
    relay.is_cut = True
    with shared.lock("a"):
        assert holder.poll() == 76


@pytest.mark.parametrize("folder", ["site-packages", "target"])
def test_an_installed_application_is_stopped_but_its_library_is_not(run, tmp_path, folder):
    installed = tmp_path / folder
    (installed / "library-1.dist-info").mkdir(parents=True)
    (installed / "library-1.dist-info/RECORD").write_text("library.py,,\n")
    (installed / "library.py").write_text(
        "import time\ndef call(client):\n    client.break_lock('a')\n    time.sleep(0.1)\n    print('library')"
    )
    (installed / "shop.py").write_text(
        "import library, time\ndef main(client):\n    with client.lock('a'):\n        library.call(client)\n"
        "        while True: time.sleep(0.001)"
    )
    source = "sys.path.append(sys.argv[1]); import shop\ntry: shop.main(client)\nexcept tenure.LockLost: print('lost')"
    assert run(source, folder).split() == ["library", "lost"]


def test_locks_are_shared_with_the_cli(cli, shared, url):
    with shared.lock("a"):
        assert subprocess.run([cli, "--store", url, "run", "-n", "a", "--", "true"], check=False).returncode == 75

    command = [cli, "--store", url, "run", "b", "--", sys.executable, "-c", "print(flush=True); input()"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        holder.stdout.readline()
        assert shared.lock("b").acquire(blocking=False) is None
        holder.communicate(b"\n")
    shared.lock("b").acquire().release()
