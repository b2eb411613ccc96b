"""Workers and beat with API keys that were made with `--queues`."""

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from itertools import pairwise
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

pytest.importorskip("celery")

from celery import chord, schedules

from quorate import SyncClient
from quorate.contrib.broker import beat

from .conftest import PATIENCE, Project, running_nodes, until

pytestmark = [pytest.mark.real, pytest.mark.usefixtures("forked_celery")]

SCHEDULE = {"tick": {"task": "record", "args": ["tick"], "schedule": 1.0}}


@pytest.fixture(scope="module")
def admin(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[SyncClient, str]]:
    """A client with an admin's key, and the URL with that key."""
    with running_nodes(tmp_path_factory.mktemp("keys")) as nodes:
        key = nodes.client.access.init().key
        with SyncClient(nodes.cluster.urls, key=key) as client:
            yield client, f"quorate://:{key}@{nodes.hosts}"


@pytest.fixture
def project(admin: tuple[SyncClient, str], tmp_path: Path) -> Iterator[Project]:
    with Project(*admin, tmp_path) as made:
        yield made


def restrict(project: Project, queue: str) -> None:
    """Gives a key for this queue to the processes that start from now on."""
    key = project.client.access.create(project.name, "worker", queues=[queue]).key
    project.url = f"quorate://:{key}@{project.url.partition('@')[2]}"


def test_a_key_for_a_namespace_can_do_everything_there(project: Project) -> None:
    restrict(project, f"{project.name}:*")
    project.worker("threads", "--task-events")
    project.start("beat", "-s", str(project.folder / "beat"), beat_schedule=SCHEDULE)
    members = [project.signature("echo", number) for number in (1, 2)]
    body = chord(members)(project.signature("total"))
    assert body.get(PATIENCE) == project.ended_job(body).output["result"] == 3
    assert project.app.control.ping(timeout=PATIENCE, limit=1)
    until(lambda: "tick" in project.runs())
    assert "WARNING" not in (project.folder / "celery-0.log").read_text()


@pytest.mark.counts_work
def test_a_worker_and_two_beats_run_with_a_key_for_one_queue(project: Project) -> None:
    restrict(project, project.queue)
    project.worker("prefork", "-Q", "celery", "--task-events", backend="disabled")
    for name in "ab":
        path = str(project.folder / name)
        project.start("beat", "-s", path, "-l", "info", backend="disabled", beat_schedule=SCHEDULE)
    logs = [project.folder / f"celery-{number}.log" for number in range(3)]
    until(lambda: all(log.read_text().count("Sending due task") >= 5 for log in logs[1:]))
    until(lambda: len(project.runs()) >= 4)
    sent = sorted(job.created_at for job in project.client.jobs.iterate(queue=project.queue))
    gaps = [(after - before).total_seconds() for before, after in pairwise(sent)]
    assert len(gaps) <= sum(gaps) + 2
    assert logs[0].read_text().count("WARNING") == 1
    assert "gets no control commands" in logs[0].read_text()


@pytest.mark.parametrize("backend", ["quorate://", "rpc://"])
def test_a_worker_that_could_store_no_result_names_the_key_that_it_needs(
    project: Project, backend: str
) -> None:
    restrict(project, project.queue)
    assert project.worker("solo", "-Q", "celery", backend=backend).wait(PATIENCE) == 1
    assert "`--queues 'shop:*'`" in (project.folder / "celery-0.log").read_text()


@pytest.mark.parametrize(
    "schedule", [schedules.crontab(minute=0), schedules.schedule(3_600)], ids=type
)
def test_beats_agree_on_the_run_that_is_due(schedule: Any, monkeypatch: Any) -> None:
    def period_after(seconds: float) -> str:
        now = datetime(2030, 1, 1, tzinfo=UTC) + timedelta(seconds=seconds)
        monkeypatch.setattr(schedule, "nowfun", lambda: now)
        monkeypatch.setattr(beat, "time", SimpleNamespace(time=now.timestamp))
        return beat._current_period(SimpleNamespace(schedule=schedule))[0]

    assert period_after(0.01) == period_after(900.7) != period_after(3_600.01)
