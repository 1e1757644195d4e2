"""Distributed locks that renew themselves, and stop their holder if they're lost.

client = tenure.connect("redis://127.0.0.1")
with client.lock("invoice-42", timeout=5) as guard:
    save(row, fence=guard.fence)
"""

# Only the native module calls the last two, and must not have to import them during a wait.
from . import _native, _stopping, _waiting  # noqa: F401
from ._client import Client, connect
from ._election import Election, Leader, Term
from ._errors import Deadlock, LockBusy, LockError, LockLost, StoreError, StoreUnavailable
from ._guard import Guard
from ._info import Holder, LockInfo
from ._lease import Lease
from ._lock import Lock, OnLost
from ._rate_limit import Admission, RateLimit

__version__: str = _native.VERSION
__all__ = [
    "Admission",
    "Client",
    "Deadlock",
    "Election",
    "Guard",
    "Holder",
    "Leader",
    "Lease",
    "Lock",
    "LockBusy",
    "LockError",
    "LockInfo",
    "LockLost",
    "OnLost",
    "RateLimit",
    "StoreError",
    "StoreUnavailable",
    "Term",
    "connect",
]
