"""Makes `revoke` outlast the workers that heard it.

Celery only broadcasts the ids, and each worker keeps them in its memory. So the sender does two
more things:

* Before the broadcast, it stores the ids. Workers that start later read them, and so does the
  leader when it gets a countdown. That covers tasks which a stopping worker hands back, and tasks
  that are sent later, such as a retry or the rest of a chain.
* After the broadcast, it has the leader cancel the pending jobs of these tasks. See
  `cluster.services.broker.revocations`.
"""

import logging
import uuid
from collections.abc import Iterator
from contextlib import suppress

import msgspec
from kombu.exceptions import KombuError

from quorate.wire.broker import REVOKED, REVOKED_IDS_MAX, NewRecord, Revocation

from . import messages
from .cluster import Cluster, Refused, as_json, label, unless_forbidden
from .messages import Message

logger = logging.getLogger("quorate.broker")

CONTROL_SUFFIX = ".pidbox"  # of the exchange for Celery's control commands
PATH = "/v1/broker/revocations"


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


def remember(cluster: Cluster, task_ids: list[str]) -> None:
    from celery.worker.state import REVOKE_EXPIRES

    for ids in _in_parts(task_ids):
        name = cluster.prefix + REVOKED + uuid.uuid4().hex
        try:
            cluster.write(NewRecord(name, as_json(ids), REVOKE_EXPIRES, pinned=True))
        except Refused as error:
            logger.warning("Workers that start later will not know of this revoke: %s", error)


def cancel_pending(cluster: Cluster, task_ids: list[str]) -> None:
    for ids in _in_parts(task_ids):
        revocation = Revocation([*map(label, ids)], cluster.prefix)
        cluster.request("POST", PATH, revocation, wait_seconds=60)


def recently_revoked(cluster: Cluster) -> Iterator[str]:
    with unless_forbidden():
        for record in cluster.pinned(cluster.prefix + REVOKED):
            yield from msgspec.json.decode(record.payload)


def _in_parts(task_ids: list[str]) -> Iterator[list[str]]:
    for start in range(0, len(task_ids), REVOKED_IDS_MAX):
        yield task_ids[start : start + REVOKED_IDS_MAX]
