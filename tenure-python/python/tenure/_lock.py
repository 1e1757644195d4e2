"""A lock that can be acquired any number of times."""

import functools
import inspect
import os
from collections.abc import Callable, Iterable
from datetime import timedelta
from types import FrameType
from typing import TYPE_CHECKING, Any, Literal, Never, Self, TypedDict, cast, overload

from . import _native
from ._actor import Actor, running_actor
from ._application import note_application
from ._errors import Deadlock, LockBusy
from ._frames import calling_frame
from ._guard import Guard
from ._info import LockInfo
from ._lease import Lease

if TYPE_CHECKING:
    from ._client import Client

type Duration = float | timedelta
type OnLost = Literal["raise", "exit", "finish"]
# A limit, a number of permits, and whether it's resizable.
type Semaphore = tuple[int, int, bool]

_DEFAULT_DEPTH = 16


class Options(TypedDict, total=False):
    """A lock's options. `Client.lock` describes them."""

    timeout: Duration | None
    blocking: bool
    ttl: Duration | None
    max_hold: Duration | None
    on_lost: OnLost | None
    reentrant: bool | int
    purpose: str | None


class Lock(_native.Block[Guard]):
    """A lock's name and options. Use it in `with` or `async with`, as a decorator, or call `acquire`.

    It has no state of its own, so threads and tasks can share it: each acquisition gets its own `Guard`.
    """

    __module__ = "tenure"
    __slots__ = ("_client", "_is_read", "_options", "_request", "_semaphore", "name")

    def __init__(self, client: Client, name: str, is_read: bool, semaphore: Semaphore | None, options: Options) -> None:
        if not options.keys() <= Options.__optional_keys__:
            unknown = min(options.keys() - Options.__optional_keys__)
            raise TypeError(f"a lock has no option {unknown!r}. It has {', '.join(Options.__annotations__)}")

        reentrant = options.get("reentrant", False)
        self._request = _native.Request(
            client._native,
            name,
            is_read,
            semaphore,
            options.get("blocking"),
            options.get("timeout"),
            options.get("ttl"),
            options.get("max_hold"),
            options.get("on_lost"),
            None if reentrant is False else _DEFAULT_DEPTH if reentrant is True else reentrant,
            options.get("purpose"),
        )
        self.name = name
        self._client = client
        self._is_read = is_read
        self._semaphore = semaphore
        self._options = options

    @overload
    def acquire(self, blocking: Literal[True] | None = None, timeout: Duration | None = None) -> Guard: ...
    @overload
    def acquire(self, blocking: bool, timeout: Duration | None = None) -> Guard | None: ...
    def acquire(self, blocking: bool | None = None, timeout: Duration | None = None) -> Guard | None:
        """Acquires the lock and returns its guard, which you must release. The arguments override the lock's.

        If the lock is busy, `acquire(blocking=False)` returns `None`, and any other call raises `LockBusy`.
        """
        guard = self._acquire(calling_frame(), blocking, timeout, is_async=False, is_block=False).wait()
        return self._unless_busy(guard, blocking)

    @overload
    async def acquire_async(self, blocking: Literal[True] | None = None, timeout: Duration | None = None) -> Guard: ...
    @overload
    async def acquire_async(self, blocking: bool, timeout: Duration | None = None) -> Guard | None: ...
    async def acquire_async(self, blocking: bool | None = None, timeout: Duration | None = None) -> Guard | None:
        """Like `acquire`, for asyncio. A cancelled call leaves the queue."""
        guard = await self._acquire(calling_frame(), blocking, timeout, is_async=True, is_block=False)
        return self._unless_busy(guard, blocking)

    def lease(self, term: Duration) -> Lease:
        """Acquires the lock for a fixed `term`, which outlasts this process. Raises `LockBusy` as `with` does."""
        return Lease(self._client, self._unless_busy(self._request.lease(term).wait()))

    async def lease_async(self, term: Duration) -> Lease:
        """Like `lease`, for asyncio."""
        return Lease(self._client, self._unless_busy(await self._request.lease(term)))

    def info(self) -> LockInfo:
        """Returns the lock's holders and waiters."""
        return self._client.info(self.name)

    async def info_async(self) -> LockInfo:
        """Like `info`, for asyncio."""
        return await self._client.info_async(self.name)

    def locked(self) -> bool:
        """Returns whether anyone holds the lock."""
        return self.info().locked

    def __call__[**Parameters, Result](self, function: Callable[Parameters, Result]) -> Callable[Parameters, Result]:
        """Returns a function that holds the lock during each call. `function` may be an `async def`."""
        if not callable(function):
            raise TypeError(f"a lock can only decorate a function, not {type(function).__name__}")
        unwrapped = inspect.unwrap(function)
        if inspect.isgeneratorfunction(unwrapped) or inspect.isasyncgenfunction(unwrapped):
            raise TypeError("a generator's code runs after its call has returned. Use `with` inside the generator")
        note_application()

        @functools.wraps(function)
        def locked(*args: Parameters.args, **kwargs: Parameters.kwargs) -> Result:
            with self:
                result = function(*args, **kwargs)
            if inspect.iscoroutine(result):
                result.close()
                raise TypeError(
                    "this coroutine would run after the lock's release. Put the lock directly above `async def`"
                )
            return result

        @functools.wraps(function)
        async def locked_async(*args: Parameters.args, **kwargs: Parameters.kwargs) -> Any:
            async with self:
                return await cast("Any", function(*args, **kwargs))

        is_async = inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(type(function).__call__)
        return cast("Callable[Parameters, Result]", locked_async) if is_async else locked

    def __repr__(self) -> str:
        return f"<tenure.Lock {self.name!r} on {self._client._native.url_without_secrets()}>"

    def __reduce__(self) -> tuple[Any, ...]:
        return Lock, (self._client, self.name, self._is_read, self._semaphore, self._options)

    def __deepcopy__(self, _memo: object) -> Self:
        return self

    if not TYPE_CHECKING:

        @property
        def release(self) -> Never:
            raise AttributeError("release the guard, not the lock: `guard = lock.acquire()`, then `guard.release()`")

    def _begin(self, caller: FrameType, is_async: bool) -> _native.Operation[Guard | None]:
        return self._acquire(caller, None, None, is_async=is_async, is_block=True)

    def _acquire(
        self, caller: FrameType, blocking: bool | None, timeout: Duration | None, *, is_async: bool, is_block: bool
    ) -> _native.Operation[Guard | None]:
        actor = running_actor()
        guard = Guard()
        guard._client = self._client
        guard._lock = self

        own = self._open_guards(actor)
        if self._options.get("reentrant"):
            guard._owner = next((other._owner for other in own if other._owner), None) or os.urandom(16).hex()
        if actor.outer:
            own += self._open_guards(actor.outer)
        if own or (actor.task and not is_async):
            self._refuse_deadlock(guard, own, actor, *self._request.patience(blocking, timeout), is_async=is_async)

        guard._prepare(actor, caller, is_block=is_block, interrupts=self._request.interrupts)
        return self._request.acquire(guard, guard._owner, blocking, timeout)

    def _refuse_deadlock(
        self, guard: Guard, own: list[Guard], actor: Actor, waits: bool, is_endless: bool, *, is_async: bool
    ) -> None:
        # Only a block is sure to stay open during the wait. A bare guard may have been handed to another thread.
        blocks = [other for other in own if other._scope and other._scope.is_block]
        # Even a second read lock or permit would wait for the first, as soon as someone else has queued in between.
        if is_endless and any(guard._owner is None or other._owner != guard._owner for other in blocks):
            raise Deadlock(
                f"this thread or task already holds the lock {self.name!r}, and could wait for itself. To nest it, "
                "pass reentrant=True each time"
            )

        if waits and actor.task and not is_async:
            scopes = ((other, other._scope) for other in self._open_guards(None))
            frozen = (
                other
                for other, scope in scopes
                if scope
                and scope.is_block
                and scope.actor.task
                and scope.actor is not actor
                and scope.actor.thread == actor.thread
            )
            if self._is_excluded_by(frozen):
                raise Deadlock(
                    f"waiting for the lock {self.name!r} would block the event loop, and with it the task that holds "
                    "the lock. Use `async with`, or `await lock.acquire_async()`"
                )

    def _open_guards(self, actor: Actor | None) -> list[Guard]:
        guards = _native.open_guards(self.name, actor)
        return guards and [guard for guard in guards if guard._client is self._client]

    def _is_excluded_by(self, guards: Iterable[Guard]) -> bool:
        locks = [guard._lock for guard in guards if guard._lock]
        if self._semaphore:
            limit, permits, _ = self._semaphore
            taken = sum(lock._semaphore[1] for lock in locks if lock._semaphore and lock._semaphore[0] == limit)
            return permits + taken > limit
        return any(not (self._is_read and lock._is_read) for lock in locks if not lock._semaphore)

    @overload
    def _unless_busy[Held](self, held: Held | None) -> Held: ...
    @overload
    def _unless_busy[Held](self, held: Held | None, blocking: bool | None) -> Held | None: ...
    def _unless_busy[Held](self, held: Held | None, blocking: bool | None = None) -> Held | None:
        if held is None and blocking is not False:
            raise LockBusy(self._describe_busy())
        return held

    def _describe_busy(self) -> str:
        return f"the lock {self.name!r} is busy"
