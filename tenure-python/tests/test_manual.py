"""Runs the examples of the README and of the manual."""

import asyncio
import re
from pathlib import Path

import httpx
import pytest
import tenure

ROOT = Path(__file__).parents[2]


def blocks(page):
    return re.findall(r"```python\n(.*?)```", (ROOT / page).read_text(), re.DOTALL)


FIRST, CELERY, FASTAPI, DJANGO, OTHERS = blocks("docs/python.md")


def load(source, url, **names):
    """Runs an example against `url`, and returns its variables."""
    source = re.sub(r'tenure\.connect\("\w+://.*?"\)', f"tenure.connect({url!r}, op_timeout=60)", source)
    # The broker is never contacted.
    source = source.replace('broker="redis://127.0.0.1"', 'broker="memory://"')
    names["__name__"] = "example"
    exec(compile(source, "example.py", "exec"), names)  # noqa: S102
    return names


def test_the_readme(url, capsys):
    [example] = blocks("README.md")
    load(example, url)
    assert re.search(r"fencing token \d+", capsys.readouterr().out)


def test_the_first_screen(url, capsys):
    example = load(FIRST, url)
    example["train"]()
    asyncio.run(example["sync_user"](7))
    assert re.search(r"fencing token: \d+\nwriting the report", capsys.readouterr().out)


def test_the_celery_task_skips_an_import_that_is_running(url, shared):
    imported = []
    task = load(CELERY, url, run_import=imported.append)["import_orders"]
    with shared.lock("import-1"):
        task.apply([1]).get()
        task.apply([2]).get()
    assert imported == [2]


def test_the_fastapi_handler_reports_a_conflict(url, shared):
    async def charge(_order, fence):
        return fence

    async def main():
        transport = httpx.ASGITransport(load(FASTAPI, url, charge=charge)["app"])
        async with httpx.AsyncClient(transport=transport, base_url="http://shop") as http, shared.lock("order-1"):
            return [await http.post(f"/orders/{order}/pay") for order in (2, 1)]

    paid, busy = asyncio.run(main())
    assert paid.json() > 0 and busy.status_code == 409


def test_the_django_transaction_outlasts_its_lock_with_atomic_requests(postgres, django):
    debits = []
    withdraw = load(DJANGO, postgres, debit=lambda *debit: debits.append(debit))["withdraw"]
    lock = tenure.connect(postgres, op_timeout=60).lock("account-7")
    with django.transaction.atomic():
        withdraw(7, 10)
        assert lock.acquire(blocking=False) is None
    lock.acquire().release()
    assert debits == [(7, 10)]


def test_the_lease_rate_limit_and_leader(url, capsys):
    def serve():
        raise SystemExit("serving")

    with pytest.raises(SystemExit, match="serving"):
        load(OTHERS, url, serve=serve)
    assert re.search(r"shipping with fencing token \d+\ntry again in \d", capsys.readouterr().out)
