"""A held lock."""

from types import FrameType
from typing import TYPE_CHECKING, Any, Never
lazy import asyncio

from . import _native, _verification
from ._actor import Actor, running_actor
from ._errors import Interrupted, LockError, LockLost
from ._frames import Scope

if TYPE_CHECKING:
    from ._client import Client
    from ._lock import Lock


class Guard(_native.Hold):
    """A held lock, which is renewed in the background until you release it.

    Garbage collection never releases it. Use `release`, or `with guard:`.
    """

    __module__ = "tenure"

    # The native half resets this when the guard is closed.
    _scope: Scope | None = None
    _client: Client | None = None
    _lock: Lock | None = None
    _owner: str | None = None
    _was_told = False
    # The scope whose task has been cancelled, until that's withdrawn.
    _cancelled: Scope | None = None
    _is_only_canceller = False

    def verify(self, connection: Any) -> None:
        """Verifies the lock inside your Postgres transaction, and keeps others out until that transaction ends.

        `connection` is a psycopg connection, Django's `connection`, or a SQLAlchemy session or connection. The lock
        must be stored in the same database. Raises `LockLost` if the lock is no longer held, and `ValueError` outside
        a transaction.
        """
        _verification.verify(self._begin_verification(), connection)

    async def verify_async(self, connection: Any) -> None:
        """Like `verify`, for psycopg's and SQLAlchemy's async connections and sessions."""
        await _verification.verify_async(self._begin_verification(), connection)

    def __repr__(self) -> str:
        state = "held" if self.held else "lost" if self._loss else "not held"
        return f"<tenure.{type(self).__name__} {self.name!r}, fence {self.fence}, {state}>"

    def __reduce__(self) -> Never:
        raise TypeError("a guard can't leave its process. Send its `fence`, or take a lease and send its `ticket`")

    def _prepare(self, actor: Actor, caller: FrameType, *, is_block: bool, interrupts: bool) -> None:
        self._scope = Scope(actor, caller, is_block=is_block, interrupts=interrupts)

    def _begin(self, caller: FrameType, _is_async: bool) -> _native.Operation[Any]:
        scope = self._scope
        if scope is None or not self._is_open:
            self.check()
            raise LockError(f"the lock {self.name!r} has been released")

        # In this order, a loss is either noticed here or reported for the new scope.
        self._prepare(running_actor(), caller, is_block=True, interrupts=scope.interrupts)
        if loss := self._loss:
            self._abandon()
            raise LockLost(loss)
        return self._take_over()

    def _withdraw_cancellation(self) -> None:
        """Called before the release of a lost lock, which a pending cancellation would cut short."""
        scope, self._cancelled = self._cancelled, None
        if scope and scope.actor.task and (task := scope.actor.task()):
            self._is_only_canceller = task.uncancel() <= scope.cancellations

    def _end_lost(self, exception: object) -> bool:
        """Called after the release of a lost lock, with the block's exception, or with `...` by `release`."""
        if not isinstance(exception, BaseException):
            raise LockLost(self._loss)
        # Ctrl-C, `sys.exit` and someone else's cancellation must still end the program or the task.
        is_ordinary = isinstance(exception, Exception | BaseExceptionGroup) or self._is_caused_by_loss(exception)
        if is_ordinary and not isinstance(exception, LockLost):
            raise LockLost(self._loss) from exception
        return False

    def _is_caused_by_loss(self, exception: BaseException) -> bool:
        if isinstance(exception, BaseExceptionGroup):
            return all(map(self._is_caused_by_loss, exception.exceptions))
        if isinstance(exception, Interrupted | LockLost):
            return True
        return self._is_only_canceller and isinstance(exception, asyncio.CancelledError)
