"""Extends `inspect scheduled` and `query_task` with the tasks whose ETA the cluster waits for."""

from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from typing import Any

from celery.exceptions import InvalidTaskError
from celery.utils.functional import maybe_list
from celery.worker import control
from celery.worker.request import Request
from kombu.exceptions import KombuError
from kombu.serialization import prepare_accept_content

from quorate.wire.broker import TASK_ID

from .cluster import as_json, label
from .messages import consumers_of, from_payload
from .transport import Channel

JOBS_MAX = 1_000  # The newest pending jobs of each queue that are examined.
TIMER_PRIORITY = 6  # as Celery reports it


def scheduled(state: Any, **options: Any) -> list[dict[str, Any]]:
    """List of currently scheduled ETA/countdown tasks."""
    found: list[dict[str, Any]] = control.scheduled(state, **options)
    for eta, info in _waiting_tasks(state):
        found.append({"eta": eta, "priority": TIMER_PRIORITY, "request": info})
    return found


def query_task(state: Any, ids: Any, **options: Any) -> dict[str, Any]:
    """Query for task information by id."""
    found: dict[str, Any] = control.query_task(state, ids, **options)
    for task_id in maybe_list(ids):
        if task_id not in found:
            for _, info in _waiting_tasks(state, metadata=f"{TASK_ID}:{label(str(task_id))}"):
                found[task_id] = "scheduled", info
    return found


def _waiting_tasks(state: Any, **filters: str) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yields the ETA and the description of each task that this worker reports."""
    channel = getattr(state.consumer.task_consumer, "channel", None)
    if not isinstance(channel, Channel) or channel.jobs is None:
        return
    cluster = channel.cluster
    peers = consumers_of(cluster)
    for queue in channel.jobs.queues:
        # Only one worker reports a queue, so that each task is listed once.
        ids = [each["worker_id"] for each in peers if queue in each["queues"]]
        if min(ids, default=None) != channel.jobs.feed.worker_id:
            continue
        jobs = cluster.items("/v1/jobs", queue=queue, status="pending", **filters)
        for job in islice(jobs, JOBS_MAX):
            # Native jobs and unknown tasks may share the queue.
            with suppress(ValueError, KeyError, KombuError, InvalidTaskError):
                message = channel.message_to_python(from_payload(as_json(job["payload"])))
                message.accept = prepare_accept_content(state.app.conf.accept_content)
                if eta := message.headers["eta"]:
                    info = Request(message, app=state.app, hostname=state.hostname).info()
                    yield eta, info


control.inspect_command(alias="dump_schedule")(scheduled)
control.inspect_command(variadic="ids", signature="[id1 [id2 [... [idN]]]]")(query_task)
