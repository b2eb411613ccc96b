"""Submits jobs with their idempotency keys, and proposes commands for many jobs in parts."""

import re
import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import NamedTuple, cast

from msgspec.structs import replace

from cluster.actors.applications.stuck_jobs import last_error_type
from cluster.actors.chore_scheduler import next_slice
from cluster.actors.errors import NoRoom, NotLeader, OutcomeUnknown, Overloaded
from cluster.actors.node_parts import NodeParts
from cluster.actors.proposals.audit_context import single_audit_entry
from cluster.actors.proposals.submission_merging import is_mergeable
from cluster.actors.time_slicing import TimeSlicer
from cluster.machine.base.command_results import Rejected, Result, Submitted
from cluster.machine.commands import (
    CancelJobs,
    Command,
    JobGroup,
    MixedGroup,
    RetryJobs,
    SubmitJobs,
    SubmitMixed,
)
from cluster.machine.reducers.jobs.keys.unique_and_idempotency_keys import find_prior_result
from cluster.machine.reducers.jobs.storage.bulk_request_costs import are_cheap_to_cancel
from cluster.machine.state import State
from cluster.machine.stored.durable.commands import AdvanceFunctions
from cluster.machine.stored.jobs.commands import DatedGroup, RetryFunctions
from cluster.machine.stored.jobs.rows import LinkedGroup
from cluster.machine.stored.jobs.tables.outbox_deduplication import NUMBERED_PREFIX, numbered_key
from cluster.services.access.key_namespaces import earlier_request_key
from cluster.services.access.principals import PRINCIPAL
from cluster.services.access.proposing import propose
from cluster.services.access.sending_job import SENDING_JOB
from cluster.services.access.tenant_name_prefixes import with_tenant
from cluster.services.base.errors import ProblemError, problem_from_rejection
from cluster.services.jobs.admission import admit, ahead_of_backlog, count_by_queue, quotas_of
from cluster.services.jobs.attach_keys_and_metadata import KeysOrNotes, key_and_note_commands
from cluster.services.jobs.bulk_parts import BulkParts
from cluster.services.jobs.job_dependencies import submit_linked
from cluster.services.jobs.keys_in_shared_queues import separated_jobs, tagged_groups
from cluster.services.jobs.moving_keys import require_staying_keys
from cluster.services.jobs.replayed_submissions import replayed_jobs
from cluster.services.jobs.stuck_key_holders import refusing_stuck_holders, stuck_holder_text
from cluster.services.jobs.submitting_job import with_parents
from cluster.services.jobs.unique_key_scoping import scope_unique_keys
from quorate.wire.jobs import JobRequest


class IdempotencyKey(NamedTuple):
    """An idempotency key with its request's fingerprint and its TTL. `key` is empty if absent."""

    key: str = ""
    fingerprint: int = 0
    ttl_ms: int = 0


class AtomicBatchKey(IdempotencyKey):
    """The idempotency key of an atomic batch."""

    __slots__ = ()

    @property
    def is_counted(self) -> bool:
        """Returns whether this key has an outbox relay's sequence number, and so never expires."""
        return self.key.startswith(NUMBERED_PREFIX)


# Returns the caller's key for work in these queues. It raises ProblemError for a malformed key.
KeyReader = Callable[[Iterable[str]], IdempotencyKey]

NO_KEY = IdempotencyKey()
CAPACITY_ERRORS = frozenset(
    {"queue_full", "memory_full", "disk_full", "too_busy", "quota_exceeded"}
)
PART_JOBS = 1_000
_NUMBERED_KEY = re.compile(r"([0-9A-Za-z_-]{1,100})\.(0|[1-9][0-9]{0,14})")


def queues_named(requests: Iterable[JobRequest | ProblemError]) -> Iterator[str]:
    """Yields the stored names of the queues of the readable requests."""
    for queue in {each.queue for each in requests if not isinstance(each, ProblemError)}:
        yield with_tenant(queue or "default")


def fingerprint_of(method_and_path: str, raw: bytes) -> int:
    """Returns a checksum of the body and of `method_and_path`, the request's method and path."""
    return zlib.crc32(raw, zlib.crc32(f"{method_and_path} ".encode()))


def parse_numbered_key(key: str, number: str, ttl_ms: int, node: NodeParts) -> AtomicBatchKey:
    """Parses an idempotency key that ends in an outbox relay's sequence number. Such a key has no
    fingerprint of the request, because a repeat may be encoded differently.
    """
    found = _NUMBERED_KEY.fullmatch(key)
    if found is None or found[2] != number:
        raise ProblemError(
            "validation",
            f"with the header X-Quorate-Key-Number, Idempotency-Key must end in .{number}, "
            "after letters and digits",
        )
    ordinary = AtomicBatchKey(earlier_request_key(PRINCIPAL.get(), key), 0, ttl_ms)
    if earlier_local_result(node, ordinary) is not None:
        return ordinary  # An earlier release has stored the batch with an ordinary key.
    return AtomicBatchKey(numbered_key(with_tenant(found[1]), int(number)))


def partly_refused(error: NoRoom, handled: int) -> NoRoom:
    text = f"only the first {handled:,} jobs were handled. As for the rest, {error}"
    return NoRoom(error.code, text, "")


def for_jobs(command: RetryJobs, job_ids: list[int]) -> RetryJobs:
    """Returns the part of a retry command that concerns these jobs."""
    if isinstance(command, RetryFunctions) and command.decisions:
        decisions = {i: command.decisions[i] for i in job_ids if i in command.decisions}
        return replace(command, job_ids=job_ids, decisions=decisions)
    return replace(command, job_ids=job_ids)


async def propose_in_parts(
    node: NodeParts, command: Callable[[list[int]], Command], job_ids: list[int]
) -> list[int]:
    """Proposes a command for these jobs, and returns one result code per job. More than PART_JOBS
    jobs take several entries, because later requests wait until an entry is applied."""
    codes: list[int] = []
    is_replay = isinstance(command([]), RetryJobs)
    is_cancellation = isinstance(command([]), CancelJobs)
    parts = BulkParts(node, PART_JOBS)
    # A job in a later part than its dependency would be skipped instead of cancelled.
    is_whole = len(job_ids) <= PART_JOBS or (
        job_ids != sorted(job_ids, reverse=True) and node.raft.state.tables.watched.has_any(job_ids)
    )

    def ids_from(start: int) -> list[int]:
        ids = job_ids[start : start + PART_JOBS]
        # A full node admits a replay by whole parts.
        if not is_whole and not (is_replay and node.room.is_full()):
            is_cheap = is_cancellation and are_cheap_to_cancel(node.raft.state, ids)
            ids = ids if is_cheap else ids[: parts.jobs]
        return node.room.replay_part(ids) if is_replay else ids

    start = 0
    multipart_count = len(job_ids) if len(ids_from(0)) < len(job_ids) else 0
    with single_audit_entry(multipart_count) as record_audit:
        while ids := ids_from(start):
            try:
                result = await propose(node, command(ids))
            except (NotLeader, Overloaded, ProblemError) as error:
                if not start:
                    raise
                if isinstance(error, NoRoom):
                    raise partly_refused(error, start) from None
                raise OutcomeUnknown from None  # Earlier parts were already applied.
            record_audit(result.codes)
            codes += result.codes
            start += len(ids)
            if multipart_count:
                await parts.after_part()
    return codes


async def submit(
    node: NodeParts,
    groups: list[JobGroup],
    key: IdempotencyKey,
    keys: Sequence[KeysOrNotes] = (),
    steps: AdvanceFunctions | None = None,
) -> Submitted:
    """Runs admission control and creates the jobs of all groups. `keys` has each job's keys and
    notes. `steps` has the initial steps of a single cloned function. Raises ProblemError."""
    jobs_by_queue = count_by_queue(groups)
    admit(node, jobs_by_queue)
    keys = with_parents(node, keys, range(sum(jobs_by_queue.values())))
    return await submit_admitted(node, groups, key, keys, steps)


async def submit_admitted(
    node: NodeParts,
    groups: list[JobGroup],
    key: IdempotencyKey,
    keys: Sequence[KeysOrNotes] = (),
    steps: AdvanceFunctions | None = None,
) -> Submitted:
    """Creates already admitted jobs in one command. Small submissions may share a command."""
    groups = ahead_of_backlog(node, groups)
    jobs_by_queue = count_by_queue(groups)
    if len(groups) > PART_JOBS:
        await next_slice()  # Admission has just scanned the groups too.
    quotas = quotas_of(node, sum(jobs_by_queue.values()), jobs_by_queue)
    if not quotas:
        return await _create(node, groups, key, keys, steps)
    try:
        async with node.quota_reservations.reserved(quotas):
            return await _create(node, groups, key, keys, steps)
    except ProblemError as problem:
        if (earlier := await earlier_result_if_full(node, key, problem)) is None:
            raise
        return earlier


async def _create(
    node: NodeParts,
    groups: list[JobGroup],
    key: IdempotencyKey,
    keys: Sequence[KeysOrNotes],
    steps: AdvanceFunctions | None,
    *,
    is_scoped: bool = False,
) -> Submitted:
    attachments = await TimeSlicer(node.clock).run(key_and_note_commands(keys)) if any(keys) else []
    if steps is not None:
        attachments.append(steps)
    if len(keys) > PART_JOBS:
        await next_slice()  # Encoding the keys takes as long again.
    result: Result
    if any(group.unique_keys is not None for group in groups) and not is_scoped:
        if SENDING_JOB.get() is not None or tagged_groups(node, groups):
            async with separated_jobs(node, groups):
                return await _create(node, groups, key, keys, steps, is_scoped=True)
        await scope_unique_keys(node, groups)
    if (replayed := replayed_jobs(node.raft.state, groups, key.key)) is not None:
        return replayed
    kinds = set(map(type, groups))
    if LinkedGroup in kinds or DatedGroup in kinds:
        result = await submit_linked(node, _split_by_priority(groups), key, attachments)
    elif not (key.key or attachments) and len(groups) == 1 and is_mergeable(groups[0]):
        result = await node.submissions.submit(groups[0])
    else:
        require_staying_keys(node, groups)
        result = await node.submissions.submit_command(
            build_submit_command(groups, key), *attachments
        )
    if isinstance(result, Rejected):
        raise problem_from_rejection(result)
    assert isinstance(result, Submitted)
    if result.ids is not None and len(result.ids) > result.count:  # Some keys were taken.
        return refusing_stuck_holders(node.raft.state, groups, result)
    return result


def build_submit_command(
    groups: list[JobGroup], key: tuple[str, int, int]
) -> SubmitJobs | SubmitMixed:
    if any(type(group) is MixedGroup for group in groups):
        return SubmitMixed(cast(list[MixedGroup], groups), *key)  # plain groups lack `priorities`
    return SubmitJobs(groups, *key)


def _split_by_priority(groups: list[JobGroup]) -> list[JobGroup]:
    """Splits each `MixedGroup` into groups with a single priority."""
    return [
        part
        for group in groups
        for part in (group.by_priority() if isinstance(group, MixedGroup) else (group,))
    ]


async def earlier_result(node: NodeParts, key: IdempotencyKey) -> Submitted | None:
    """Returns the earlier result for this idempotency key, or None.

    A repeated request must get its first response even if its expiry has passed or the queue has
    filled up. The lookup is an empty submission with a TTL of 0, so a new key is not retained.
    """
    if not key.key:
        return None
    if isinstance(key, AtomicBatchKey):  # An empty submission would use up this key.
        return earlier_local_result(node, key)
    probe = SubmitJobs([], key.key, key.fingerprint, 0)
    result: Result | None
    if node.storage.fork_brake.is_on:  # The refusal must not wait for the snapshot.
        result = find_prior_result(node.raft.state, probe)
    else:
        result = await node.proposer.propose(probe)
    if isinstance(result, Submitted) and result.replayed and result.count + len(result.ids or ()):
        return result
    return None


def earlier_local_result(node: NodeParts, key: AtomicBatchKey) -> Submitted | None:
    """Returns the earlier result for this key from the local state, without a proposal. This is
    safe for clients that repeat the request until they get a response."""
    found = find_prior_result(node.raft.state, SubmitJobs([], key.key, key.fingerprint))
    if isinstance(found, Rejected):
        raise problem_from_rejection(found)
    return found


async def earlier_result_if_full(
    node: NodeParts, key: IdempotencyKey, problem: ProblemError
) -> Submitted | None:
    """Returns the earlier result for this key if `problem` is about a lack of capacity."""
    return await earlier_result(node, key) if problem.code in CAPACITY_ERRORS else None


def submitted_ids(result: Submitted) -> Sequence[int]:
    """Returns the ids of a submission, in its order. An id below 1 stands for a refused unique
    key: see `Submitted`."""
    if result.ids is not None:
        return result.ids
    return range(result.first, result.first + result.count)


def unique_conflict(state: State, refused_id: int) -> ProblemError:
    """Returns the problem for an id of `submitted_ids` that is below 1."""
    detail = (
        "this unique_key is taken, by a live job or by one that ended within its unique_ttl_seconds"
    )
    if error_type := last_error_type(state, -refused_id):
        detail = stuck_holder_text(-refused_id, error_type)
    elif dead_id := -refused_id:
        detail = (
            f"Job {dead_id} has failed and keeps this unique key, because it may have had effects "
            f"that a new job would repeat. Continue it with `quorate jobs retry {dead_id}`. To "
            f"start again instead, first discard it with `quorate dlq purge {dead_id}`."
        )
    return ProblemError("conflict", detail, pointer="/unique_key")
