"""Connects native operations to asyncio's and gevent's event loops."""

import contextvars
import sys
import weakref
from typing import Any
lazy import asyncio

from ._errors import LockError
from ._native import Mailbox

_loop_mailboxes: weakref.WeakKeyDictionary[asyncio.AbstractEventLoop, Mailbox] = weakref.WeakKeyDictionary()
# The gevent hub of the main thread, once a greenlet has waited in it.
main_hub: Any = None


def loop_mailbox() -> Mailbox:
    loop = asyncio.get_running_loop()
    mailbox = _loop_mailboxes.get(loop)
    if mailbox is None:
        mailbox = Mailbox()
        # The reader outlives this task, and must not keep its context alive.
        contextvars.Context().run(loop.add_reader, mailbox.fileno(), mailbox.deliver)
        _loop_mailboxes[loop] = mailbox
    elif mailbox.is_inherited:
        raise LockError(
            "this event loop was in use before a fork, and shares its sockets with the parent. Create a new one"
        )
    return mailbox


class Hub:
    """A mailbox that a gevent hub watches."""

    def __init__(self, hub: Any) -> None:
        from gevent.event import AsyncResult

        self.create_signal = AsyncResult
        self.mailbox = Mailbox()
        self._watcher = hub.loop.io(self.mailbox.fileno(), 1)
        self._waiters = 0

    def wait(self, signal: Any) -> None:
        # An idle watcher would keep the hub running, and the mailbox open.
        self._waiters += 1
        try:
            if not self._watcher.active:
                self._watcher.start(self._deliver)
            # The timeout wakes a greenlet that a forked child has inherited.
            signal.wait(1)
        finally:
            self._waiters -= 1
            if not self._waiters:
                self._watcher.stop()

    def _deliver(self) -> None:
        if self.mailbox.is_inherited:
            self._watcher.stop()
        self.mailbox.deliver()


def is_monkey_patched() -> bool:
    monkey = sys.modules.get("gevent.monkey")
    return bool(monkey and monkey.is_module_patched("threading"))


def current_hub() -> Hub | None:
    """Returns `None` unless the caller can switch to a gevent hub."""
    global main_hub
    # gevent's public function creates a hub, which only a patched program is sure to need.
    hub_local = sys.modules.get("gevent._hub_local")
    hub = hub_local.get_hub_if_exists() if hub_local else None
    if hub is None and is_monkey_patched():
        hub = sys.modules["gevent"].get_hub()
    if hub is None or hub is sys.modules["greenlet"].getcurrent():
        return None

    ours: Hub | None = getattr(hub, "_tenure", None)
    if ours is None or ours.mailbox.is_inherited:
        ours = hub._tenure = Hub(hub)
        if hub.main_hub:
            main_hub = hub
    return ours
