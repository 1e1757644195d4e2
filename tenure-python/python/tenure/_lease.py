"""A lock that is held for a fixed term, by whichever process has its ticket."""

from datetime import timedelta
from types import FrameType
from typing import TYPE_CHECKING, Never

from . import _native
from ._actor import running_actor
from ._guard import Guard

if TYPE_CHECKING:
    from ._client import Client


class Lease(_native.Block[Guard]):
    """A lock that stays held until its term is over, even if this process exits. Nothing renews it.

    Another process takes it over with `client.resume(lease.ticket)`. `with lease as guard:` turns it into an ordinary
    guard, which is renewed during the block and released at its end.
    """

    __module__ = "tenure"

    def __init__(self, client: Client, native: _native.Lease) -> None:
        self._client = client
        self._native = native

    @property
    def name(self) -> str:
        """The lock's name."""
        return self._native.name

    @property
    def fence(self) -> int:
        """The fencing token, which is higher than that of every earlier holder."""
        return self._native.fence

    @property
    def ticket(self) -> str:
        """The text with which any process can resume the lease. Keep it secret, and deliver it only once."""
        return self._native.ticket

    @property
    def remaining(self) -> float:
        """How many more seconds the lease lasts, unless someone else has released it."""
        return self._native.remaining

    @property
    def held(self) -> bool:
        """Whether any time remains."""
        return self.remaining > 0

    def refresh(self, term: float | timedelta | None = None) -> None:
        """Extends the lease to at least `term` from now, by default its own. Raises `LockLost` if it has ended."""
        self._native.refresh(term).wait()

    async def refresh_async(self, term: float | timedelta | None = None) -> None:
        """Like `refresh`, for asyncio."""
        await self._native.refresh(term)

    def release(self) -> None:
        """Releases the lock. Raises `LockLost` if the lease had already ended."""
        self._native.release().wait()

    async def release_async(self) -> None:
        """Like `release`, for asyncio."""
        await self._native.release()

    def __repr__(self) -> str:
        return f"<tenure.Lease {self.name!r}, fence {self.fence}, {self.remaining:.1f} s left>"

    def __reduce__(self) -> Never:
        raise TypeError("a lease can't leave its process. Send its `ticket`, and call `client.resume(ticket)` there")

    def _begin(self, caller: FrameType, _is_async: bool) -> _native.Operation[Guard]:
        guard = Guard()
        guard._client = self._client
        guard._prepare(running_actor(), caller, is_block=True, interrupts=self._native.interrupts)
        return self._native.hand_to(guard)
