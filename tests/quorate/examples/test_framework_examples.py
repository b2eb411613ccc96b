"""Tests the examples for third-party frameworks, if those frameworks are installed."""

import asyncio
import importlib
import os
import subprocess
import sys
import threading
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any, cast

import pytest
from observed_nodes import ObservedNode, StartWorker

from quorate.testing import eager
from quorate.utils import django_connections
from tests.own_process import in_own_process

ROOT = Path(__file__).parents[3]
EXAMPLES = ROOT / "examples"


@pytest.fixture(autouse=True)
def examples(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.syspath_prepend(EXAMPLES)
    yield
    for name in ("django_site", "fastapi_service", "flask_site", "sentry_worker"):
        sys.modules.pop(name, None)


@pytest.mark.real
async def test_django(
    observed: ObservedNode,
    start_worker: StartWorker,
    site_database: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    pytest.importorskip("django")
    monkeypatch.setenv("SITE_DATABASE", site_database)
    site = importlib.import_module("django_site")
    from django.core.management import call_command  # type: ignore[import-not-found]
    from django.db import transaction  # type: ignore[import-not-found]
    from django.test import Client  # type: ignore[import-not-found]
    from django.urls import clear_url_caches  # type: ignore[import-not-found]

    clear_url_caches()  # another test may have had this module, too

    site.app.use_nodes(observed.urls)
    await asyncio.to_thread(call_command, "migrate", verbosity=0)
    await start_worker(site.app)
    answer = await asyncio.to_thread(Client().post, "/users/ann")
    await site.app.handle(answer.json()["job"]).wait(30)
    answer = await asyncio.to_thread(Client().get, f"/jobs/{answer.json()['job']}")
    assert answer.json() == {"status": "completed", "output": "welcome, Ann"}

    def as_in_a_test_case() -> Any:
        with transaction.atomic(), eager(site.app) as jobs:
            Client().post("/users/bob")
            transaction.set_rollback(True)
        return jobs[0].output

    assert await asyncio.to_thread(as_in_a_test_case) == "welcome, Bob"
    await site.app.close()


@pytest.mark.real
def test_a_worker_sets_up_the_project_of_django_that_is_named(tmp_path: Path) -> None:
    pytest.importorskip("django")
    models = "from django.contrib.contenttypes.models import ContentType\n"
    tmp_path.joinpath("shop_tasks.py").write_text(
        f"{models}from quorate import Scheduler\napp = Scheduler(name='shop')\n"
    )
    tmp_path.joinpath("shop_settings.py").write_text(
        'INSTALLED_APPS = ["django.contrib.contenttypes"]\n'
    )
    load = (
        "from quorate.cli.processes.worker import load_app; print(load_app('shop_tasks:app').name)"
    )
    run = subprocess.run(
        [sys.executable, "-c", load],
        cwd=tmp_path,
        env={**os.environ, "DJANGO_SETTINGS_MODULE": "shop_settings", "PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert (run.stdout, run.stderr) == ("shop\n", "")


@pytest.mark.real
async def test_flask(
    observed: ObservedNode,
    start_worker: StartWorker,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    pytest.importorskip("flask_sqlalchemy")
    monkeypatch.setenv("SITE_DATABASE_URL", f"sqlite:///{tmp_path}/site.db")
    example = importlib.import_module("flask_site")
    example.app.use_nodes(observed.urls)
    both_running = threading.Barrier(2, timeout=60)

    @example.app.task()  # type: ignore[untyped-decorator]
    def add(name: str) -> None:
        example.db.session.add(example.User(name=name, greeting="added"))
        both_running.wait()
        if name == "bob":
            example.db.session.rollback()
        both_running.wait()
        example.db.session.commit()

    example.site.app_context().push()  # as the task modules of RQ applications do
    await start_worker(example.app)
    client = example.site.test_client()
    await asyncio.to_thread(client.post, "/users/eve")
    await add.submit_many(["ann", "bob"])
    for job in (await example.app.client.jobs.list()).items:
        await observed.finished(job.id)
    greetings = {user.name: user.greeting for user in example.db.session.query(example.User)}
    assert greetings == {"eve": "welcome, Eve", "ann": "added"}
    example.db.session.remove()
    example.db.engine.dispose()
    await example.app.close()


async def test_fastapi(observed: ObservedNode, start_worker: StartWorker) -> None:
    pytest.importorskip("fastapi")
    service = importlib.import_module("fastapi_service")
    service.app.use_nodes(observed.urls)
    await start_worker(service.app)
    async with service.lifespan(service.api):
        job_id = (await service.order(service.Report(year=2026)))["job"]
        await service.app.handle(job_id).wait(30)
        assert (await service.look(job_id))["report"] == "report-2026.pdf"


async def test_fastapi_accepts_only_public_ids(observed: ObservedNode) -> None:
    pytest.importorskip("fastapi")
    service = importlib.import_module("fastapi_service")
    service.app.use_nodes(observed.urls)
    async with service.lifespan(service.api):
        public_id = (await service.order(service.Report(year=2026)))["job"]
        number = (await service.app.handle(public_id).job()).id
        with pytest.raises(service.fastapi.HTTPException, match="404"):
            await service.look(number)


@pytest.mark.real
@in_own_process  # Sentry patches logging, threads and every HTTP client.
async def test_sentry(
    observed: ObservedNode, start_worker: StartWorker, monkeypatch: pytest.MonkeyPatch
) -> None:
    sentry_sdk = pytest.importorskip("sentry_sdk")
    events: list[dict[str, Any]] = []
    monkeypatch.setenv("SENTRY_DSN", "https://key@sentry.invalid/1")
    # By default, Sentry imports every installed framework, which takes a quarter of a minute.
    without_frameworks = partial(sentry_sdk.init, auto_enabling_integrations=False)
    monkeypatch.setattr(sentry_sdk, "init", without_frameworks)
    worker = importlib.import_module("sentry_worker")

    class Kept(sentry_sdk.Transport):  # type: ignore[misc,name-defined]
        """Sends nothing anywhere."""

        def capture_envelope(self, envelope: Any) -> None:
            if (event := envelope.get_event()) is not None:
                events.append(event)

    client = sentry_sdk.get_client()
    client.transport = Kept(client.options)
    await start_worker(worker.app)
    job_id = await observed.add("divide", 0, max_retries=0)
    await observed.finished(job_id)
    (event,) = events
    assert event["exception"]["values"][0]["type"] == "ZeroDivisionError"
    tags = {"task": "divide", "job_id": str(job_id), "attempt": 1, "queue": "default"}
    assert event["tags"] == tags


async def test_an_error_keeps_its_traceback_beside_django(monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip("django")
    connections = django_connections.SharedConnections()
    monkeypatch.setattr(connections, "_refresh", lambda: None)
    try:
        raise ConnectionError("busy")
    except ConnectionError as error:
        before = error.__traceback__
        await connections.end(cast(Any, None), error)
        assert error.__traceback__ is before
