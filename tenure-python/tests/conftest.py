import contextlib
import os
import subprocess
import sys
import textwrap
import urllib.parse
import uuid

import pytest
import servers
import tenure


@pytest.fixture(scope="session")
def redis():
    with servers.redis() as address:
        # A Redis that has only just started holds its first grants back.
        with tenure.connect(f"redis://{address}").lock("first"):
            pass
        yield address


@pytest.fixture(scope="session")
def postgres():
    with servers.postgres() as url:
        client = tenure.connect(url, op_timeout=60)
        with pytest.raises(tenure.StoreError, match=r"call `client.migrate\(\)`"):
            client.lock("first").acquire()
        client.migrate()
        yield url


@pytest.fixture(scope="session")
def django(postgres):
    import django.conf
    import django.db.transaction

    port = urllib.parse.urlsplit(postgres).port
    database = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "USER": "postgres", "HOST": "127.0.0.1"}
    django.conf.settings.configure(DATABASES={"default": database | {"PORT": port}})
    django.setup()
    return django.db


@pytest.fixture(autouse=True)
def own_actor():
    """A guard that a test leaves open must not stop a later test when it's lost."""
    yield
    tenure._native.current_actor.set(None)


@pytest.fixture
def url(redis):
    """Each test has its own keys."""
    return f"redis://{redis}?prefix={uuid.uuid4().hex}"


@pytest.fixture
def client():
    return tenure.connect("memory:")


@pytest.fixture
def shared(url):
    """A client for the store of the test's scripts."""
    return tenure.connect(url, op_timeout=60)


@pytest.fixture
def start(tmp_path, url):
    """Starts a script, in which `URL` and `client` are defined. `prelude` comes before tenure's import."""
    with contextlib.ExitStack() as processes:

        def start(source, *arguments, url=url, prelude="", options=()):
            path = tmp_path / f"script_{uuid.uuid4().hex}.py"
            head = f"import os, sys, time, tenure\nURL = {url!r}\nclient = tenure.connect(URL, op_timeout=60)"
            path.write_text(f"{prelude}\n{head}\n{textwrap.dedent(source)}")
            command = [sys.executable, "-u", "-W", "ignore::DeprecationWarning", *options, path, *arguments]
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
            return processes.enter_context(servers.running(command, cwd=tmp_path, **pipes))

        yield start


@pytest.fixture
def run(start):
    """Runs a script to a successful end, and returns its output."""

    def run(source, *arguments, **options):
        process = start(source, *arguments, **options)
        output = process.stdout.read()
        assert process.wait() == 0, output
        return output.strip()

    return run


@pytest.fixture
def cli():
    return os.environ["TENURE_CLI"]
