"""Where a lost lock stops its holder, and where it must not."""

import asyncio
import contextlib
import contextvars
import logging
import queue
import random
import signal
import sys
import threading
import time
import weakref

import pytest
import tenure
from servers import eventually
from tenure import _stopping


@pytest.fixture
def lose(client):
    """Returns a function that breaks the lock "a", and returns once its holder is being stopped.

    It's made of library code, so it isn't stopped itself.
    """
    source = """def lose():
        client.break_lock("a")
        while not any(guard._lock._client is client for guard in tuple(_stopping._lost) if guard._lock):
            time.sleep(0.001)
        time.sleep(0.001)"""
    names = {"__name__": "library", "client": client, "time": time, "_stopping": _stopping}
    exec(compile(source, "<library>", "exec"), names)  # noqa: S102
    return names["lose"]


def test_the_next_call_fails_and_except_exception_does_not_swallow_it(client, lose):
    steps = []
    with pytest.raises(tenure.LockLost, match='the lock "a" was lost'), client.lock("a"):
        lose()
        try:
            steps.append("after the loss")
        except Exception:  # noqa: BLE001
            steps += ["swallowed"]
    assert steps == []
    eventually(lambda: sys.monitoring.get_events(_stopping._tool()) == 0)


def test_it_is_raised_again_after_a_bare_except(client, lose):
    steps = []
    with pytest.raises(tenure.LockLost), client.lock("a"):
        lose()
        try:
            steps.append("first")
        except BaseException:  # noqa: BLE001
            steps.append("handled")
        steps.append("second")
    assert steps == ["handled"]


def test_clean_up_code_runs_to_its_end(client, lose):
    steps = []

    def step(name):
        steps.append(name)

    class Manager:
        def __enter__(self):
            lose()
            step("enter")

        def __exit__(self, *_):
            step("exit")

    def returns_through_finally():
        try:
            return 1
        finally:
            with Manager():
                step("inside finally")

    with pytest.raises(tenure.LockLost), client.lock("a"):
        try:
            returns_through_finally()
            step("never")
        finally:
            step("finally")
    assert steps == ["enter", "inside finally", "exit", "finally"]


@pytest.mark.parametrize("place", ["except", "finally"])
def test_a_lock_that_is_taken_in_clean_up_code_is_stopped_too(client, lose, place):
    steps = []
    with pytest.raises(tenure.LockLost):
        try:
            if place == "except":
                raise KeyError
        except KeyError:
            with client.lock("a"):
                lose()
                steps.append("never")
        finally:
            if place == "finally":
                with client.lock("a"):
                    lose()
                    steps.append("never")
    assert steps == []


def test_signal_handlers_and_finalizers_are_not_stopped(client):
    steps = []

    class Garbage:
        def close(self):
            steps.append("__del__")

        __del__ = close

    garbage = Garbage()
    weakref.finalize(garbage, lambda: steps.append("finalize"))
    _reference = weakref.ref(garbage, lambda _: steps.append("callback"))
    earlier = signal.signal(signal.SIGUSR1, lambda *_: steps.append("signal"))
    threading.Thread(target=lambda: (eventually(lambda: _stopping._lost), signal.raise_signal(signal.SIGUSR1))).start()
    with pytest.raises(tenure.LockLost), client.lock("a"):
        client.break_lock("a")
        while not steps:
            pass
        del garbage
    signal.signal(signal.SIGUSR1, earlier)
    assert sorted(steps) == ["__del__", "callback", "finalize", "signal"]


def test_a_context_manager_around_the_lock_stops_its_block(client, lose):
    @contextlib.contextmanager
    def locked():
        with client.lock("a"):
            yield

    steps = []
    with pytest.raises(tenure.LockLost), locked():
        lose()
        try:
            steps.append("never")
        except Exception:  # noqa: BLE001
            steps += ["swallowed"]
    assert steps == []


def test_other_work_on_the_same_pooled_thread_is_not_stopped(client, lose):
    stack = contextlib.ExitStack()
    contextvars.Context().run(stack.enter_context, client.lock("a"))
    lose()
    assert len("unrelated work") == 14
    with pytest.raises(tenure.LockLost):
        stack.close()


def test_a_bare_guard_raises_once_and_again_at_its_release(client, lose):
    guard = client.lock("a").acquire()
    with pytest.raises(tenure.LockLost):
        lose()
        len("stopped")
    assert len("continues") and not guard.held
    for call in guard.check, guard.release:
        with pytest.raises(tenure.LockLost):
            call()


def test_finish_lets_the_block_end_and_keeps_its_error(client):
    with pytest.raises(tenure.LockLost) as raised, client.lock("a", on_lost="finish") as guard:
        client.break_lock("a")
        time.sleep(0.05)
        raise KeyError(guard.held)
    assert raised.value.__cause__.args == (False,)


@pytest.mark.parametrize("error", [KeyboardInterrupt, SystemExit])
def test_a_loss_does_not_hide_the_end_of_the_program(client, lose, error):
    with pytest.raises(error), client.lock("a"):
        lose()
        raise error


def test_max_hold_stops_the_holder_before_it_frees_the_lock(client):
    with pytest.raises(tenure.LockLost, match="max_hold"), client.lock("a", max_hold=0.05):
        while True:
            time.sleep(0.001)
    with client.lock("a", max_hold=10) as guard:
        [holder] = client.info("a").holders
        assert guard.remaining <= 10 and (holder.until - holder.since).total_seconds() >= 12


def test_a_task_is_cancelled_but_not_during_its_clean_up(client, lose):
    steps = []

    async def main():
        with pytest.raises(tenure.LockLost):
            async with client.lock("a"):
                try:
                    pass
                finally:
                    lose()
                    await asyncio.sleep(0.05)
                    steps.append("cleaned up")
                await forever
        await asyncio.sleep(0.02)
        return asyncio.current_task().cancelling()

    with asyncio.Runner() as runner:
        forever = runner.get_loop().create_future()
        assert runner.run(main()) == 0
    assert steps == ["cleaned up"]


def test_someone_elses_cancellation_passes_through_a_lost_block(client, lose):
    async def main():
        async with client.lock("a"):
            asyncio.current_task().cancel()
            lose()
            await forever

    with asyncio.Runner() as runner, pytest.raises(asyncio.CancelledError):
        forever = runner.get_loop().create_future()
        runner.run(main())


def test_other_tasks_keep_running(client, lose):
    async def holder(forever):
        async with client.lock("a"):
            await forever

    async def main():
        task = asyncio.create_task(holder(asyncio.Future()))
        while not client.info("a").locked:
            await asyncio.sleep(0)
        lose()
        assert len("still running")
        with pytest.raises(tenure.LockLost):
            await task

    asyncio.run(main())


@pytest.mark.parametrize("stops", [60, pytest.param(1500, marks=pytest.mark.long)])
def test_random_stops_break_no_mutex_semaphore_or_queue(client, stops, caplog):
    caplog.set_level(logging.ERROR, "tenure")
    rng = random.Random(1)
    mutex = threading.Lock()
    semaphore = threading.Semaphore(1)
    items = queue.Queue()
    open_transactions = []

    @contextlib.contextmanager
    def transaction():
        open_transactions.append(1)
        try:
            yield
        finally:
            open_transactions.pop()

    def work():
        with mutex, transaction():
            items.put(1)
        semaphore.acquire()
        try:
            items.get()
        finally:
            semaphore.release()

    for _ in range(stops):
        with pytest.raises(tenure.LockLost), client.lock("a", max_hold=rng.uniform(0.002, 0.006)):
            while True:
                work()
        assert not mutex.locked() and not items.mutex.locked() and not open_transactions
        assert semaphore.acquire(blocking=False)
        semaphore.release()


BROKEN_ASSUMPTIONS = {
    "a renamed instruction": "step._replace(opname=step.opname.replace('LOAD_SPECIAL', 'OTHER'))",
    "other handlers": "step._replace(opname=step.opname.replace('POP_EXCEPT', 'OTHER'))",
    "copies with their own positions": "step._replace(positions=step.offset)",
    "another interface": "None",
}


@pytest.mark.parametrize("change", BROKEN_ASSUMPTIONS.values(), ids=BROKEN_ASSUMPTIONS)
def test_nothing_is_raised_early_on_an_interpreter_with_other_bytecode(run, change):
    prelude = (
        f"import dis\nreal = dis.get_instructions\ndis.get_instructions = lambda c: [{change} for step in real(c)]"
    )
    source = """
        import logging, queue, logging.handlers
        lines = queue.SimpleQueue()
        logging.getLogger("tenure").addHandler(logging.handlers.QueueHandler(lines))
        try:
            with client.lock("a"):
                assert "clean-up code" in lines.get().message
                client.break_lock("a")
                time.sleep(0.1)
                print("finished")
        except tenure.LockLost:
            print("lost")
    """
    assert run(source, prelude=prelude).split() == ["finished", "lost"]


def test_a_holder_that_waits_for_a_task_group_is_cancelled(shared):
    async def child():
        try:
            await shared.break_lock_async("a")
            await asyncio.Future()
        finally:
            # The group then cancels its parent again, just before the release.
            raise KeyError

    async def main():
        with pytest.raises(tenure.LockLost):
            async with shared.lock("a"), asyncio.TaskGroup() as group:
                group.create_task(child())
        return asyncio.current_task().cancelling()

    assert asyncio.run(main()) == 0


def test_a_task_is_not_cancelled_in_an_async_generators_clean_up(client, lose):
    steps = []

    async def rows():
        try:
            yield 1
        finally:
            lose()
            await asyncio.sleep(0.05)
            steps.append("cleaned up")

    async def main():
        async with client.lock("a"):
            async for _ in rows():
                pass

    with pytest.raises(tenure.LockLost):
        asyncio.run(main())
    assert steps == ["cleaned up"]


def test_clean_up_that_runs_in_sqlalchemys_greenlet_is_not_stopped(client, lose):
    from sqlalchemy.util import greenlet_spawn

    steps = []

    async def main():
        async with client.lock("a"):
            try:
                pass
            finally:
                lose()
                await greenlet_spawn(lambda: steps.append("cleaned up"))

    with pytest.raises(tenure.LockLost):
        asyncio.run(main())
    assert steps == ["cleaned up"]


def test_a_lock_that_is_lost_during_a_tasks_shutdown_still_raises_lock_lost(client):
    async def main():
        asyncio.current_task().cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.sleep(1)
        forever = asyncio.Future()
        async with client.lock("a", max_hold=0.05):
            await forever

    with pytest.raises(tenure.LockLost):
        asyncio.run(main())


def test_a_guard_that_is_already_lost_does_not_enter_its_block(client):
    guard = client.lock("a", on_lost="finish").acquire()
    client.break_lock("a")
    with pytest.raises(tenure.LockLost), guard:
        pytest.fail("the block has started")


def test_acquiring_in_an_except_block_leaves_a_later_finally_protected(client, lose):
    steps = []
    try:
        raise KeyError
    except KeyError:
        guard = client.lock("a").acquire()
    with pytest.raises(tenure.LockLost):
        try:
            pass
        finally:
            lose()
            steps.append("cleaned up")
            guard.release()
    assert steps == ["cleaned up"]


def test_a_block_that_a_helper_has_entered_fails_every_call(client, lose):
    def enter(stack):
        stack.enter_context(client.lock("a"))

    steps = []
    with pytest.raises(tenure.LockLost), contextlib.ExitStack() as stack:
        enter(stack)
        lose()
        for step in 1, 2:
            try:
                steps.append(step)
            except tenure.LockLost:
                pass
    assert steps == []


def test_a_terms_own_loss_inside_an_exception_group_ends_it_quietly(client):
    for term in client.leader("a", on_lost="finish"):
        with term:
            client.break_lock("a")
            raise ExceptionGroup("children", [tenure.LockLost()])
        break
    assert not term.held


def test_a_task_group_inside_a_context_manager_is_cancelled(client):
    @contextlib.asynccontextmanager
    async def serving():
        async with contextlib.AsyncExitStack() as stack:
            group = await stack.enter_async_context(asyncio.TaskGroup())
            group.create_task(asyncio.Event().wait())
            yield

    async def main():
        async with client.lock("a"), serving():
            asyncio.get_running_loop().call_soon(client.break_lock, "a", context=contextvars.Context())

    with pytest.raises(tenure.LockLost):
        asyncio.run(main())


def test_an_event_loop_inside_the_block_is_stopped(client):
    async def job():
        while True:
            await asyncio.sleep(0.001)

    with asyncio.Runner() as runner, pytest.raises(tenure.LockLost), client.lock("a", max_hold=0.1):
        runner.run(job())
