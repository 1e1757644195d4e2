"""The API, on the memory store."""

import asyncio
import contextlib
import contextvars
import functools
import gc
import threading
import time
import weakref
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest
import tenure
from servers import eventually


def in_thread(function, *arguments):
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(function, *arguments).result()


@pytest.mark.parametrize("timeout", [0, 0.01, timedelta(milliseconds=10)])
def test_a_timeout_raises_even_from_acquire(client, timeout):
    with client.lock("a"):
        with pytest.raises(TimeoutError) as raised:
            client.lock("a").acquire(timeout=timeout)
        assert isinstance(raised.value, tenure.LockBusy)
        with pytest.raises(tenure.LockBusy):
            client.lock("a", timeout=timeout).acquire()
    client.lock("a").acquire(timeout=0).release()


def test_a_guard_can_be_released_early_twice_and_from_another_thread(client):
    with client.lock("a") as guard:
        in_thread(guard.release)
        assert not client.lock("a").locked()
        other = client.lock("a").acquire()
        guard.release()
    assert other.held and guard.remaining == 0
    with pytest.raises(tenure.LockError, match="has been released"):
        guard.check()
    with other:
        pass
    assert not client.lock("a").locked()


def test_garbage_collection_releases_nothing(client):
    client.lock("a").acquire()
    gc.collect()
    assert client.lock("a").acquire(blocking=False) is None


def test_a_released_guard_keeps_no_variables_alive(client):
    def work():
        large = threading.Event()
        with client.lock("a") as guard:
            return guard, weakref.ref(large)

    _guard, large = work()
    assert large() is None


def test_a_decorator_holds_the_lock_during_each_call(client):
    lock = client.lock("a")

    @lock
    def plain(value):
        """Its docstring."""
        return value, lock.locked()

    @lock
    async def awaited(value):
        await asyncio.sleep(0)
        return value, (await lock.info_async()).locked

    assert plain(1) == (1, True) and asyncio.run(awaited(value=2)) == (2, True)
    assert plain.__doc__ == "Its docstring." and not lock.locked()
    with pytest.raises(TypeError, match="inside the generator"):
        lock(lambda: (yield))


def test_each_block_releases_its_own_guard_even_on_another_thread(client):
    semaphore = client.semaphore("a", 2)

    def block():
        with semaphore as guard:
            yield guard

    first, second = block(), block()
    guards = [next(first), in_thread(next, second)]
    in_thread(next, first, None)
    assert [guard.held for guard in guards] == [False, True]
    second.close()

    with contextlib.ExitStack() as stack:
        ours = stack.enter_context(semaphore)
        theirs = in_thread(contextlib.ExitStack().enter_context, semaphore)
    assert (ours.held, theirs.held) == (False, True)


@pytest.mark.parametrize(
    ("outer", "inner"),
    [("lock", "lock"), ("read", "write"), ("write", "read"), ("read", "read"), ("semaphore", "semaphore")],
)
def test_waiting_for_oneself_is_a_deadlock(client, outer, inner):
    def lock(kind):
        return client.semaphore("a", 3, permits=2) if kind == "semaphore" else getattr(client, kind)("a")

    with lock(outer), pytest.raises(tenure.Deadlock, match="reentrant=True"), lock(inner):
        pass


def test_unrelated_calls_on_one_pooled_thread_wait_for_each_other(client):
    lock = client.lock("a")
    first = contextlib.ExitStack()
    contextvars.Context().run(first.enter_context, lock)
    threading.Timer(0.1, first.close).start()
    contextvars.Context().run(lock.acquire).release()


def test_a_plain_with_refuses_to_freeze_the_task_that_holds_the_lock(client):
    async def blocks_the_loop():
        with client.lock("a", timeout=600):
            pass

    async def main():
        async with client.lock("a"):
            await asyncio.create_task(blocks_the_loop())

    with pytest.raises(tenure.Deadlock, match="async with"):
        asyncio.run(main())


def test_reentrancy_is_bounded_and_belongs_to_one_thread_or_task(client):
    lock = client.lock("a", reentrant=2)
    with lock as outer:
        with lock as inner:
            assert inner.fence == outer.fence
            with pytest.raises(tenure.LockError, match="maximum"):
                lock.acquire()
        assert outer.held and in_thread(lock.acquire, False) is None
        assert in_thread(contextvars.copy_context().run, lock.acquire, False) is None
    assert not lock.locked()

    async def main():
        async with lock, lock:
            return await asyncio.create_task(lock.acquire_async(blocking=False))

    assert asyncio.run(main()) is None


def test_a_lease_is_not_renewed_but_can_be_refreshed(client):
    lease = client.lock("a").lease(60)
    lease.refresh(600)
    assert 500 < lease.remaining < 600
    lease.release()
    assert not lease.held
    with pytest.raises(tenure.LockLost), lease:
        pytest.fail("the block has started")

    client.lock("a").lease(0.2)
    client.lock("a").acquire().release()


def test_the_async_twins_work(client):
    async def main():
        await client.ping_async()
        guard = await client.lock("a").acquire_async()
        await asyncio.create_task(guard.release_async())
        lease = await client.resume_async((await client.lock("a").lease_async(60)).ticket)
        await lease.refresh_async()
        await lease.release_async()
        limit = client.rate_limit("b", 1, 600)
        await limit.acquire_async()
        assert not await limit.try_acquire_async()
        with pytest.raises(tenure.LockBusy):
            await limit.acquire_async(timeout=0.01)
        assert len(await client.break_lock_async("b")) == 1
        await client.close_async()
        with pytest.raises(tenure.LockError, match="closed"):
            await client.lock("a").acquire_async()

    asyncio.run(main())


def test_a_leader_campaigns_again_after_a_loss_and_steps_down_at_the_end(client):
    election = client.leader("mailer", address="web1:80")
    fences = []
    for term in election:
        with term:
            fences.append(term.fence)
            assert (election.current().address, election.current().fence) == ("web1:80", term.fence)
            if len(fences) == 3:
                break
            client.break_lock("mailer")
            while True:
                time.sleep(0.001)
    assert fences == sorted(set(fences)) and election.current() is None


def test_a_leaders_error_ends_its_campaign_and_the_standby_takes_over(client):
    leaders = []

    async def candidate(name):
        async for term in client.leader("mailer"):
            async with term:
                leaders.append(name)
                await asyncio.sleep(0.01)
                leaders.append(name)
                raise KeyError

    async def main():
        return await asyncio.gather(candidate("a"), candidate("b"), return_exceptions=True)

    assert [type(error) for error in asyncio.run(main())] == [KeyError, KeyError]
    assert leaders == ["a", "a", "b", "b"]


def test_leaving_an_election_without_a_block_releases_the_lock(client):
    for _term in client.leader("mailer"):
        break
    eventually(lambda: not client.info("mailer").locked)


def test_a_term_outlasts_its_loop_once_a_block_has_entered_it(client):
    async def main():
        async for term in client.leader("mailer"):
            break
        async with term:
            gc.collect()
            await asyncio.sleep(0.01)
            return term.held

    assert asyncio.run(main())


def test_stacks_release_their_own_guards_and_thread_pools_leak_none(client):
    semaphore = client.semaphore("a", 2, timeout=600)
    stacks = contextlib.ExitStack(), contextlib.ExitStack()
    guards = [stack.enter_context(semaphore) for stack in stacks]
    stacks[0].close()
    assert [guard.held for guard in guards] == [False, True]
    in_thread(stacks[1].close)

    for _ in range(2):
        in_thread(semaphore.__enter__)
    for _ in range(2):
        in_thread(semaphore.__exit__, None, None, None)
    assert not semaphore.locked()


def test_a_decorator_never_lets_the_work_run_after_the_release(client):
    lock = client.lock("a")

    class Job:
        async def __call__(self):
            return lock.locked()

    async def job():
        return lock.locked()

    assert asyncio.run(lock(Job())())
    assert lock(functools.wraps(job)(lambda: asyncio.run(job())))()
    with pytest.raises(TypeError, match="directly above"):
        lock(lambda: job())()
    with pytest.raises(TypeError, match="inside the generator"):
        lock(contextlib.contextmanager(lambda: (yield)))


def test_a_block_takes_reentrancy_over_from_the_thread_that_acquired_the_lock(client):
    lock = client.lock("a", reentrant=True)
    with ThreadPoolExecutor(1) as pool, pool.submit(lock.acquire).result():
        assert pool.submit(lock.acquire, False).result() is None
        lock.acquire().release()


def test_a_greenlet_with_a_copied_context_does_not_reenter(client):
    import greenlet

    lock = client.lock("a", reentrant=True)
    with lock:
        assert greenlet.greenlet(contextvars.copy_context().run).switch(lock.acquire, False) is None


def test_a_lease_or_an_event_loop_inside_a_block_is_a_deadlock_too(client):
    lock = client.lock("a")
    with lock.lease(60), pytest.raises(tenure.Deadlock):
        lock.acquire()
    with lock, pytest.raises(tenure.Deadlock):
        asyncio.run(lock.acquire_async())


def test_threads_that_share_a_wrapper_release_their_own_guards(client):
    semaphore = client.semaphore("a", 2)

    class Wrapper:
        def __enter__(self):
            return semaphore.__enter__()

        def __exit__(self, *exception):
            return semaphore.__exit__(*exception)

    wrapper = Wrapper()
    older = in_thread(wrapper.__enter__)
    with wrapper as ours:
        pass
    assert (older.held, ours.held) == (True, False)
    with wrapper as ours:
        in_thread(wrapper.__exit__, None, None, None)
        assert (older.held, ours.held) == (False, True)
