"""Extends `celery inspect scheduled` with the tasks that wait for their ETA in the cluster."""

from __future__ import annotations

from contextlib import suppress
from itertools import islice
from typing import Any

from celery.exceptions import InvalidTaskError
from celery.worker import control
from celery.worker.request import Request
from kombu.exceptions import KombuError
from kombu.serialization import prepare_accept_content

from .cluster import as_json
from .messages import consumers_of, from_payload
from .transport import Channel

JOBS_MAX = 1_000  # The newest pending jobs of each queue that are examined.
TIMER_PRIORITY = 6  # as Celery reports it


def scheduled(state: Any, **options: Any) -> list[dict[str, Any]]:
    """List of currently scheduled ETA/countdown tasks."""
    found: list[dict[str, Any]] = control.scheduled(state, **options)
    channel = getattr(state.consumer.task_consumer, "channel", None)
    if not isinstance(channel, Channel) or channel.jobs is None:
        return found
    cluster = channel.cluster
    peers = consumers_of(cluster)
    for queue in channel.jobs.queues:
        # Only one worker reports a queue, so that each task is listed once.
        ids = [each["worker_id"] for each in peers if queue in each["queues"]]
        if min(ids, default=None) != channel.jobs.feed.worker_id:
            continue
        for job in islice(cluster.items("/v1/jobs", queue=queue, status="pending"), JOBS_MAX):
            # Native jobs and unknown tasks may share the queue.
            with suppress(ValueError, KeyError, KombuError, InvalidTaskError):
                message = channel.message_to_python(from_payload(as_json(job["payload"])))
                message.accept = prepare_accept_content(state.app.conf.accept_content)
                if eta := message.headers["eta"]:
                    info = Request(message, app=state.app, hostname=state.hostname).info()
                    found.append({"eta": eta, "priority": TIMER_PRIORITY, "request": info})
    return found


control.inspect_command(alias="dump_schedule")(scheduled)
