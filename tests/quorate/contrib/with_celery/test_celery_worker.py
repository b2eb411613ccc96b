"""A project written for Celery on a real node, with a worker that Celery's command line starts."""

from __future__ import annotations

import os
import signal
import sqlite3
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, date, datetime, timedelta
from pathlib import Path

import celery_project as project
import pytest

from quorate import NotFound
from quorate.celery import chain, chord, group
from quorate.contrib.celery.exceptions import (
    ChordError,
    TaskRevokedError,
    TimeoutError,
    WorkerLostError,
)
from quorate.contrib.celery.result import AsyncResult

pytestmark = [pytest.mark.real, pytest.mark.usefixtures("forked")]
SECONDS = 60  # No wait needs this long.


def start(node: str, *flags: str) -> subprocess.Popen[bytes]:
    command = [sys.executable, "-m", "quorate.celery", "-A", "celery_project", "worker"]
    return subprocess.Popen(
        [*command, "-l", "CRITICAL", *flags],
        cwd=Path(__file__).parent,
        env={**os.environ, "QUORATE_NODES": node},
    )


@pytest.fixture(scope="module", params=["prefork", "threads"])
def pool(request: pytest.FixtureRequest, quorate_node: str) -> Iterator[str]:
    """Runs a worker for the project's queues with each pool, and stops it with SIGTERM."""
    project.app.set_current()  # other tests have created other applications
    project.app.scheduler.use_nodes(quorate_node)
    worker = start(quorate_node, "-c", "2", "-Q", "celery,mail", "-P", request.param)
    yield request.param
    worker.send_signal(signal.SIGTERM)
    assert worker.wait(SECONDS) == 0
    project.app.close()


@pytest.mark.extended
def test_tasks_end_as_with_celery(pool: str) -> None:
    add, total, pay = project.add, project.total, project.pay
    assert add.delay(2, 3).get(SECONDS) == 5
    assert project.tomorrow.delay(date(2026, 12, 31)).get(SECONDS) == date(2027, 1, 1)
    assert project.mail.delay("ann").get(SECONDS) == ["ann", "mail"]
    assert project.patient.delay().get(SECONDS) == "cleaned up"

    paid, refused = pay.apply_async((2,), task_id=f"order-{pool}"), pay.delay(3)
    assert paid.get(SECONDS) == [f"order-{pool}", 2]
    assert AsyncResult(f"order-{pool}").state == "SUCCESS"
    with pytest.raises(project.Declined, match="no money"):
        refused.get(SECONDS)
    assert (refused.state, AsyncResult("nobody").state) == ("FAILURE", "PENDING")
    assert "Declined: no money" in refused.traceback

    with pytest.raises(sqlite3.IntegrityError, match="twice"):
        project.store.delay().get(SECONDS)

    pairs = [add.s(n, n) for n in range(5)]
    assert chain(add.s(1, 1), add.s(2), add.s(3)).apply_async().get(SECONDS) == 7
    assert chord(pairs)(total.s()).get(SECONDS) == 20
    deep = group(pairs) | total.s() | group(add.s(1), add.s(2) | add.s(3))
    assert deep.apply_async().get(SECONDS) == [21, 25]
    ends = group(project.store.si() | total.s(), pay.si(3) | total.s()).apply_async()
    errors = [end.get(SECONDS, propagate=False) for end in ends]
    assert [*map(type, errors)] == [sqlite3.IntegrityError, project.Declined]
    with pytest.raises(ChordError, match="no money"):
        AsyncResult(chord([add.s(1, 1), pay.s(3)])(total.s()).id).get(SECONDS)


def test_what_was_due_earlier_runs_at_once(pool: str) -> None:
    yesterday = datetime.now(UTC) - timedelta(days=1)
    for due in ({"eta": yesterday}, {"countdown": -5}):
        assert project.add.apply_async((2, 3), **due).get(SECONDS) == 5


def test_timeouts_revocations_and_crashes_raise_the_errors_of_celery(pool: str) -> None:
    later = project.add.apply_async((1, 1), countdown=3600)
    with pytest.raises(TimeoutError):
        later.get(timeout=0.01)
    later.revoke()
    with pytest.raises(TaskRevokedError):
        later.get(SECONDS)
    if pool == "prefork":  # with threads, the crash would end the worker
        crashed = project.crash.apply_async(link_error=project.regret.s())
        with pytest.raises(WorkerLostError):
            crashed.get(SECONDS)
        assert AsyncResult(f"heard-{crashed.id}").get(SECONDS) == "WorkerLostError []"
        assert AsyncResult(f"regret-{crashed.id}").get(SECONDS).startswith("WorkerLostError(")


def test_beat_is_a_schedule_of_the_cluster(pool: str) -> None:
    client, thread = project.app.scheduler.sync_parts()
    stored = None
    while stored is None:  # the worker stores the schedule while it runs its first tasks
        project.add.delay(1, 1).get(SECONDS)
        with suppress(NotFound):
            stored = thread.run(client.schedules.get("project:every-night"))
    assert (stored.schedule, stored.overlap, stored.queue) == ("30 2 * * *", "allow_all", "celery")


@pytest.mark.counts_work
def test_only_with_acks_late_a_task_survives_its_worker(quorate_node: str, tmp_path: Path) -> None:
    project.app.set_current()
    project.app.scheduler.use_nodes(quorate_node)
    starts = tmp_path / "starts"
    starts.touch()

    def started(count: int) -> list[str]:
        while len(words := starts.read_text()) < count:
            time.sleep(0.02)
        return sorted(words)

    once, again = (
        task.delay(str(starts), word) for task, word in ((project.once, "1"), (project.again, "2"))
    )
    worker = start(quorate_node, "-c", "2", "-Q", "losses")
    assert started(2) == ["1", "2"]
    worker.kill()
    assert worker.wait() == -signal.SIGKILL
    worker = start(quorate_node, "-c", "2", "-Q", "losses")
    assert started(3) == ["1", "2", "2"]
    starts.unlink()
    assert again.get(SECONDS) == "2"
    with pytest.raises(WorkerLostError):
        once.get(SECONDS)
    worker.terminate()
    assert worker.wait(SECONDS) == 0
    project.app.close()
