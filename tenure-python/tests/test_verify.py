"""`guard.verify` with each library, on a real Postgres."""

import asyncio
import contextlib
import uuid

import psycopg
import pytest
import sqlalchemy
import tenure
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session


@pytest.fixture
def client(postgres):
    return tenure.connect(postgres, on_lost="finish", op_timeout=60)


def for_sqlalchemy(url):
    return url.replace("postgresql:", "postgresql+psycopg:")


@pytest.fixture(params=["psycopg", "django", "sqlalchemy session", "sqlalchemy connection"])
def connect(request, postgres):
    """Returns a context manager that yields a connection, which is in a transaction unless `autocommit` is set."""

    @contextlib.contextmanager
    def connect(autocommit=False):
        if request.param == "psycopg":
            with psycopg.connect(postgres, autocommit=autocommit, row_factory=psycopg.rows.dict_row) as connection:
                yield connection
        elif request.param == "django":
            db = request.getfixturevalue("django")
            with contextlib.nullcontext() if autocommit else db.transaction.atomic():
                yield db.connection
        else:
            level = "AUTOCOMMIT" if autocommit else "READ COMMITTED"
            engine = sqlalchemy.create_engine(for_sqlalchemy(postgres), isolation_level=level)
            with Session(engine) if "session" in request.param else engine.connect() as connection:
                yield connection

    return connect


def test_a_verified_transaction_keeps_others_out_until_it_ends(client, connect):
    lock = client.lock(f"100% '{uuid.uuid4()}' :p1 $1")
    with connect() as connection:
        with lock as guard:
            guard.verify(connection)
        assert lock.acquire(blocking=False) is None
    lock.acquire().release()


def test_a_lock_that_the_database_no_longer_has_is_lost(client, connect, postgres):
    guard = client.lock(str(uuid.uuid4())).acquire()
    with psycopg.connect(postgres) as admin:
        admin.execute("DELETE FROM tenure_lock")
    with connect() as connection, pytest.raises(tenure.LockLost, match="Roll the transaction back"):
        guard.verify(connection)
    assert not guard.held


def test_autocommit_is_refused(client, connect):
    with client.lock("autocommit") as guard, connect(autocommit=True) as connection:  # noqa: SIM117
        with pytest.raises(ValueError, match="Begin a transaction"):
            guard.verify(connection)


@pytest.mark.parametrize("library", ["psycopg", "sqlalchemy"])
def test_async_connections_verify_too(client, postgres, library):
    lock = client.lock(str(uuid.uuid4()))

    async def main():
        engine = create_async_engine(for_sqlalchemy(postgres))
        opened = await psycopg.AsyncConnection.connect(postgres) if library == "psycopg" else AsyncSession(engine)
        async with opened as connection:
            async with lock as guard:
                with pytest.raises(TypeError, match="verify_async"):
                    guard.verify(connection)
                await guard.verify_async(connection)
            assert await lock.acquire_async(blocking=False) is None
        await engine.dispose()

    asyncio.run(main())
    lock.acquire().release()


def test_the_wrong_store_database_or_object_is_explained(client, postgres):
    with psycopg.connect(postgres) as connection, tenure.connect("memory:").lock("a") as guard:  # noqa: SIM117
        with pytest.raises(tenure.StoreError, match="not in Postgres"):
            guard.verify(connection)
    with client.lock("wrong") as guard, psycopg.connect(postgres, dbname="template1") as connection:
        with pytest.raises(TypeError, match="Pass a psycopg connection"):
            guard.verify(object())
        with pytest.raises(tenure.StoreError, match="Begin it in the locks' database"):
            guard.verify(connection)
