"""Makes `revoke` outlast the workers that heard it.

Celery only broadcasts the ids, and each worker keeps them in its memory. So the sender does two
more things:

* It cancels the pending jobs of these tasks. Each is replaced by a *notice*: the same message, due
  at once and marked as revoked. A worker discards it in Celery's usual way, which sends the signal
  and the event, and fails a chord.
* It stores the ids for the workers that start later. That covers tasks which a stopping worker
  hands back, and tasks that are sent later, such as the rest of a chain.
"""

from __future__ import annotations

import logging
import uuid
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import msgspec
from kombu.exceptions import KombuError

from quorate.wire.broker import TASK_ID, NewRecord

from . import messages
from .cluster import Cluster, Refused, as_json, label
from .messages import Message

logger = logging.getLogger("quorate.broker")

CONTROL_SUFFIX = ".pidbox"  # of the exchange for Celery's control commands
NOTICE = "quorate_revoked"  # The header that marks a notice.
LONG_AGO = "2000-01-01T00:00:00+00:00"  # A worker that knows no notices finds the task expired.
IDS_PER_RECORD = 10_000


def revoked_by(exchange: str, message: Message) -> list[str]:
    """Returns the ids of the tasks that this message revokes on all workers."""
    command = None
    if exchange.endswith(CONTROL_SUFFIX):
        with suppress(KombuError):
            command = messages.decode_body(message)
    if not isinstance(command, dict) or command.get("method") not in ("revoke", "terminate"):
        return []
    if command.get("destination") or command.get("pattern"):
        return []
    ids = command["arguments"].get("task_id") or []
    return [*map(str, ids)] if isinstance(ids, list | tuple) else [str(ids)]


def revoke(cluster: Cluster, task_ids: list[str]) -> None:
    from celery.worker.state import REVOKE_EXPIRES

    for start in range(0, len(task_ids), IDS_PER_RECORD):
        name, ids = _prefix(cluster) + uuid.uuid4().hex, task_ids[start : start + IDS_PER_RECORD]
        try:
            cluster.write(NewRecord(name, as_json(ids), REVOKE_EXPIRES, pinned=True))
        except Refused as error:
            logger.warning("Workers that start later will not know of this revoke: %s", error)
    for task_id in task_ids:
        wanted = f"{TASK_ID}:{label(task_id)}"
        for job in [*cluster.items("/v1/jobs", status="pending", metadata=wanted)]:
            _replace_by_notice(cluster, job)


def recently_revoked(cluster: Cluster) -> Iterator[str]:
    for record in cluster.pinned(_prefix(cluster)):
        yield from msgspec.json.decode(record.payload)


def _prefix(cluster: Cluster) -> str:
    return f"{cluster.prefix}revoked/"


def _replace_by_notice(cluster: Cluster, job: dict[str, Any]) -> None:
    message = messages.message_of(cluster, job)
    if message is None or NOTICE in message["headers"]:
        return
    # Unlike an id, a filter cannot hit a job that has started meanwhile.
    wanted = {"status": "pending", "queue": job["queue"], "metadata": job["metadata"]}
    headers = {"Idempotency-Key": uuid.uuid4().hex}
    answer = cluster.request("POST", "/v1/jobs/cancel", {"filter": wanted}, headers=headers)
    is_cancelled = any(item["ok"] for item in msgspec.json.decode(answer)["items"])
    if is_cancelled and "task" in message["headers"]:  # Protocol 1 has its expiry in the body.
        message["headers"] |= {NOTICE: True, "eta": None, "expires": LONG_AGO}
        message["properties"]["delivery_tag"] = messages.Publication.new()
        queue = job["queue"].removeprefix(cluster.prefix)
        messages.submit(cluster, queue, message, message["headers"], priority=1)
