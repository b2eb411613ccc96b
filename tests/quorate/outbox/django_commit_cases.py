"""However a Django transaction ends, its jobs are submitted, rolled back or reported.

This module configures Django for the database CASES_DATABASE, so test_after_commit.py runs it in a
process of its own.
"""

import asyncio
import gc
import inspect
import json
import os
import threading
from collections.abc import Callable, Iterator
from contextlib import nullcontext, suppress
from contextvars import copy_context
from datetime import UTC, datetime, timedelta
from typing import Any

import django
import pytest
from asgiref.sync import async_to_sync, sync_to_async
from django.conf import settings
from django.db import DatabaseError, connection, connections, models, transaction
from django.dispatch import Signal
from django.test import TestCase as DjangoCase

from quorate import QuorateError, Scheduler
from quorate.testing import SubmittedJobs, submitted

pytestmark = pytest.mark.real

settings.configure(
    DATABASES={
        "default": json.loads(os.environ["CASES_DATABASE"]),
        "other": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"},
    }
)
django.setup()
app = Scheduler("http://127.0.0.1:1", name="shop")


@app.task()
def confirm(order: int) -> None: ...


later = confirm.after_commit()


class Order(models.Model):
    class Meta:
        app_label = "shop"


with connection.schema_editor() as editor:
    editor.create_model(Order)


@pytest.fixture
def jobs() -> Iterator[SubmittedJobs]:
    Order.objects.all().delete()
    with submitted(app) as jobs:
        yield jobs


@pytest.fixture
def ledger(jobs: SubmittedJobs, caplog: pytest.LogCaptureFixture) -> Callable[[], Any]:
    """A function that returns the submitted payloads and the number of logged errors."""

    def read() -> tuple[list[int], int]:
        gc.collect(1)
        errors = [each for each in caplog.records if each.name == "quorate.outbox"]
        return [job.payload for job in jobs], len(errors)

    return read


def test_the_kit_follows_the_alias_of_an_outbox(ledger: Any) -> None:
    with transaction.atomic():
        confirm.submit_sync(0, outbox="default")
        transaction.set_rollback(True)
    with transaction.atomic():
        confirm.submit_sync(1, outbox="default")
        assert ledger() == ([], 0)
    assert ledger() == ([1], 0)


def test_a_manual_savepoint_discards_the_jobs_since_its_creation(ledger: Any) -> None:
    with transaction.atomic():
        before_any_job = transaction.savepoint()
        later.submit_sync(0)
        transaction.savepoint_rollback(before_any_job)
        later.submit_sync(1)
        outer = transaction.savepoint()
        inner = transaction.savepoint()
        later.submit_sync(0)
        transaction.savepoint_commit(inner)
        transaction.savepoint_rollback(outer)
        later.submit_sync(0)
        transaction.savepoint_rollback(outer)
        later.submit_sync(2)
        transaction.savepoint_rollback(transaction.savepoint())
    assert ledger() == ([1, 2], 0)


def test_an_explicit_rollback_reports_nothing(ledger: Any) -> None:
    for is_nested in (False, True):
        with transaction.atomic() if is_nested else nullcontext():
            with suppress(KeyError), transaction.atomic():
                later.submit_sync(0)
                raise KeyError
            with transaction.atomic():
                transaction.set_rollback(True)
                later.submit_sync(0)
    assert ledger() == ([], 0)


def test_a_rollback_inside_a_commit_hook_is_explicit(ledger: Any) -> None:
    @transaction.atomic
    def hook() -> None:
        savepoint = transaction.savepoint()
        later.submit_sync(0)
        transaction.savepoint_rollback(savepoint)
        later.submit_sync(2)

    with transaction.atomic():
        later.submit_sync(1)
        transaction.on_commit(hook)
    assert ledger() == ([1, 2], 0)


def test_a_rollback_after_a_caught_error_is_reported(
    ledger: Any, caplog: pytest.LogCaptureFixture
) -> None:
    Order.objects.create(id=1)
    with transaction.atomic():
        transaction.set_rollback(True)
    with transaction.atomic():
        line = inspect.currentframe().f_lineno + 1
        later.submit_sync(0)
        with suppress(DatabaseError):
            Order.objects.create(id=1)
    with transaction.atomic():
        later.submit_sync(1)
        with transaction.atomic():
            later.submit_sync(0)
            with suppress(KeyError), transaction.atomic(savepoint=False):
                raise KeyError
    assert ledger() == ([1], 2)
    assert f"{__file__}:{line}" in caplog.text


@pytest.mark.parametrize("has_savepoint", [False, True])
def test_after_a_failed_query_the_job_follows_its_row(ledger: Any, has_savepoint: bool) -> None:
    with transaction.atomic():
        Order.objects.create(id=1)
        later.submit_sync(1)
        with suppress(DatabaseError), transaction.atomic() if has_savepoint else nullcontext():
            list(Order.objects.raw("SELECT misspelt FROM shop_order"))
    assert ledger() == (([1], 0) if Order.objects.exists() else ([], 1))


def test_a_rollback_by_the_database_submits_no_job(ledger: Any) -> None:
    insert = "INSERT OR ROLLBACK" if connection.vendor == "sqlite" else "INSERT"
    with transaction.atomic(), connection.cursor() as cursor:
        Order.objects.create(id=1)
        later.submit_sync(1)
        with suppress(DatabaseError):
            cursor.execute(f"{insert} INTO shop_order VALUES (1)")
    assert not Order.objects.exists()
    assert ledger() == ([], 1)


def test_a_closed_or_forgotten_connection_reports_its_jobs(ledger: Any) -> None:
    def leave_open() -> None:
        transaction.atomic("other").__enter__()
        later.submit_sync(0)

    with transaction.atomic():
        later.submit_sync(0)
        connection.close()
    assert ledger() == ([], 1)
    with transaction.atomic():
        later.submit_sync(1)
    thread = threading.Thread(target=leave_open)
    thread.start()
    thread.join()
    gc.collect()
    assert ledger() == ([1], 2)


def test_another_commit_hook_that_raises_loses_no_job(ledger: Any) -> None:
    with pytest.raises(ZeroDivisionError), transaction.atomic():
        later.submit_sync(1)
        transaction.on_commit(lambda: 1 / 0)
        later.submit_sync(2)
    assert ledger() == ([1, 2], 0)


def test_the_jobs_go_in_one_request_at_the_place_of_the_last(
    ledger: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls = []
    submit_many = app.client.submit_many

    def record(requests: Any) -> Any:
        calls.append(len(requests))
        return submit_many(requests)

    monkeypatch.setattr(app.client, "submit_many", record)
    with transaction.atomic():
        later.submit_sync(1)
        transaction.on_commit(lambda: calls.append("before"))
        later.submit_many_sync([2, 3], run_at=datetime.now(UTC) - timedelta(seconds=5))
        transaction.on_commit(lambda: calls.append("after"))
    assert calls == ["before", 3, "after"]
    assert ledger() == ([1, 2, 3], 0)


def test_a_refused_job_is_raised_and_loses_no_other_job_or_hook(ledger: Any) -> None:
    confirm.submit_sync(1, key="taken")
    with pytest.raises(QuorateError, match="had committed"), transaction.atomic():
        later.submit_sync(0, key="taken", on_conflict="reject")
        later.submit_sync(2)
        transaction.on_commit(lambda: confirm.submit_sync(3))
    assert ledger() == ([1, 2, 3], 1)


@pytest.mark.parametrize("rolls_back", [None, "default", "other"])
def test_a_job_follows_the_database_that_it_names(ledger: Any, rolls_back: str | None) -> None:
    with transaction.atomic():
        with transaction.atomic("other"):
            with pytest.raises(QuorateError, match=r'Name the .* after_commit\("default"\)'):
                later.submit_sync(0)
            confirm.after_commit("default").submit_sync(1)
            if rolls_back:
                transaction.set_rollback(True, rolls_back)
        assert ledger() == ([], 0)
    assert ledger() == ([] if rolls_back == "default" else [1], 0)


async def submit(**_: Any) -> None:
    await later.submit(1)


async def submit_blocking(**_: Any) -> None:
    confirm.after_commit("default").submit_sync(1)


def send_to(receiver: Any) -> None:
    signal = Signal()
    signal.connect(receiver)
    signal.send(None)


@pytest.mark.parametrize("rolls_back", [False, True])
@pytest.mark.parametrize("is_asgi", [False, True])
@pytest.mark.parametrize("call", [send_to, lambda function: asyncio.run(function())])
@pytest.mark.parametrize("receiver", [submit, submit_blocking])
def test_async_code_follows_the_transaction_of_its_caller(
    ledger: Any, receiver: Any, call: Any, is_asgi: bool, rolls_back: bool
) -> None:
    def view() -> None:
        with transaction.atomic():
            call(receiver)
            assert ledger() == ([], 0)
            transaction.set_rollback(rolls_back)
        call(receiver)
        connections.close_all()

    if is_asgi:
        asyncio.run(sync_to_async(view)())
    else:
        view()
    assert ledger() == ([1] if rolls_back else [1, 1], 0)


def test_a_test_case_runs_the_callbacks_that_it_captures(ledger: Any) -> None:
    atomics = DjangoCase._enter_atomics()
    later.submit_sync(0)
    with DjangoCase.captureOnCommitCallbacks(execute=True):
        later.submit_sync(1)
        savepoint = transaction.savepoint()
        later.submit_sync(0)
        transaction.savepoint_rollback(savepoint)
    with DjangoCase.captureOnCommitCallbacks() as callbacks:
        later.submit_sync(2)
        later.submit_sync(0)
    callbacks[0]()
    async_to_sync(submit)()  # An async view has no transaction outside tests either.
    DjangoCase._rollback_atomics(atomics)
    assert ledger() == ([1, 2, 1], 0)


def test_a_commit_that_raises_is_named_as_the_cause(
    ledger: Any, caplog: pytest.LogCaptureFixture
) -> None:
    with pytest.raises(DatabaseError), transaction.atomic(), connection.cursor() as cursor:
        cursor.execute(
            "CREATE TABLE items (id int REFERENCES shop_order DEFERRABLE INITIALLY DEFERRED)"
        )
        cursor.execute("INSERT INTO items VALUES (1)")
        later.submit_sync(0)
    assert ledger() == ([], 1)
    assert "the commit failed" in caplog.text


@pytest.mark.parametrize("is_explicit", [True, False])
def test_a_rollback_that_is_due_before_the_first_job_of_a_connection(
    ledger: Any, is_explicit: bool
) -> None:
    def view() -> None:
        with transaction.atomic():
            transaction.set_rollback(True)
        with transaction.atomic():
            if is_explicit:
                transaction.set_rollback(True)
            else:
                with suppress(KeyError), transaction.atomic(savepoint=False):
                    raise KeyError
            later.submit_sync(0)
        connection.close()

    thread = threading.Thread(target=copy_context().run, args=(view,))
    thread.start()
    thread.join()
    assert ledger() == ([], 0 if is_explicit else 1)
