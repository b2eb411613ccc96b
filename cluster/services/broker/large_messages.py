"""Submits a Celery task that has a countdown, or whose message exceeds the limit for payloads."""

from msgspec import UNSET
from msgspec.structs import replace

from cluster.actors.node_parts import NodeParts
from cluster.services.base.name_validation import validation_error
from cluster.services.broker.common import checked_payload
from cluster.services.broker.revocations import cancel_if_revoked
from cluster.services.jobs.single_jobs import submit_one_job
from cluster.services.jobs.submission import KeyReader, submitted_ids, unique_conflict
from quorate.wire.jobs import JobRequest


async def submit_message(node: NodeParts, request: JobRequest, read_key: KeyReader) -> None:
    settings = node.settings
    if request.schedule is not None:
        raise validation_error("/schedule", "a message cannot recur: use POST /v1/schedules")
    if request.payload is not UNSET:
        checked_payload(request.payload, settings, "/payload")
    limits = replace(settings, payload_max_bytes=settings.message_max_bytes)
    job_id = submitted_ids(await submit_one_job(node, request, read_key, limits))[0]
    if job_id < 1:
        raise unique_conflict(node.raft.state, job_id)
    if request.delay_seconds:
        await cancel_if_revoked(node, job_id)
