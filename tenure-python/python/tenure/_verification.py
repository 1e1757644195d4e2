"""Runs the statement of `Guard.verify` on the application's connection."""

import contextlib
import re
from collections.abc import Iterator
from typing import Any

from ._native import Verification

# libpq's status of a connection that is idle within a transaction.
_IN_TRANSACTION = 2
_UNDEFINED_FUNCTION = "42883"


def verify(verification: Verification, connection: Any) -> None:
    libraries = _libraries_of(connection)
    if hasattr(connection, "run_sync") or hasattr(connection, "__aenter__"):
        raise TypeError("this connection is async: use `await guard.verify_async(connection)`")

    with _explained(verification):
        if "sqlalchemy" in libraries:
            rows, driver = _query_sqlalchemy(verification, connection)
        elif hasattr(connection, "in_atomic_block"):
            rows = _query(verification, connection.cursor())
            driver = connection.connection
        elif "psycopg" in libraries and hasattr(connection, "cursor"):
            import psycopg

            # The connection's own cursors may take other placeholders, and make other rows.
            rows = _query(verification, psycopg.Cursor(connection, row_factory=psycopg.rows.tuple_row))
            driver = connection
        else:
            raise _unknown(connection)
    _finish(verification, rows, driver)


async def verify_async(verification: Verification, connection: Any) -> None:
    if "sqlalchemy" in _libraries_of(connection) and hasattr(connection, "session_factory"):
        connection = connection()
    if hasattr(connection, "run_sync"):
        await connection.run_sync(lambda synchronous: verify(verification, synchronous))
    elif "psycopg" in _libraries_of(connection) and hasattr(connection, "__aenter__") and hasattr(connection, "cursor"):
        import psycopg

        with _explained(verification):
            async with psycopg.AsyncCursor(connection, row_factory=psycopg.rows.tuple_row) as cursor:
                await cursor.execute(_with_placeholders(verification, "%s").encode(), verification.parameters)
                rows = await cursor.fetchall()
        _finish(verification, rows, connection)
    else:
        raise _unknown(connection)


def _query(verification: Verification, cursor: Any) -> Any:
    with cursor:
        cursor.execute(_with_placeholders(verification, "%s"), verification.parameters)
        return cursor.fetchall()


def _query_sqlalchemy(verification: Verification, connection: Any) -> tuple[Any, Any]:
    import sqlalchemy

    if hasattr(connection, "get_bind"):
        connection = connection.connection()
    if not isinstance(connection, sqlalchemy.Connection):
        raise _unknown(connection)

    statement = sqlalchemy.text(_with_placeholders(verification, r":p\1"))
    parameters = {f"p{number}": value for number, value in enumerate(verification.parameters, 1)}
    return connection.execute(statement, parameters).all(), connection.connection.driver_connection


def _finish(verification: Verification, rows: Any, driver: Any) -> None:
    # Ask the driver, because a framework in autocommit mode can report a transaction that the server doesn't have.
    if hasattr(driver, "is_in_transaction"):
        is_in_transaction = driver.is_in_transaction()
    else:
        is_in_transaction = driver.info.transaction_status == _IN_TRANSACTION
    if not is_in_transaction:
        raise ValueError(
            "verifying a lock protects nothing in autocommit mode. Begin a transaction first, with "
            "`transaction.atomic()` in Django or `connection.transaction()` in psycopg"
        )
    verification.accept([row[0] for row in rows if row[0] is not None])


@contextlib.contextmanager
def _explained(verification: Verification) -> Iterator[None]:
    """Explains a missing lock table. Other errors stay as they are, because the application may retry on them."""
    try:
        yield
    except Exception as error:
        if _UNDEFINED_FUNCTION in (getattr(error, "sqlstate", None), getattr(error.__cause__, "sqlstate", None)):
            verification.explain(_UNDEFINED_FUNCTION, str(error.__cause__ or error).partition("\n")[0])
        raise


def _with_placeholders(verification: Verification, placeholder: str) -> str:
    return re.sub(r"\$(\d+)", placeholder, verification.statement)


def _libraries_of(connection: object) -> set[str]:
    return {base.__module__.partition(".")[0] for base in type(connection).__mro__}


def _unknown(connection: object) -> TypeError:
    return TypeError(
        f"can't verify a lock on a {type(connection).__name__}. Pass a psycopg connection, Django's `connection`, or a "
        "SQLAlchemy session or connection: to `verify` if it's synchronous, and otherwise to `verify_async`"
    )
