"""Cancels the pending jobs of revoked Celery tasks.

Each cancelled job is replaced by a *notice*: the same message, without its ETA and marked as
revoked. A worker discards it in Celery's usual way, which sends the signal and the event, and fails
a chord.

The leader makes the notices, so the caller does not need the right to see payloads.
"""

import json
import re
from base64 import b64decode, b64encode
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any

import msgspec
from msgspec import Raw
from msgspec.structs import replace

from cluster.actors.node_parts import NodeParts
from cluster.actors.time_slicing import TimeSlicer
from cluster.machine import views
from cluster.machine.commands import CancelJobs, JobGroup
from cluster.machine.reducers.broker.records import records_of
from cluster.machine.stored.jobs.tables.notes import Search, decode_notes
from cluster.machine.views import JobFilter, JobView
from cluster.services.access.decryption import decrypt_payload
from cluster.services.access.tenant_name_prefixes import with_tenant
from cluster.services.broker import common
from cluster.services.bulk.cancel_retry_status import cancel_in_parts
from cluster.services.jobs.description_and_metadata import extras_of_clone
from cluster.services.jobs.lookup_and_listing import count_fitting_page, list_jobs_page
from cluster.services.jobs.submission import NO_KEY, submit
from quorate.wire import broker as wire
from quorate.wire import decoders
from quorate.wire.jobs import JobChangesRequest
from quorate.wire.parsing.stored_secret_references import escape_secret_refs

LONG_AGO = "2000-01-01T00:00:00+00:00"  # A worker that knows no notices finds the task expired.
NOTICE_PRIORITY = 1  # the highest
# A task stores the state RETRY after it has sent its retry. REVOKED must be stored later.
RETRY_STATE_MS = 2_000
NAMESPACES_MAX = 100  # whose revoked ids stay in memory
_TASK_IDS = re.compile(rb'"%b":("(?:[^"\\]|\\.)*")' % wire.TASK_ID.encode())


class _AnyTask(Search, frozen=True, gc=False):
    """Finds the jobs of many tasks in one pass. `encoded_ids` are JSON strings."""

    encoded_ids: frozenset[bytes] = frozenset()

    def fits(self, text: bytes) -> bool:
        return msgspec.json.encode(_task_id_in(text)) in self.encoded_ids

    def may_fit(self, texts: Iterable[bytes]) -> bool:
        return not self.encoded_ids.isdisjoint(_TASK_IDS.findall(b"\n".join(texts)))


def _task_id_in(notes: bytes) -> str | None:
    return decode_notes(notes).metadata.get(wire.TASK_ID)


class _Message:
    """The message in a job's payload. Raises ValueError for any other payload."""

    def __init__(self, node: NodeParts, job: JobView) -> None:
        payload = decrypt_payload(node, job.payload)
        try:
            self._parts = decoders.decode(payload, type=wire.MessagePayload)
            text = bytes(self._parts.envelope)
            self._is_base64 = text.startswith(b'"')
            self._envelope = json.loads(b64decode(text[1:-1]) if self._is_base64 else text)
            self.headers: dict[str, Any] = {**self._envelope["headers"]}
            self.namespace: object = self._envelope["properties"].get(wire.NAMESPACE)
        except (AttributeError, LookupError, TypeError, RecursionError) as error:
            raise ValueError("the payload is not a Celery message") from error

    def as_notice(self) -> bytes:
        headers = self.headers | {wire.NOTICE: True, "eta": None, "expires": LONG_AGO}
        text = json.dumps(self._envelope | {"headers": headers}).encode()
        text = b'"%b"' % b64encode(text) if self._is_base64 else escape_secret_refs(text)
        return msgspec.json.encode(replace(self._parts, envelope=Raw(text)))


def _message_of(node: NodeParts, job: JobView) -> _Message | None:
    """Returns None for a native job and for a notice."""
    try:
        message = _Message(node, job)
    except ValueError:
        return None
    return None if wire.NOTICE in message.headers else message


async def revoke_tasks(node: NodeParts, request: wire.Revocation) -> None:
    namespace = request.namespace
    common.require_access([namespace])
    node.singletons.of(_RevokedIds).revoke_count += 1
    search = _AnyTask(encoded_ids=frozenset(map(msgspec.json.encode, request.task_ids)))
    job_filter, before_id = JobFilter("pending", notes=search), 0
    slicer = TimeSlicer(node.clock)
    while True:
        jobs, before_id = await list_jobs_page(node, job_filter, before_id, wire.ITEMS_MAX)
        if (count := count_fitting_page(jobs)) < len(jobs):
            jobs, before_id = jobs[:count], jobs[count - 1].id
        revoked = []
        for job in jobs:
            await slicer.step()
            message = _message_of(node, job)
            is_in_queue = job.spec.queue.startswith(with_tenant(namespace))
            if message is not None and is_in_queue and message.namespace in (namespace, None):
                revoked.append((job, message))
        await _replace_by_notices(node, revoked)
        if not before_id:
            return


async def _replace_by_notices(
    node: NodeParts, jobs: list[tuple[JobView, _Message]], run_at_ms: int = 0
) -> None:
    """A job that has started meanwhile is left to its worker, which has heard the broadcast."""
    command = CancelJobs([], "the task was revoked", only_pending=True)
    codes = await cancel_in_parts(node, command, [job.id for job, _ in jobs])
    groups, extras, slicer = [], [], TimeSlicer(node.clock)
    for (job, message), code in zip(jobs, codes, strict=True):
        await slicer.step()
        if not code and "task" in message.headers:  # Protocol 1 has its expiry in the body.
            spec = replace(job.spec, priority=NOTICE_PRIORITY)
            groups.append(JobGroup(spec, [message.as_notice()], run_at_ms))
            extras.append(extras_of_clone(job, JobChangesRequest()))
    if groups:
        await submit(node, groups, NO_KEY, extras)


async def cancel_if_revoked(node: NodeParts, job_id: int) -> None:
    """Cancels a new countdown whose task was revoked earlier. By its ETA, the workers may have
    forgotten the revoke. A revoke stores its ids and outdates the index before it searches the
    jobs, so either that search or this check finds the job."""
    job = views.views_by_id(node.raft.state, [job_id], JobFilter("pending")).get(job_id)
    if job is None or (message := _message_of(node, job)) is None:
        return
    prefix = f"{common.name_prefix()}{message.namespace or ''}{wire.REVOKED}"
    expiries = await node.singletons.of(_RevokedIds).read(node, prefix)
    task_id = str(message.headers.get("id") or _task_id_in(job.notes))
    now_ms = node.clock.now_ms()
    if expiries.get(task_id, 0) > now_ms:
        await _replace_by_notices(node, [(job, message)], now_ms + RETRY_STATE_MS)


@dataclass
class _Index:
    names: set[str] = field(default_factory=set)  # of the records that have been read
    expiries: dict[str, int] = field(default_factory=dict)  # by task id
    stamp: tuple[int, ...] = ()  # the leader's epoch, and the counts of revokes and records


class _RevokedIds:
    """An index of the records of revoked ids. Each record is read only once, and the records are
    listed again only if they may have changed."""

    def __init__(self) -> None:
        self.revoke_count = 0
        self._by_prefix: dict[str, _Index] = {}  # the most recently used one last

    async def read(self, node: NodeParts, prefix: str) -> dict[str, int]:
        index = self._by_prefix.pop(prefix, None) or _Index()
        if len(self._by_prefix) == NAMESPACES_MAX:
            del self._by_prefix[next(iter(self._by_prefix))]
        self._by_prefix[prefix] = index
        record_count = records_of(node.raft.state).count_pinned(prefix)
        stamp = node.raft.epoch, self.revoke_count, record_count
        if index.stamp != stamp:
            await _update(node, index, prefix)
            index.stamp = stamp
        return index.expiries


async def _update(node: NodeParts, index: _Index, prefix: str) -> None:
    table, now_ms = records_of(node.raft.state), node.clock.now_ms()
    names = {*table.pinned_names(prefix)}
    if not index.names <= names:
        index.names &= names
        index.expiries = {task_id: ms for task_id, ms in index.expiries.items() if ms > now_ms}
    slicer = TimeSlicer(node.clock)
    for name in names - index.names:
        if (record := table.find(name, now_ms)) is not None:
            for task_id in _ids_in(decrypt_payload(node, bytes(record.payload))):
                index.expiries[task_id] = max(index.expiries.get(task_id, 0), record.expires_ms)
        index.names.add(name)
        await slicer.step()


def _ids_in(payload: bytes) -> list[str]:
    try:
        return msgspec.json.decode(payload, type=list[str])
    except ValueError:  # Any sender can store a record with this prefix.
        return []
