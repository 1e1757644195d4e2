"""Who is running: a thread, a greenlet or an asyncio task."""

import _thread
import sys
import weakref
from collections.abc import Callable
from typing import Any
lazy import asyncio

from ._native import current_actor


def unpatched(name: str) -> Callable[..., Any]:
    """Returns a function of `_thread` that works on real threads, even after gevent's monkey patching."""
    monkey = sys.modules.get("gevent.monkey")
    function: Callable[..., Any] = monkey.get_original("_thread", name) if monkey else getattr(_thread, name)
    return function


thread_id: Callable[[], int] = unpatched("get_ident")


def running_task() -> asyncio.Task[Any] | None:
    if "asyncio" not in sys.modules:
        return None
    loop = asyncio._get_running_loop()
    return asyncio.current_task(loop) if loop else None


def running_greenlet() -> Any:
    """Returns `None` in a thread's main greenlet."""
    module = sys.modules.get("greenlet")
    greenlet = module.getcurrent() if module else None
    return None if greenlet is None or greenlet.parent is None else greenlet


class Actor:
    """A task, greenlet or thread within one `contextvars` context.

    The context tells apart the unrelated calls that a framework runs on one pooled thread.
    """

    __slots__ = ("greenlet", "outer", "task", "thread")

    def __init__(self, task: asyncio.Task[Any] | None, inherited: Actor | None) -> None:
        self.thread = thread_id()
        # Their contexts refer to this object.
        self.task = weakref.ref(task) if task else None
        self.greenlet = weakref.ref(greenlet) if (greenlet := running_greenlet()) is not None else None
        # For a task, the actor that runs its event loop.
        self.outer: Actor | None = None
        if task and inherited and inherited.thread == self.thread:
            self.outer = inherited.outer if inherited.task else inherited

    def is_running(self, task: asyncio.Task[Any] | None) -> bool:
        """Whether this is the caller, as opposed to the actor from which the caller has inherited its context."""
        if self.task or task:
            return self.task is not None and task is not None and self.task() is task
        greenlet = running_greenlet()
        if self.greenlet:
            return greenlet is not None and self.greenlet() is greenlet
        return greenlet is None and self.thread == thread_id()


def running_actor() -> Actor:
    task = running_task()
    actor = current_actor.get(None)
    if actor is None or not actor.is_running(task):
        actor = Actor(task, actor)
        current_actor.set(actor)
    return actor
