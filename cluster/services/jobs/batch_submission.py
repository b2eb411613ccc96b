"""Submits the jobs of a batch.

Valid jobs are accepted even if other jobs in the request are invalid.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import islice

from msgspec import Struct

from cluster.actors.node_parts import NodeParts
from cluster.actors.time_slicing import TimeSlicer
from cluster.machine import views
from cluster.machine.base.command_results import Submitted
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.commands import JobGroup, SubmitJobs
from cluster.machine.stored.jobs.rows import KeySet
from cluster.machine.views import JobFilter
from cluster.services.access.principals import PRINCIPAL
from cluster.services.access.proposing import propose
from cluster.services.access.sending_job import SENDING_JOB
from cluster.services.base.errors import ProblemError
from cluster.services.base.parameters import BODY_BYTES_MAX
from cluster.services.jobs.admission import admission_errors, count_by_queue
from cluster.services.jobs.attach_keys_and_metadata import KeysOrNotes
from cluster.services.jobs.batches import CompactBatch, GroupedBatch
from cluster.services.jobs.declared_task_defaults import (
    batch_with_defaults,
    has_declarations,
    sets_retries,
)
from cluster.services.jobs.job_dependencies import UnknownJobs
from cluster.services.jobs.request_to_job_groups import group_jobs
from cluster.services.jobs.shard_placement import Batch, Shards
from cluster.services.jobs.submission import (
    AtomicBatchKey,
    IdempotencyKey,
    KeyReader,
    earlier_local_result,
    earlier_result,
    queues_named,
    submit_admitted,
    submitted_ids,
)
from cluster.services.jobs.submission_warnings import batch_warnings, payload_warnings
from cluster.services.jobs.submitting_job import with_parents
from quorate.wire.shards import OTHER_CELL

WARNINGS_MAX = 20


class PreparedBatch(Struct):
    """A validated batch of `count` jobs. `admission_problems` has one error for each job that does
    not fit into its queue."""

    count: int
    grouped: GroupedBatch
    key: IdempotencyKey
    admission_problems: list[ProblemError]
    warnings: list[str]


async def prepare_batch(
    node: NodeParts,
    slicer: TimeSlicer,
    items: Batch,
    read_key: KeyReader,
    *,
    is_from_relay: bool,
    names_shard: bool,
) -> PreparedBatch:
    """Applies the tasks' defaults, and validates, groups and admits the jobs. The result is for
    `submit_atomic` or `submit_fitting`."""
    if SENDING_JOB.get() is not None:
        from cluster.services.jobs.tenant_placement import placed_batch

        items = await slicer.run(placed_batch(node, items))
    elif has_declarations(node) or sets_retries(items):
        items = await slicer.run(batch_with_defaults(node, items))
    if (shards := Shards.of(node)) is not None:
        items = await _within_shard(
            node, shards, items, is_from_relay=is_from_relay, names_shard=names_shard
        )
    heads = [items.head] if isinstance(items, CompactBatch) else items
    warnings = await slicer.run(batch_warnings(node, heads))
    warnings += await slicer.run(payload_warnings(node, items))
    key = read_key(queues_named(heads))
    grouped = await slicer.run(group_jobs(items, node.clock.now_ms(), node.settings))
    admission_problems = await slicer.run(_refuse_overflow(node, grouped))
    return PreparedBatch(len(items), grouped, key, admission_problems, warnings)


async def _within_shard(
    node: NodeParts, shards: Shards, items: Batch, *, is_from_relay: bool, names_shard: bool
) -> Batch:
    """An outbox batch is never forwarded, because only this cell knows whether it is a repeat."""
    try:
        checked = await shards.checked_batch(items)
    except ProblemError as problem:
        if problem.code != "spans_cells" or not is_from_relay:
            raise
        raise ProblemError(
            OTHER_CELL,
            "This batch of an outbox has a job that does not belong to the cell "
            f"{shards.own_cell}.",
        ) from None
    is_divided = is_from_relay or names_shard or PRINCIPAL.get().is_pinned
    if not is_divided:
        shards.require_one_value()
    return checked


@contextmanager
def with_error_pointers(grouped: GroupedBatch, pointer: str) -> Iterator[None]:
    """Makes an `UnknownJobs` error, which rejects the whole batch, point at the faulty jobs."""
    try:
        yield
    except UnknownJobs as unknown:
        raise unknown.errors_at(pointer, grouped.accepted) from None


def _refuse_overflow(node: NodeParts, grouped: GroupedBatch) -> Yielding[list[ProblemError]]:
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
            admission_problems += await slicer.run(_refuse_overflow(node, grouped))
        else:
            return result, _requirement_warnings(node, result, keys)
    earlier = await earlier_result(node, key)
    if earlier is None and admission_problems and len(admission_problems) == count:
        raise admission_problems[0]
    return earlier or Submitted(0, 0), []


async def original_grouping(node: NodeParts, items: Batch, result: Submitted) -> GroupedBatch:
    """Reconstructs which jobs a repeated batch created the first time, when some of them would be
    rejected now. It validates them at time 0, because their timestamps were valid then."""
    grouped = await TimeSlicer(node.clock).run(group_jobs(items, 0, node.settings))
    if len(submitted_ids(result)) == len(grouped.accepted):
        return grouped
    last = result.first + result.count - 1
    raise ProblemError(
        "conflict",
        f"this batch repeats an earlier request that was accepted in part, as jobs {result.first} "
        f"to {last}; the node can no longer match those ids to the items of the batch, so look "
        "those jobs up instead",
    )
