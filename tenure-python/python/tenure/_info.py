"""Snapshots of a lock's holders and waiters."""

from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any


@dataclass(frozen=True, slots=True)
class Holder:
    """A holder or a waiter. Times are by the store's clock, and another library's lock leaves most fields `None`."""

    host: str | None
    pid: int | None
    purpose: str | None
    fence: int | None
    since: datetime | None
    until: datetime | None
    """When the entry expires unless it's renewed."""


@dataclass(frozen=True, slots=True)
class LockInfo:
    """A snapshot of a lock."""

    name: str
    limit: int | None
    """The number of permits, for a semaphore that is in use and isn't resizable."""
    holders: list[Holder]
    waiters: list[Holder]

    @property
    def locked(self) -> bool:
        """Whether anyone holds the lock."""
        return bool(self.holders)


def read_info(fields: dict[str, Any]) -> LockInfo:
    return LockInfo(fields["name"], fields["limit"], read_holders(fields["holders"]), read_holders(fields["waiters"]))


def read_holders(entries: list[dict[str, Any]]) -> list[Holder]:
    return [
        Holder(
            entry["host"], entry["pid"], entry["purpose"], entry["fence"], _time(entry["since"]), _time(entry["until"])
        )
        for entry in entries
    ]


def _time(timestamp: float | None) -> datetime | None:
    return None if timestamp is None else datetime.fromtimestamp(timestamp, UTC)
