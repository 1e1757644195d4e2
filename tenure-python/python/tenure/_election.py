"""Leader election."""

from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from types import FrameType

from . import _native
from ._actor import running_actor
from ._frames import calling_frame
from ._guard import Guard


@dataclass(frozen=True, slots=True)
class Leader:
    """An election's current leader."""

    host: str
    pid: int
    address: str | None
    fence: int


class Term(Guard):
    """One term as the leader. Losing the lock ends `with term:` without an exception, so that the campaign continues."""

    __module__ = "tenure"

    def _end_unless_entered(self) -> None:
        # The loop's generator can be finalized after a `break`, while a later block is using the term.
        if not self._is_entered:
            self._abandon()

    def _end_lost(self, exception: object) -> bool:
        # Any other error of the leader's ends the campaign.
        return isinstance(exception, BaseException) and self._is_caused_by_loss(exception)


class Election:
    """A leader election. Each loop over it is a candidate, which waits for its next term.

    for term in client.leader("mailer"):  # or `async for` and `async with`
        with term:
            serve()

    If the block ends by itself, the candidate steps down, and campaigns again after about a second.
    """

    __module__ = "tenure"

    def __init__(self, native: _native.Election) -> None:
        self._native = native

    def current(self) -> Leader | None:
        """Returns the leader. One that has crashed is still returned until its TTL has elapsed."""
        leader = self._native.current().wait()
        return Leader(*leader) if leader else None

    async def current_async(self) -> Leader | None:
        """Like `current`, for asyncio."""
        leader = await self._native.current()
        return Leader(*leader) if leader else None

    def __iter__(self) -> Iterator[Term]:
        campaign = self._native.campaign()
        while True:
            term = self._next_term(calling_frame())
            try:
                yield campaign.win(term).wait()
            finally:
                term._end_unless_entered()
            campaign.end_term(term._loss is not None)

    async def __aiter__(self) -> AsyncIterator[Term]:
        campaign = self._native.campaign()
        while True:
            term = self._next_term(calling_frame())
            try:
                yield await campaign.win(term)
            finally:
                term._end_unless_entered()
            campaign.end_term(term._loss is not None)

    def _next_term(self, caller: FrameType) -> Term:
        term = Term()
        term._prepare(running_actor(), caller, is_block=False, interrupts=self._native.interrupts)
        return term
