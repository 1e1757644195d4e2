"""Stops the code that runs under a lost lock, at a place where that is safe.

`PyThreadState_SetAsyncExc` and signals raise anywhere, even between a library's `acquire` and its `try`. Instead, this
uses `sys.monitoring` to fail the holder's next *call*. Any call can fail, so correct code is ready for that. It leaves
out libraries and clean-up code. Monitoring is off, and costs nothing, unless a guard with a lost lock is still open.
"""

import contextlib
import contextvars
import sys
from types import CodeType, FrameType
from typing import TYPE_CHECKING, Any
lazy import asyncio

from . import _bytecode, _native
from ._actor import Actor, running_task, unpatched
from ._application import is_library
from ._errors import Interrupted, LockLost
from ._frames import Scope, running_stack, stack, suspended_stack
from ._logging import write_log

if TYPE_CHECKING:
    from ._guard import Guard

_TOOLS_WITHOUT_A_PURPOSE = (4, 3)
_CALL = sys.monitoring.events.CALL
_NO_EVENTS = sys.monitoring.events.NO_EVENTS
# How often to look whether a task has finished its clean-up, and can be cancelled.
_CANCEL_INTERVAL = 0.01
# The calls that a holder needs in order to give up by itself.
_HARMLESS = {id(method) for method in (_native.Hold.release, _native.Hold.release_async, _native.Hold.check)}

# The open guards whose locks are lost. Only the listener changes this, and `_before_call` reads the two indexes. Their
# values are replaced rather than changed, so nobody needs a mutex, which a signal handler or a fork could find locked.
_lost: dict[Guard, Scope] = {}
_by_frame: dict[FrameType, tuple[Guard, ...]] = {}
_by_actor: dict[Actor, tuple[Guard, ...]] = {}


def start() -> None:
    """Starts this process's two threads: real ones even under gevent, so that a busy greenlet can't delay them."""
    unpatched("start_new_thread")(_listen, ())


def _listen() -> None:
    # Several threads can get this far. Claiming it in `start` instead would leave none if that were interrupted.
    if not _native.claim_listener():
        return
    with contextlib.suppress(RuntimeError):
        unpatched("start_new_thread")(write_log, ())
    if not _bytecode.is_understood():
        _native.post_warning(
            "tenure can't find the clean-up code in this interpreter's bytecode, so a lost lock won't stop its holder "
            'before the end of the block. Upgrade tenure, or use on_lost="exit"'
        )

    # A forked child holds none of its parent's locks.
    for guard in tuple(_lost):
        _forget(guard)
    while True:
        guard = _native.next_loss()
        try:
            if guard._is_open:
                _stop(guard)
            else:
                _forget(guard)
        except Exception as error:  # noqa: BLE001
            _native.post_warning(f"{guard._loss}, and its holder can't be stopped: {error!r}")
        del guard


def _stop(guard: Guard) -> None:
    scope = guard._scope
    if scope is None or not scope.interrupts or not _bytecode.is_understood():
        return

    task = scope.actor.task() if scope.actor.task else None
    if task and scope.is_block and not scope.is_generator():
        # This fails if the loop is closed.
        with contextlib.suppress(RuntimeError):
            task.get_loop().call_soon_threadsafe(_cancel, guard, scope, task, context=contextvars.Context())

    tool = _tool()
    _lost[guard] = scope
    _by_frame[scope.frame] = (*_by_frame.get(scope.frame, ()), guard)
    _by_actor[scope.actor] = (*_by_actor.get(scope.actor, ()), guard)
    sys.monitoring.set_events(tool, _CALL)

    # That misses the frames of a suspended greenlet. Setting a code object's own events brings it up to date.
    if scope.greenlet is not None:
        for innermost in scope.greenlet.gr_frame, *sys._current_frames().values():
            for frame in stack(innermost):
                sys.monitoring.set_local_events(tool, frame.f_code, _CALL)
                sys.monitoring.set_local_events(tool, frame.f_code, _NO_EVENTS)


def _forget(guard: Guard) -> None:
    if scope := _lost.pop(guard, None):
        _remove(guard, _by_frame, scope.frame)
        _remove(guard, _by_actor, scope.actor)
        if not _lost:
            sys.monitoring.set_events(_tool(), _NO_EVENTS)


def _remove[Key](guard: Guard, index: dict[Key, tuple[Guard, ...]], key: Key) -> None:
    if others := tuple(other for other in index.get(key, ()) if other is not guard):
        index[key] = others
    else:
        index.pop(key, None)


def _tool() -> int:
    for tool in _TOOLS_WITHOUT_A_PURPOSE:
        if sys.monitoring.get_tool(tool) is None:
            sys.monitoring.use_tool_id(tool, "tenure")
            sys.monitoring.register_callback(tool, _CALL, _before_call)
        if sys.monitoring.get_tool(tool) == "tenure":
            return tool
    raise RuntimeError("sys.monitoring has no free tool ID")


def _cancel(guard: Guard, scope: Scope, task: asyncio.Task[Any]) -> None:
    """Runs in the task's event loop, so the task is suspended."""
    if not guard._is_open or task.done():
        return
    if scope.cleans_up(suspended_stack(task.get_coro())):
        task.get_loop().call_later(_CANCEL_INTERVAL, _cancel, guard, scope, task)
    else:
        guard._cancelled = scope
        task.cancel()


def _before_call(code: CodeType, _offset: int, callee: object, _argument: object) -> object:
    frame = sys._getframe(1)
    if frame.f_code is not code or is_library(frame):
        return sys.monitoring.DISABLE
    if id(callee) in _HARMLESS:
        return None

    actor = _native.current_actor.get(None)
    task = running_task()
    for outer in running_stack(frame):
        for guard in _by_frame.get(outer, ()):
            scope = _scope_if_open(guard)
            if scope and scope.encloses(actor, task) and not scope.cleans_up(running_stack(frame)):
                raise Interrupted(guard._loss)

    # Without a block on the stack, nothing may be there to catch `Interrupted`.
    if actor and actor.is_running(task):
        for guard in _by_actor.get(actor, ()):
            scope = _scope_if_open(guard)
            if scope and not guard._was_told and not scope.cleans_up(running_stack(frame)):
                # The actor may be done with a bare guard or a generator, and must then be able to continue.
                guard._was_told = not scope.is_block or scope.is_generator()
                raise LockLost(guard._loss)
    return None


def _scope_if_open(guard: Guard) -> Scope | None:
    return guard._scope if guard._is_open else None
