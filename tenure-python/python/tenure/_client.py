"""The client, from which all locks are made."""

import functools
import sys
from typing import Any, Self, Unpack

from . import _native
from ._application import note_application
from ._election import Election
from ._info import Holder, LockInfo, read_holders, read_info
from ._lease import Lease
from ._lock import Duration, Lock, OnLost, Options
from ._rate_limit import RateLimit


def connect(
    url: str,
    *,
    ttl: Duration = 30,
    on_lost: OnLost = "raise",
    op_timeout: Duration | None = None,
    purpose: str | None = None,
) -> Client:
    """Returns a client for the store at `url`, such as `redis://db1`, `postgres://db1/shop` or `memory:`.

    This only checks the URL, so you can call it at import time. The client connects on first use, and again in each
    forked child. `op_timeout` limits the wait for one reply from the store, and defaults to 2 s. The other options are
    the defaults for `Client.lock`.
    """
    options = {"ttl": ttl, "on_lost": on_lost, "op_timeout": op_timeout, "purpose": purpose}
    return Client(_native.Client(url, ttl, on_lost, op_timeout, purpose), options)


class Client:
    """A handle to one store, which threads, asyncio tasks and greenlets can share. Create it with `connect`."""

    __module__ = "tenure"

    def __init__(self, native: _native.Client, options: dict[str, Any]) -> None:
        self._native = native
        self._options = options

    def lock(self, name: str, **options: Unpack[Options]) -> Lock:
        """Returns an exclusive lock, without acquiring it. Durations are seconds or a `timedelta`.

        * `timeout`: how long to wait before raising `LockBusy`. By default, the wait even outlasts an outage.
        * `blocking`: if `False`, don't wait at all.
        * `ttl`: how long the lock outlives a crashed holder, by default 30 s. It doesn't limit the work.
        * `max_hold`: how long the lock can be held before it counts as lost. By default there's no limit.
        * `on_lost`: `"raise"` stops the holder at its next call, `"exit"` ends the process with status 76, and
          `"finish"` lets the block run to its end before raising `LockLost`.
        * `reentrant`: lets a thread or task nest the lock, up to this many times, or 16 for `True`.
        * `purpose`: a short text that `info` and `tenure ls` show.
        """
        note_application()
        return Lock(self, name, False, None, options)

    def read(self, name: str, **options: Unpack[Options]) -> Lock:
        """Returns the shared side of a read-write lock. It has the same options as `lock`."""
        note_application()
        return Lock(self, name, True, None, options)

    def write(self, name: str, **options: Unpack[Options]) -> Lock:
        """Returns the exclusive side of a read-write lock, which is the same as `lock`."""
        note_application()
        return Lock(self, name, False, None, options)

    def semaphore(
        self, name: str, limit: int, *, permits: int = 1, resizable: bool = False, **options: Unpack[Options]
    ) -> Lock:
        """Returns a lock that takes `permits` out of `limit`. It has the same options as `lock`.

        All callers must agree on the limit, unless they all pass `resizable=True`.
        """
        note_application()
        return Lock(self, name, False, (limit, permits, resizable), options)

    def rate_limit(self, name: str, limit: int, window: Duration) -> RateLimit:
        """Returns a rate limit that admits calls with a total cost of up to `limit` in any `window`."""
        return RateLimit(name, _native.RateLimit(self._native, name, limit, window))

    def leader(
        self, name: str, *, address: str | None = None, ttl: Duration | None = None, on_lost: OnLost | None = None
    ) -> Election:
        """Returns an election. Others see the leader's `address` through `Election.current`."""
        note_application()
        return Election(_native.Election(self._native, name, address, ttl, on_lost))

    def resume(self, ticket: str) -> Lease:
        """Takes over a lease. Raises `LockLost` if it has ended. A ticket that is resumed twice has two holders."""
        note_application()
        return Lease(self, self._native.resume(ticket).wait())

    async def resume_async(self, ticket: str) -> Lease:
        """Like `resume`, for asyncio."""
        note_application()
        return Lease(self, await self._native.resume(ticket))

    def info(self, name: str) -> LockInfo:
        """Returns a lock's holders and waiters."""
        return read_info(self._native.info(name).wait())

    async def info_async(self, name: str) -> LockInfo:
        """Like `info`, for asyncio."""
        return read_info(await self._native.info(name))

    def break_lock(self, name: str) -> list[Holder]:
        """Takes a lock away from its holders, and returns them. They get no grace period."""
        return read_holders(self._native.break_lock(name).wait())

    async def break_lock_async(self, name: str) -> list[Holder]:
        """Like `break_lock`, for asyncio."""
        return read_holders(await self._native.break_lock(name))

    def migrate(self) -> None:
        """Creates or upgrades the tables that Postgres needs, like `tenure migrate`. Other stores need none.

        It's safe to call this at every start, from several processes at once.
        """
        self._native.migrate().wait()

    async def migrate_async(self) -> None:
        """Like `migrate`, for asyncio."""
        await self._native.migrate()

    def ping(self) -> None:
        """Connects if necessary, and raises `StoreError` unless the store responds."""
        self._native.ping().wait()

    async def ping_async(self) -> None:
        """Like `ping`, for asyncio."""
        await self._native.ping()

    def close(self) -> None:
        """Fails all waits, and closes the connections once no lock is held. A program can exit without this."""
        self._native.close().wait()

    async def close_async(self) -> None:
        """Like `close`, for asyncio."""
        await self._native.close()

    def __repr__(self) -> str:
        return f"<tenure.Client on {self._native.url_without_secrets()}>"

    def __reduce__(self) -> tuple[Any, ...]:
        if self._native.is_in_memory():
            raise TypeError(
                "a `memory:` client can't share locks with other processes. Use a URL such as sqlite:locks.db"
            )

        # That pickle only passes through a pipe. Any other may end up in a broker, a cache or a log.
        multiprocessing = sys.modules.get("multiprocessing.context")
        is_for_new_child = multiprocessing and multiprocessing.get_spawning_popen()
        if self._native.has_secrets() and not is_for_new_child:
            raise TypeError(
                "this client's URL has a password, so it can't be pickled. Call tenure.connect at the top of a module "
                "that the other process imports, or move the password to a file with ?password_file=PATH"
            )
        return functools.partial(connect, **self._options), (self._native.url_with_secrets(),)

    def __copy__(self) -> Self:
        return self

    def __deepcopy__(self, _memo: object) -> Self:
        return self
