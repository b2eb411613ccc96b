"""Encodes the answer to `POST /v1/jobs` on a fast connection.

Most fields of a new job are null or come from its spec, so their JSON is encoded once. The bytes
equal those of `jobs.rendering.render_job`, which is the reference.
"""

from functools import lru_cache

from msgspec import Raw
from msgspec.structs import replace

from cluster.actors.node_parts import NodeParts
from cluster.machine import views
from cluster.machine.stored.jobs.lifecycle import READY, RUNNING, STATUS
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.jobs.storage.rows import NO_TIMING, Job
from cluster.machine.stored.jobs.tables.notes import decode_notes
from cluster.services.base.decoding import encode_json
from cluster.services.base.times import time_text
from cluster.services.jobs.rendering import format_worker_id, pending_reason, view_of_spec
from quorate.wire.parsing.encoded_attributes import given_key
from quorate.wire.public_ids import cipher_of

_NULL = b"null"
# The fields that differ between new jobs, in the order of the answer. JSON has no byte 0, which
# stands for the percent sign until the template is complete.
_PLACEHOLDERS = {
    "job_id": b'"\0b"',
    "id": b'"\0b"',
    "reason": b"\0b",
    "payload": b"\0b",
    "created_at": b"\0b",
    "scheduled_at": b"\0b",
    "started_at": b"\0b",
    "worker_id": b"\0b",
    "unique_key": b"\0b",
    "keys": b"\0b",
    "description": b"\0b",
    "metadata": b"\0b",
    "public_id": b'"\0b"',
}


@lru_cache(maxsize=1024)
def _template(spec: JobSpec, prefix: str, state: int, attempt: int) -> bytes:
    placeholders = {name: Raw(text) for name, text in _PLACEHOLDERS.items()}
    view = replace(
        view_of_spec(spec, prefix), status=STATUS[state], attempt=attempt, **placeholders
    )
    return encode_json(view).replace(b"%", b"%%").replace(b"\0", b"%")


@lru_cache(maxsize=16)
def _time_json(epoch_ms: int) -> bytes:
    return encode_json(time_text(epoch_ms))


@lru_cache(maxsize=1024)
def _worker_json(worker_id: int) -> bytes:
    return encode_json(format_worker_id(worker_id))


class NewJobAnswers:
    """Encodes jobs directly after the log entry that created them."""

    def __init__(self, node: NodeParts) -> None:
        self._raft = node.raft
        # By lane, why its jobs without keys wait after the log entry `_reasons_index`.
        self._reasons: dict[tuple[str, str], bytes] = {}
        self._reasons_index = 0

    def encode(self, job_id: int, prefix: str) -> bytes | None:
        """Returns the job's JSON for a caller with this tenant prefix. Returns None if the job is
        delayed, has time limits or requirements, or has already ended an attempt."""
        state = self._raft.state
        tables = state.tables
        entry = tables.jobs.find(job_id)
        if entry is None or entry.state not in (READY, RUNNING) or not state.public_id_secret:
            return None
        job = entry.peek(job_id)
        spec = job.spec_row.spec
        unique_key = keys = description = metadata = _NULL
        if (extra := job.extra) is not None:
            if extra.attempts or extra.timing is not NO_TIMING or not extra.unique_key:
                return None
            unique_key = encode_json(given_key(spec.queue, extra.unique_key))
        if (row := tables.job_keys.jobs.get(job_id)) is not None:
            if row.wants is not None:
                return None
            keys = encode_json({key.name.removeprefix(prefix): key.value for key in row.places})
        if job_id in tables.job_notes.by_job:
            notes = decode_notes(tables.job_notes.of(job_id))
            if notes.parent:
                return None
            description = encode_json(notes.description or None)
            metadata = encode_json(notes.metadata or None)
        created = _time_json(job.created_ms)
        payload = job.payload if type(job.payload) is bytes else bytes(job.payload)
        digits = b"%d" % job_id
        return _template(spec, prefix, job.state, job.attempt) % (
            digits,
            digits,
            _NULL if job.state == RUNNING else self._reason(job, has_keys=row is not None),
            payload.rstrip() or _NULL,
            created,
            created if job.run_at_ms == job.created_ms else _time_json(job.run_at_ms),
            created if job.started_ms == job.created_ms else _time_json(job.started_ms),
            _worker_json(job.worker_id),
            unique_key,
            keys,
            description,
            metadata,
            cipher_of(state.public_id_secret).get(job_id).encode(),
        )

    def _reason(self, job: Job, *, has_keys: bool) -> bytes:
        if self._reasons_index != (index := self._raft.applied_index):
            self._reasons_index = index
            self._reasons = {}
        if not has_keys and (known := self._reasons.get(job.spec_row.lane)):
            return known
        view = views.job(self._raft.state, job.id)
        reason = encode_json(view and pending_reason(view))
        if not has_keys:
            self._reasons[job.spec_row.lane] = reason
        return reason
