"""Submits the jobs of a batch.

Valid jobs are accepted even if other jobs in the request are invalid.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import islice

from cluster.actors.node_parts import NodeParts
from cluster.actors.time_slicing import TimeSlicer
from cluster.machine import views
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.command_results import Submitted
from cluster.machine.commands import JobGroup, SubmitJobs
from cluster.machine.jobs.keys.limit_key_table import KeySet
from cluster.machine.views import JobFilter
from cluster.services.access.proposing import propose
from cluster.services.base.decoding import encode_json
from cluster.services.base.errors import ProblemError
from cluster.services.base.parameters import BODY_BYTES_MAX
from cluster.services.jobs.admission import admission_errors, count_by_queue
from cluster.services.jobs.attach_keys_and_metadata import KeysOrNotes
from cluster.services.jobs.batches import GroupedBatch
from cluster.services.jobs.job_dependencies import UnknownJobs
from cluster.services.jobs.submission import (
    AtomicBatchKey,
    IdempotencyKey,
    earlier_local_result,
    earlier_result,
    submit_admitted,
    submitted_ids,
    unique_conflict,
)
from cluster.services.jobs.submitting_job import with_parents
from quorate.wire.bulk_operations import (
    BatchAnswer,
    BatchError,
)

WARNINGS_MAX = 20
LAST_DIGITS = [f"{n:03}" for n in range(1_000)]


def unique_keys_response(result: Submitted) -> tuple[int, bytes]:
    """Returns the status and body of the response for an array of valid jobs with unique keys."""
    ids = submitted_ids(result)
    positions = range(len(ids))
    errors = [error(at, unique_conflict(ids[at]), "") for at in positions if ids[at] < 1]
    existing = duplicate_positions(positions, result)
    body = BatchAnswer(id_texts(positions, result, len(ids)), errors, existing)
    return 207 if errors else 201, encode_json(body)


@contextmanager
def with_error_pointers(grouped: GroupedBatch, pointer: str) -> Iterator[None]:
    """Makes an `UnknownJobs` error, which rejects the whole batch, point at the faulty jobs."""
    try:
        yield
    except UnknownJobs as unknown:
        raise unknown.errors_at(pointer, grouped.accepted) from None


def refuse_overflow(node: NodeParts, grouped: GroupedBatch) -> Yielding[list[ProblemError]]:
    """Rejects all of the batch's jobs for each queue that cannot take them all. Updates `grouped`
    and returns one error per rejected job."""
    problem_by_queue = yield from admission_errors(node, count_by_queue(grouped.groups))
    if not problem_by_queue:
        return []
    admitted_groups: list[JobGroup] = []
    accepted: list[int] = []
    refused: list[ProblemError] = []
    positions = iter(grouped.accepted)
    for group in grouped.groups:
        members = [next(positions) for _ in group.payloads]
        problem = problem_by_queue.get(group.spec.queue)
        if problem is None:
            admitted_groups.append(group)
            accepted += members
        else:
            refused += [problem] * len(members)
            grouped.errors.update(dict.fromkeys(members, problem))
    grouped.groups, grouped.accepted = admitted_groups, accepted
    return refused


def job_bytes_max(node: NodeParts) -> int:
    """Returns the size limit of one job in a batch, which equals that of a single submission."""
    return BODY_BYTES_MAX + node.settings.payload_max_bytes


def _requirement_warnings(
    node: NodeParts, result: Submitted, keys: Sequence[KeysOrNotes]
) -> list[str]:
    """Returns warnings about requirements that no worker meets, from one job per distinct set."""
    if KeySet not in map(type, keys):
        return []
    first_job_ids: dict[KeySet, int] = {}
    for job_id, each in zip(submitted_ids(result), keys, strict=False):
        if job_id > 0 and isinstance(each, KeySet) and each.wants is not None:
            first_job_ids.setdefault(each, job_id)
    state = node.raft.state
    found = views.jobs_of(state, islice(first_job_ids.values(), WARNINGS_MAX), JobFilter())
    views.add_gate_facts(state, found)
    return [f"job {view.id}: {view.unmet}" for view in found if view.unmet]


def error(index: int, problem: ProblemError, pointer: str) -> BatchError:
    full_pointer = None if problem.pointer is None else f"{pointer}/{index}{problem.pointer}"
    return BatchError(index, problem.code, problem.detail, full_pointer)


def id_texts(accepted: Sequence[int], result: Submitted, count: int) -> list[str | None]:
    ids: list[str | None] = [None] * count
    for position, job_id in zip(accepted, submitted_ids(result), strict=True):
        ids[position] = str(job_id) if job_id > 0 else None
    return ids


def duplicate_positions(accepted: Sequence[int], result: Submitted) -> list[int]:
    """Returns the positions of duplicates: jobs that existed before or occur earlier in the
    batch."""
    if result.ids is None:
        return []
    created = set(range(result.first, result.first + result.count))
    duplicates = []
    for position, job_id in zip(accepted, result.ids, strict=True):
        if job_id in created:
            created.remove(job_id)
        elif job_id > 0:
            duplicates.append(position)
    return duplicates


def format_id_runs(first: int, end: int) -> Iterator[str]:
    """Formats the job ids in [first, end) for a JSON list, and yields them in runs joined by `","`.
    Up to a thousand consecutive ids differ only in their last three digits, so each run takes a
    single join.
    """
    while first < end:
        thousands, at = divmod(first, 1_000)
        until = min(end, first - at + 1_000)
        if thousands:
            head = str(thousands)
            yield head + f'","{head}'.join(LAST_DIGITS[at : at + until - first])
        else:
            yield '","'.join(map(str, range(first, until)))
        first = until


async def submit_atomic(
    node: NodeParts,
    key: AtomicBatchKey,
    grouped: GroupedBatch,
    admission_problems: Sequence[ProblemError],
) -> Submitted:
    """Submits an atomic batch, as outbox relays send it: either all jobs are accepted or none.
    Updates `grouped` to show which. A repeated request gets the original outcome.

    A relay resends the jobs of a rejected batch in a new batch. Rejection therefore uses up the
    idempotency key, so that a delayed copy of the old request cannot submit the jobs twice. If the
    only errors are for lack of room, the first one is raised and the key stays unused.
    """
    count = len(grouped.accepted) + len(grouped.errors)
    if admission_problems and len(admission_problems) == len(grouped.errors):
        earlier = earlier_local_result(node, key)
        if earlier is None:
            raise admission_problems[0]
        result = earlier
    elif grouped.errors:
        result = await propose(node, SubmitJobs([], key.key, key.fingerprint, key.ttl_ms))
    else:
        keys = [grouped.keys.get(at) for at in grouped.accepted] if grouped.keys else ()
        extras = with_parents(node, keys, grouped.accepted)
        result = await submit_admitted(node, grouped.groups, key, extras)
    if ids := submitted_ids(result):
        grouped.errors, grouped.accepted = {}, range(len(ids))
    else:
        grouped.accepted = range(0)
    assert len(ids) in (0, count) or not count, (
        "a repeated batch has a different number of jobs than the original"
    )
    return result


async def submit_fitting(
    node: NodeParts,
    key: IdempotencyKey,
    grouped: GroupedBatch,
    admission_problems: list[ProblemError],
    count: int,
    pointer: str,
) -> tuple[Submitted, list[str]]:
    """Submits those of a batch's `count` jobs that fit into their queues. Also returns warnings."""
    slicer = TimeSlicer(node.clock)
    while grouped.groups:
        keys = [grouped.keys.get(at) for at in grouped.accepted] if grouped.keys else ()
        try:
            with with_error_pointers(grouped, pointer):
                extras = with_parents(node, keys, grouped.accepted)
                result = await submit_admitted(node, grouped.groups, key, extras)
        except ProblemError as problem:
            if problem.code != "queue_full":
                raise
            # A queue filled up meanwhile. Reject its jobs and try again with the others.
            admission_problems += await slicer.run(refuse_overflow(node, grouped))
        else:
            return result, _requirement_warnings(node, result, keys)
    earlier = await earlier_result(node, key)
    if earlier is None and admission_problems and len(admission_problems) == count:
        raise admission_problems[0]
    return earlier or Submitted(0, 0), []
