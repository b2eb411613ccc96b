"""The fast path for submissions: parses and submits one job or a small batch that arrived on a fast
connection, without aiohttp."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from operator import attrgetter
from typing import TYPE_CHECKING, cast

from msgspec import Struct
from msgspec.structs import replace

from cluster.actors.proposals.submission_merging import is_mergeable
from cluster.actors.services_for_api import Services
from cluster.api.access.key_namespaces import stored_request_key
from cluster.api.endpoint_framework import BODY_BYTES_MAX
from cluster.api.errors import ProblemError
from cluster.api.http.minimal_http import JOBS_PATH, SubmissionHead
from cluster.api.jobs.admission import admit, count_by_queue, quotas_of
from cluster.api.jobs.attach_keys_and_metadata import (
    KeysOrNotes,
    notes_command,
    require_notes_level,
)
from cluster.api.jobs.declared_task_defaults import (
    given_options,
    has_declarations,
    spec_with_defaults,
)
from cluster.api.jobs.description_and_metadata import KeysAndNotes, keys_and_notes_of
from cluster.api.jobs.keys_and_worker_requirements import has_keys_or_requirements
from cluster.api.jobs.many.batch_body import decode_batch
from cluster.api.jobs.request_to_job_groups import decode_job, group_jobs, single_job_group
from cluster.api.jobs.write_route_helpers import fingerprint_of
from cluster.machine.base.yielding_generators import run_if_no_yield, run_to_end
from cluster.machine.command_results import Rejected, Submitted
from cluster.machine.commands import JobGroup, SubmitJobs
from cluster.machine.jobs.description_and_metadata import NoteJobs
from cluster.settings import Settings
from quorate.wire.jobs import JobRequest
from quorate.wire.parsing.stored_secret_references import EXPLICIT_SECRET

if TYPE_CHECKING:
    Submitting = asyncio.Future[Submitted | Rejected]

HETEROGENEOUS_BYTES_MAX = 64 << 10  # A larger body takes the fast path only if it groups quickly.
# The groups, the first request of each group, and each job's keys and notes. An empty list of
# groups means that the fast path cannot handle the request.
ParsedJobs = tuple[list[JobGroup], Sequence[JobRequest], Sequence[KeysOrNotes]]
_queue_of = attrgetter("spec.queue")


class FastSubmission(Struct, array_like=True):
    """A parsed submission whose jobs are all valid.

    `size` is the body's size in bytes, and `fingerprint` is its checksum for the idempotency key.
    `notes` follows the submission in the log. `given` names the options that each group sets
    explicitly, so that the node can fill in the others from the task's declaration.
    """

    head: SubmissionHead
    groups: list[JobGroup]
    size: int
    fingerprint: int
    notes: NoteJobs | None = None
    given: list[frozenset[str]] | None = None


def read_fast_submission(
    head: SubmissionHead, body: bytes, now_ms: int, settings: Settings, *, needs_given: bool = True
) -> FastSubmission | None:
    """Parses a submission for the fast path. Returns None or raises ProblemError if the ordinary
    route must handle it: the body is too long, or a job is invalid, is linked to other jobs, or has
    a unique key or keys."""
    if len(body) > settings.request_max_bytes:
        return None
    if body.find(EXPLICIT_SECRET) >= 0 or 0 in body[:4]:  # see `http.secret_references_in_body`
        return None
    read = _read_single_job if head.path == JOBS_PATH else _read_batch
    groups, requests, extras = read(body, now_ms, settings)
    for each in extras:
        if each is not None and not (type(each) is KeysAndNotes and each.keys is None):
            return None
    for group in groups:
        if type(group) is not JobGroup or group.unique_keys:
            return None
    if not groups:
        return None
    is_repeatable = bool(head.request_key)
    fingerprint = fingerprint_of(f"POST {head.path}", body) if is_repeatable else 0
    notes = notes_command(extras) if any(extras) else None
    given = [*map(given_options, requests)] if needs_given else None
    return FastSubmission(head, groups, len(body), fingerprint, notes, given)


def _read_single_job(body: bytes, now_ms: int, settings: Settings) -> ParsedJobs:
    request = decode_job(body, None)
    if (
        request.schedule is not None
        or request.unique_key is not None
        or has_keys_or_requirements(request)
    ):
        return [], (), ()
    return [single_job_group(request, now_ms, settings)], [request], [keys_and_notes_of(request)]


def _read_batch(body: bytes, now_ms: int, settings: Settings) -> ParsedJobs:
    items, _ = run_to_end(decode_batch(body, None, BODY_BYTES_MAX + settings.payload_max_bytes))
    grouping = group_jobs(items, now_ms, settings)
    grouped = (
        run_to_end(grouping) if len(body) <= HETEROGENEOUS_BYTES_MAX else run_if_no_yield(grouping)
    )
    if grouped is None or grouped.errors:
        return [], (), ()
    extras = [*map(grouped.keys.get, grouped.accepted)] if grouped.keys else ()
    return grouped.groups, grouped.heads, extras


def fill_defaults(services: Services, submission: FastSubmission) -> bool:
    """Fills in the options that the jobs' tasks declare. Returns False if only the ordinary route
    can do so. Raises KeyMissing."""
    if submission.given is None or not has_declarations(services):
        return True
    for position, (group, explicit_options) in enumerate(
        zip(submission.groups, submission.given, strict=True)
    ):
        spec = spec_with_defaults(services, group.spec, explicit_options)
        if spec is None:
            return False
        submission.groups[position] = replace(group, spec=spec)
    return True


def submit_fast(services: Services, submission: FastSubmission) -> Submitting:
    """Admits and proposes the jobs, and returns a future for the result. If this function raises an
    exception, nothing was submitted."""
    jobs_by_queue = count_by_queue(submission.groups)
    admit(services, jobs_by_queue)
    quotas = quotas_of(services, sum(jobs_by_queue.values()), jobs_by_queue)
    if not quotas:
        return _propose(services, submission)
    # The ordinary route waits for the quota.
    if not services.quota_reservations.try_reserve(quotas):
        raise ProblemError(
            "quota_exceeded", "concurrent submissions have reserved the remaining quota; try again"
        )
    try:
        future = _propose(services, submission)
    except BaseException:
        services.quota_reservations.end(quotas)
        raise
    future.add_done_callback(lambda _: services.quota_reservations.end(quotas))
    return future


def _propose(services: Services, submission: FastSubmission) -> Submitting:
    groups, key = submission.groups, submission.head.request_key
    if submission.notes is not None:
        require_notes_level(services)
    elif not key and len(groups) == 1 and is_mergeable(groups[0]):
        return services.submissions.submit(groups[0])
    command, attachments = (
        SubmitJobs(groups),
        () if submission.notes is None else (submission.notes,),
    )
    if key:
        ttl_ms = submission.head.key_ttl_ms(services.settings.idempotency_ttl_seconds)
        key = stored_request_key(services, key, submission.fingerprint, map(_queue_of, groups))
        command = SubmitJobs(groups, key, submission.fingerprint, ttl_ms)
    return cast("Submitting", services.submissions.submit_command(command, *attachments))
