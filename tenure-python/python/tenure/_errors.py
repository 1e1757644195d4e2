"""The exceptions."""


class LockError(Exception):
    """The base class of tenure's exceptions."""

    __module__ = "tenure"


class LockBusy(LockError, TimeoutError):
    """The lock is held by someone else, and the call didn't wait or has timed out."""

    __module__ = "tenure"


class LockLost(LockError):
    """The lock is no longer held, so someone else may be working under it."""

    __module__ = "tenure"


class Deadlock(LockError):
    """The wait could never end, because it keeps the holder from releasing the lock."""

    __module__ = "tenure"


class StoreError(LockError):
    """The store has refused the request, for example because the password is wrong."""

    __module__ = "tenure"


class StoreUnavailable(StoreError):
    """The store is unreachable or didn't respond in time. Trying again later may work."""

    __module__ = "tenure"


class Interrupted(BaseException):
    """Unwinds a block whose lock was lost, past any `except Exception`. The block turns it into `LockLost`."""
