"""Reads the call stack: where a lock is held, and whether it's safe to raise an exception there."""

import functools
import gc
import inspect
import signal
import sys
import weakref
from collections.abc import Iterable, Iterator
from types import FrameType
from typing import Any

from ._actor import Actor
from ._bytecode import place_of

_GENERATOR = inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR
_ENTERING = frozenset(["__enter__", "__aenter__", "enter_context", "enter_async_context"])
_CLEANING_UP = frozenset(["__enter__", "__aenter__", "__exit__", "__aexit__", "__del__"])
# These awaitables have no attribute for the coroutine or generator that they drive.
_WRAPPERS = frozenset(["coroutine_wrapper", "async_generator_asend", "async_generator_athrow", "anext_awaitable"])


class Scope:
    """The code that runs under one guard."""

    __slots__ = ("actor", "cancellations", "frame", "greenlet", "interrupts", "is_block", "is_direct", "offset")

    def __init__(self, actor: Actor, caller: FrameType, *, is_block: bool, interrupts: bool) -> None:
        # A context manager of the application's may have entered the lock, on behalf of the real block.
        frame = caller
        while (frame.f_code.co_name in _ENTERING or frame.f_code.co_flags & _GENERATOR) and (outer := frame.f_back):
            if frame.f_code.co_name not in _ENTERING and outer.f_code.co_name not in _ENTERING:
                break
            frame = outer

        self.actor = actor
        self.cancellations = task.cancelling() if actor.task and (task := actor.task()) else 0
        self.frame = frame
        self.offset = frame.f_lasti
        self.is_block = is_block
        self.is_direct = frame is caller
        self.interrupts = interrupts
        self.greenlet = greenlet.getcurrent() if (greenlet := sys.modules.get("greenlet")) else None

    def is_generator(self) -> bool:
        """Whether the block can be suspended while its thread or task does something else."""
        return bool(self.frame.f_code.co_flags & _GENERATOR)

    def encloses(self, actor: Actor | None, task: object) -> bool:
        """Whether code that has this scope's frame on its stack is part of the block."""
        if not self.is_block:
            return False
        if self.actor.task and not self.is_generator():
            # An eager task starts on its parent's stack.
            return task is self.actor.task()
        # A wrapper's frame may be that of a thread pool, which has moved on to other work.
        return self.is_direct or actor is self.actor

    def cleans_up(self, frames: Iterable[FrameType]) -> bool:
        """Whether any of the frames, from the innermost up to this scope's, is running clean-up code."""
        signal_handlers = _signal_handlers()
        # A task group's exit is where its tasks do their work, and it's made to be cancelled.
        awaits_task_group = False
        for frame in frames:
            place = place_of(frame.f_code, frame.f_lasti)
            if place.is_entering_or_exiting and not awaits_task_group:
                return True
            if frame is self.frame:
                # The lock may itself have been acquired in an `except` block.
                return not place.handlers <= place_of(frame.f_code, self.offset).handlers

            is_wrapper = awaits_task_group and frame.f_globals.get("__name__") == "contextlib"
            if is_wrapper or frame.f_code.co_qualname == "TaskGroup.__aexit__":
                awaits_task_group = True
            elif place.handlers or frame.f_code.co_name in _CLEANING_UP or _can_intrude(frame, signal_handlers):
                return True
            elif not place.is_entering_or_exiting:
                awaits_task_group = False
        return False


def calling_frame() -> FrameType:
    """Returns the frame of the caller's caller. A greenlet's first function has none, and gets its own."""
    frame = sys._getframe(1)
    return frame.f_back or frame


def stack(frame: FrameType | None) -> Iterator[FrameType]:
    while frame:
        yield frame
        frame = frame.f_back


def running_stack(frame: FrameType) -> Iterator[FrameType]:
    """Like `stack`, but continues from a greenlet that runs on behalf of its parent, as SQLAlchemy's do for a task."""
    yield from stack(frame)
    greenlet = module.getcurrent() if (module := sys.modules.get("greenlet")) else None
    while greenlet is not None and greenlet.parent is not None and greenlet.gr_context is not None:
        if greenlet.parent.gr_context is not greenlet.gr_context:
            break
        greenlet = greenlet.parent
        yield from stack(greenlet.gr_frame)


def suspended_stack(awaitable: Any) -> list[FrameType]:
    """Returns a suspended coroutine's frames, from the innermost outwards."""
    frames = []
    while True:
        if type(awaitable).__name__ in _WRAPPERS:
            awaitable = gc.get_referents(awaitable)[0]
            continue
        for frame_name, next_name in ("cr_frame", "cr_await"), ("gi_frame", "gi_yieldfrom"), ("ag_frame", "ag_await"):
            if frame := getattr(awaitable, frame_name, None):
                frames.append(frame)
                awaitable = getattr(awaitable, next_name)
                break
        else:
            return frames[::-1]


def _signal_handlers() -> list[object]:
    """Returns their code objects."""
    codes = []
    for number in signal.valid_signals():
        handler: Any = signal.getsignal(number)
        while isinstance(handler, functools.partial):
            handler = handler.func
        if callable(handler):
            codes.append(getattr(handler, "__code__", None) or getattr(handler.__call__, "__code__", None))
    return codes


def _can_intrude(frame: FrameType, signal_handlers: list[object]) -> bool:
    """Whether this is a finalizer or a signal handler, which can start in the middle of any other code."""
    code = frame.f_code
    if frame.f_globals.get("__name__") == "weakref":
        return True

    for name in code.co_varnames[: code.co_argcount]:
        argument: Any = frame.f_locals.get(name)
        if getattr(getattr(type(argument), "__del__", None), "__code__", None) is code:
            return True
        if issubclass(type(argument), weakref.ref) and argument() is None:
            return True

    if any(code is handler for handler in signal_handlers):
        return True
    # A handler may have uninstalled itself. Its last argument is the frame that it has interrupted.
    return frame.f_back is not None and any(frame.f_locals.get(name) is frame.f_back for name in code.co_varnames)
