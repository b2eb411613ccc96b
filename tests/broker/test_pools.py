"""Celery's features on each kind of pool, and the jobs that they leave."""

import math
import os
import uuid
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any

import pytest

pytest.importorskip("celery")

from celery import chord, group
from celery.exceptions import ChordError, TaskRevokedError
from kombu.common import Broadcast
from kombu.exceptions import OperationalError

from .conftest import PATIENCE, Nodes, Project, until

pytestmark = [pytest.mark.real, pytest.mark.usefixtures("forked_celery")]


@pytest.fixture(scope="module", params=["prefork", "threads", "gevent", "solo"])
def served(
    request: pytest.FixtureRequest, nodes: Nodes, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Project]:
    if request.param == "gevent":
        pytest.importorskip("gevent")
    folder = tmp_path_factory.mktemp(request.param)
    with Project(nodes.client, f"quorate://{nodes.hosts}", folder) as made:
        worker = made.worker(request.param, "--task-events")
        made.call("echo").get(PATIENCE)
        yield made
        worker.terminate()
        assert worker.wait(PATIENCE) == 0
        assert not [each for each in nodes.client.workers.list() if made.name in each.name]


def test_a_job_has_the_name_and_the_result_of_its_task(served: Project) -> None:
    result = served.call("echo", {"total": 3})
    assert result.get(PATIENCE) == {"total": 3}
    job = served.ended_job(result)
    assert (job.name, job.status, job.output["result"]) == ("echo", "completed", {"total": 3})
    result.forget()
    assert served.app.AsyncResult(result.id).state == "PENDING"


def test_values_arrive_unchanged(served: Project) -> None:
    texts = ["secret://stripe", "qbox-v:a:" + "A" * 60 + ";", "\ud800", "\0", {"$stored": "x"}]
    for value in [*texts, math.inf, 10**40, datetime(2026, 1, 2, tzinfo=UTC)]:
        assert served.call("echo", value).get(PATIENCE) == value
    assert served.call("echo", 1, serializer="pickle", compression="zlib").get(PATIENCE) == 1


def test_a_message_and_a_result_of_one_megabyte(served: Project) -> None:
    text = os.urandom(1 << 19).hex()
    result = served.call("echo", text, serializer="pickle")
    assert result.get(PATIENCE) == text
    assert served.ended_job(result).status == "completed"
    with pytest.raises(OperationalError, match="message_max_bytes"):
        served.call("echo", text * 5)


def test_a_failed_task_is_a_dead_letter_that_can_be_replayed(served: Project) -> None:
    result = served.call("read", "late")
    with pytest.raises(FileNotFoundError):
        result.get(PATIENCE)
    job = served.ended_job(result)
    assert (job.status, job.error_type) == ("failed", "FileNotFoundError")
    (served.folder / "late").write_text("here")
    served.client.jobs.retry(job.id)
    assert served.ended_job(result).status == "completed"
    assert served.app.AsyncResult(result.id).get(PATIENCE) == "here"


@pytest.mark.counts_work
def test_retry_requeue_and_ignore(served: Project) -> None:
    retried, requeued, ignored = (served.call("detour", s) for s in ("retry", "requeue", "ignore"))
    assert (retried.get(PATIENCE), len(served.jobs(retried))) == ("retry", 2)
    assert (requeued.get(PATIENCE), served.ended_job(requeued).attempt) == ("requeue", 2)
    assert served.ended_job(ignored).output["status"] == "IGNORED"


def test_a_waiting_caller_sees_every_state(served: Project) -> None:
    seen: list[Any] = []
    served.call("detour", "progress").get(PATIENCE, on_message=seen.append)
    assert [each["result"] for each in seen] == [*({"step": n} for n in range(5)), "progress"]


def test_groups_and_chords(served: Project) -> None:
    header, body = [served.signature("echo", n) for n in range(5)], served.signature("echo")
    assert group(header)().get(PATIENCE) == [*range(5)]
    assert chord(header)(body.clone()).get(PATIENCE) == [*range(5)]
    with pytest.raises((ChordError, FileNotFoundError)):
        chord([*header, served.signature("read", "missing")])(body.clone()).get(PATIENCE)


def test_a_countdown_waits_in_the_cluster(served: Project) -> None:
    result = served.call("echo", countdown=3600)
    assert served.jobs(result)[0].reason == "scheduled"
    (listed,) = served.app.control.inspect(timeout=PATIENCE, limit=1).scheduled().values()
    assert [each["request"]["id"] for each in listed] == [result.id]
    served.client.jobs.cancel(result.id)


def test_revoked_and_expired_tasks_are_cancelled_jobs(served: Project) -> None:
    served.client.queues.pause(served.queue)
    revoked, expired = served.call("record", "no"), served.call("record", "no", expires=0.001)
    served.app.control.revoke(revoked.id, reply=True, limit=1, timeout=PATIENCE)
    served.client.queues.resume(served.queue)
    for result in (revoked, expired):
        assert served.ended_job(result).status == "cancelled"
        with pytest.raises(TaskRevokedError):
            result.get(PATIENCE)
    assert "no" not in served.runs()


def test_routing_through_bindings_that_only_the_worker_declares(served: Project) -> None:
    result = served.call("echo", exchange="media", routing_key="video.small")
    assert served.ended_job(result).queue == f"{served.name}:video"
    with pytest.raises(OperationalError, match="no queue is bound"):
        served.call("echo", exchange="media", routing_key="audio")
    assert served.call("echo", 1, queue=Broadcast("everybody")).get(PATIENCE) == 1


def test_a_worker_adds_and_drops_a_queue(served: Project) -> None:
    control, options = served.app.control, {"reply": True, "limit": 1, "timeout": PATIENCE}
    control.add_consumer("extra", **options)
    assert served.call("echo", 1, queue="extra").get(PATIENCE) == 1
    control.cancel_consumer("extra", **options)
    until(lambda: all(f"{served.name}:extra" not in w.queues for w in served.client.workers.list()))
    assert served.jobs(served.call("echo", queue="extra"))[0].reason == "no_worker"


def test_events_and_control_messages_make_no_jobs(served: Project) -> None:
    app, task_id, events = served.app, uuid.uuid4().hex, list[Any]()
    newest = next(served.client.jobs.iterate()).id
    with app.connection() as connection:
        receiver = app.events.Receiver(connection, handlers={"*": events.append})
        with receiver.consumer_context() as (listening, _, _):
            assert app.control.ping(timeout=PATIENCE, limit=1)
            served.call("echo", task_id=task_id)

            def has_all() -> bool:
                with suppress(TimeoutError):
                    listening.drain_events(timeout=1)
                kinds = {each["type"] for each in events if each.get("uuid") == task_id}
                return kinds == {"task-received", "task-started", "task-succeeded"}

            until(has_all)
    assert served.client.jobs.list().items[1].id == newest


def test_a_payload_that_celery_did_not_send_fails(served: Project) -> None:
    job = served.client.submit("echo", {"value": 1}, queue=served.queue).wait(PATIENCE)
    assert "not a Celery message" in job.error_message
