"""Passes the library's messages to `logging`."""

import contextlib
import logging
import sys

from . import _native, _waiting

_log = logging.getLogger("tenure")


def write_log() -> None:
    """Runs on its own thread, because a handler may block."""
    while True:
        level, message = _native.next_log_line()
        with contextlib.suppress(Exception):
            if _waiting.is_monkey_patched() and (hub := _waiting.main_hub):
                # The handlers' mutexes are gevent's, and greenlets can hang if a real thread competes for them.
                hub.loop.run_callback_threadsafe(sys.modules["gevent"].spawn, _log.log, level, "%s", message)
            else:
                _log.log(level, "%s", message)
