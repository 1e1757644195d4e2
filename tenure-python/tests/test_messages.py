"""Wrong arguments, errors, logs and secrets."""

import copy
import math
import pickle
import re
from datetime import timedelta
from pathlib import Path

import pytest
import servers
import tenure

ROOT = Path(__file__).parents[2]
ODD_VALUES = [None, True, -1, 0, 2**32, 10**400, 1e300, math.inf, math.nan, "", "x" * 2000, "\0", "\ud800", b"a", []]
ODD_VALUES += [timedelta.max, timedelta.min]


@pytest.mark.parametrize(
    ("call", "error", "message"),
    [
        (lambda client: tenure.connect(None), TypeError, "url must be a str, not NoneType"),
        (lambda client: tenure.connect("localhost:6379"), ValueError, "Did you mean redis://"),
        (lambda client: client.lock(42), TypeError, "name must be a str, not int"),
        (lambda client: client.lock("a", ttl="5s"), TypeError, "ttl must be a number of seconds or a timedelta"),
        (lambda client: client.lock("a", ttl=0), ValueError, "ttl of 0s is out of range"),
        (lambda client: client.lock("a", timeout=-1), ValueError, "timeout must be zero or more"),
        (lambda client: client.lock("a", blocking=False, timeout=5), ValueError, "use ttl"),
        (
            lambda client: client.lock("a", blocking_timeout=5),
            TypeError,
            "no option 'blocking_timeout'. It has timeout",
        ),
        (lambda client: client.lock("a", on_lost="ignore"), ValueError, '"raise", "exit" or "finish"'),
        (lambda client: client.lock("a").release(), AttributeError, "release the guard"),
        (lambda client: client.semaphore("a", 0), ValueError, "limit must be between 1"),
        (lambda client: client.resume("ticket"), ValueError, "malformed: use one from `lease.ticket`"),
        (lambda client: client.rate_limit("a", 5, 60).acquire(6), ValueError, "never admit"),
    ],
)
def test_a_wrong_argument_is_named(client, call, error, message):
    with pytest.raises(error, match=re.escape(message)):
        call(client)


@pytest.mark.parametrize("value", ODD_VALUES, ids=lambda value: ascii(value)[:20])
def test_no_argument_causes_anything_but_a_type_or_value_error(value):
    options = ["timeout", "blocking", "ttl", "max_hold", "on_lost", "reentrant", "purpose"]
    calls = [lambda client, option=option: client.lock("a", **{option: value}).acquire() for option in options]
    calls += [
        lambda client: tenure.connect(value),
        lambda client: tenure.connect("memory:", ttl=value, op_timeout=value).lock("a").acquire(),
        lambda client: client.lock(value).acquire(),
        lambda client: client.lock("a").lease(value),
        lambda client: client.lock("a").lease(60).refresh(value),
        lambda client: client.semaphore("a", value).acquire(),
        lambda client: client.semaphore("a", 2, permits=value).acquire(),
        lambda client: client.rate_limit("a", value, 60).acquire(),
        lambda client: client.rate_limit("a", 5, value).acquire(timeout=value),
        lambda client: client.leader(value, address=value, ttl=value).current(),
        lambda client: client.info(value),
        lambda client: client.resume(value),
    ]
    refused = 0
    for call in calls:
        try:
            call(tenure.connect("memory:", on_lost="finish"))
        except TypeError, ValueError:
            refused += 1
    assert refused


def test_advice_uses_pythons_names(client):
    with client.semaphore("a", 2), pytest.raises(tenure.LockError, match="must use `resizable=True`"):
        client.semaphore("a", 3).acquire(blocking=False)


def test_the_library_still_gives_the_advice_that_is_translated():
    library = "".join(path.read_text() for path in (ROOT / "tenure/src").rglob("*.rs"))
    library = library.replace("`{missing_feature}`", "`etcd`")
    phrases = re.findall(r'^    \("(.*?)", ', (ROOT / "tenure-python/src/errors.rs").read_text(), re.MULTILINE)
    assert len(phrases) > 5 and [phrase for phrase in phrases if phrase not in library] == []


def test_a_store_failure_is_raised_and_logged_without_the_password(caplog):
    with servers.redis("--requirepass", "right") as address:
        client = tenure.connect(f"redis://:hunter2@{address}", op_timeout=60)
        with pytest.raises(tenure.StoreError, match="password") as refused:
            client.lock("a").acquire()
        assert not isinstance(refused.value, tenure.StoreUnavailable)

    with pytest.raises(tenure.StoreUnavailable) as unreachable:
        client.lock("a").acquire(blocking=False)
    with pytest.raises(tenure.LockLost), tenure.connect("memory:").lock("logged", max_hold=0.01):
        servers.eventually(lambda: False)
    servers.eventually(lambda: any(record.name == "tenure" and "logged" in record.message for record in caplog.records))
    assert "hunter2" not in f"{refused.value} {unreachable.value} {client!r} {client.lock('a')!r} {caplog.text}"


@pytest.mark.parametrize(
    "url", ["redis://:hunter2@127.0.0.1:1", "redis://hunter2@127.0.0.1:1", "postgres://127.0.0.1:1/a?password=hunter2"]
)
def test_a_password_is_never_pickled(url):
    client = tenure.connect(url)
    for value in client, client.lock("a"), client.rate_limit("a", 1, 1), client.leader("a"):
        with pytest.raises(TypeError) as raised:
            pickle.dumps(value)
        assert "hunter2" not in f"{raised.value} {value!r} {getattr(value, '__dict__', '')}"
    assert copy.deepcopy({"client": client})["client"] is client


def test_a_lock_without_a_password_is_pickled_with_its_options(shared):
    copied = pickle.loads(pickle.dumps(shared.semaphore("a", 2, permits=2, purpose="copied")))
    with copied as guard:
        assert shared.info("a").holders[0].purpose == "copied"
        assert shared.semaphore("a", 2).acquire(blocking=False) is None
        for value in guard, shared.lock("b").lease(60), tenure.connect("memory:"):
            with pytest.raises(TypeError):
                pickle.dumps(value)
    assert type(pickle.loads(pickle.dumps(tenure.LockBusy("busy")))) is tenure.LockBusy
