"""Tests that `quorate.celery` supports what add-ons rely on, or says that it does not."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from collections.abc import Iterator
from datetime import datetime, timedelta
from queue import SimpleQueue
from types import SimpleNamespace
from typing import Any

import pytest

from quorate import Worker, current
from quorate.celery import Celery, Task, chord
from quorate.contrib.celery.app import current_application
from quorate.contrib.celery.startup_warnings import warn_of_differences
from quorate.contrib.celery.worker_setup import equip
from quorate.testing import eager, local_node


@pytest.fixture(autouse=True)
def restore_current_application() -> Iterator[None]:
    previous = current_application()
    yield
    previous.set_current()


def test_every_task_of_a_canvas_gets_the_headers_of_an_overridden_send_task() -> None:
    class Application(Celery):
        def send_task(self, *args: Any, **options: Any) -> Any:
            return super().send_task(*args, **options | {"headers": {"schema": "acme"}})

    app, seen = Application("tenants"), []
    task = app.task(name="note", bind=True)(lambda self: seen.append(self.request.get("schema")))
    with app, eager(equip(app, __name__)):
        task.apply_async(link=task.si() | task.si())
        chord([task.si() | task.si(), task.si()])(task.si().set(link=task.si()))
        chord(task.si() for _ in range(2))(task.si())
    assert seen == ["acme"] * 11


@pytest.mark.real
async def test_a_scheduled_run_knows_when_it_expires(caplog: pytest.LogCaptureFixture) -> None:
    entry = {"task": "report", "schedule": 1, "options": {"expires": 3600}}
    app, seen = Celery("reports", beat_schedule={"report": entry}), SimpleQueue[Any]()

    @app.task(name="report", bind=True, apply_async=print)
    def report(self: Any) -> None:
        seen.put((self.request.expires, current().nominal_at))

    async with local_node() as url:
        app.scheduler.use_nodes(url)
        async with Worker(app, slots=1):
            expires, due = await asyncio.to_thread(seen.get, timeout=60)
        await app.scheduler.close()
    assert datetime.fromisoformat(expires) == due + timedelta(hours=1)
    assert "report: An overridden apply_async()" in caplog.text


@pytest.mark.parametrize(
    ("options", "settings", "text"),
    [
        ({"base": type("QueueOnce", (Task,), {"__module__": "celery_once.tasks"})}, {}, "key="),
        ({}, {"task_annotations": {"mail": {"on_failure": lambda: None}}}, "task_annotations"),
        ({"after_return": print}, {"task_time_limit": 5}, "hard time limit"),
        ({"after_return": print}, {"task_annotations": {"mail": {"max_retries": 1}}}, None),
    ],
    ids=["locks", "annotations", "time limit", "nothing"],
)
def test_a_worker_warns_of_differences(
    caplog: pytest.LogCaptureFixture, options: Any, settings: Any, text: str | None
) -> None:
    app = Celery("shop", **settings)
    app.task(name="mail", **options)(lambda: None)
    warn_of_differences(app)
    warnings = [each for each in caplog.messages if each.startswith("mail")]
    assert [text in each and "quorate://" in each for each in warnings] == [True] * bool(text)


@pytest.mark.real
def test_a_worker_warns_if_sentry_would_miss_or_add_errors(
    caplog: pytest.LogCaptureFixture,
) -> None:
    sentry = pytest.importorskip("sentry_sdk")
    app = Celery("shop")
    app.task(name="mail", throws=(KeyError,))(lambda: None)
    for integration, text in (("logging", "Add QuorateIntegration"), ("quorate", "`throws`")):
        client = sentry.Client(default_integrations=False)
        client.integrations = {integration: None}  # A real one would patch this process.
        with sentry.new_scope() as scope:
            scope.set_client(client)
            warn_of_differences(app)
        assert text in caplog.messages[-1]


def test_a_worker_warns_of_an_earlier_application_in_its_module(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    module = SimpleNamespace(remote=Celery("remote"), app=Celery("shop"))
    monkeypatch.setitem(sys.modules, "two_applications", module)
    equip(module.app, "two_applications")
    assert "Move the other application" in caplog.text


@pytest.mark.extended
@pytest.mark.real
@pytest.mark.parametrize(
    "line",
    [
        "from celery import bootsteps",
        "from celery.beat import SchedulingError",
        "import celery.worker.request",
    ],
)
def test_an_import_of_celerys_internals_names_the_transport(line: str) -> None:
    command = [sys.executable, "-c", f"import quorate.celery.instead; {line}"]
    ended = subprocess.run(command, capture_output=True, text=True, check=False)
    assert "quorate://" in ended.stderr.splitlines()[-1]
