"""A limit on calls that all machines share."""

from dataclasses import dataclass
from datetime import timedelta

from . import _native
from ._errors import LockBusy


@dataclass(frozen=True, slots=True)
class Admission:
    """The result of `RateLimit.try_acquire`, which is true if the call is admitted."""

    admitted: bool
    retry_after: float
    """For a refused call, the seconds until a retry can succeed. Otherwise zero."""

    def __bool__(self) -> bool:
        return self.admitted


class RateLimit:
    """Admits calls with a total cost of up to a limit in any window of time. There's nothing to release."""

    __module__ = "tenure"

    def __init__(self, name: str, native: _native.RateLimit) -> None:
        self.name = name
        self._native = native

    def acquire(self, cost: int = 1, *, timeout: float | timedelta | None = None) -> None:
        """Waits in line until the call is admitted. Raises `LockBusy` after `timeout`."""
        self._require(self._native.acquire(cost, None, timeout).wait())

    async def acquire_async(self, cost: int = 1, *, timeout: float | timedelta | None = None) -> None:
        """Like `acquire`, for asyncio."""
        self._require(await self._native.acquire(cost, None, timeout))

    def try_acquire(self, cost: int = 1) -> Admission:
        """Admits the call if it fits within the limit right now, and nobody is waiting."""
        return _admission(self._native.acquire(cost, False, None).wait())

    async def try_acquire_async(self, cost: int = 1) -> Admission:
        """Like `try_acquire`, for asyncio."""
        return _admission(await self._native.acquire(cost, False, None))

    def _require(self, retry_after: float | None) -> None:
        if retry_after is not None:
            raise LockBusy(f"the rate limit {self.name!r} is used up for another {retry_after:.3f} s")


def _admission(retry_after: float | None) -> Admission:
    return Admission(admitted=retry_after is None, retry_after=retry_after or 0.0)
