"""Submits the jobs that arrived on a fast connection, with the functions of the ordinary route but
without aiohttp. Whatever has to wait for the history or for a quota is left to that route."""

import asyncio
from collections.abc import Sequence
from operator import attrgetter
from typing import cast

from msgspec.structs import replace

from cluster.actors.node_parts import NodeParts
from cluster.actors.proposals.submission_merging import is_mergeable
from cluster.api.http.minimal_http import SubmissionHead
from cluster.api.jobs.batch_body import decode_batch
from cluster.machine.base.command_results import Rejected, Submitted
from cluster.machine.base.yielding_generators import run_if_no_yield, run_to_end
from cluster.machine.commands import JobGroup, SubmitJobs
from cluster.machine.stored.cells.tables import HOME
from cluster.machine.stored.jobs.commands import SingleJob
from cluster.machine.stored.jobs.rows import KeySet
from cluster.services.access.key_namespaces import stored_request_key
from cluster.services.access.principals import Principal
from cluster.services.access.queue_scope import is_any_elsewhere
from cluster.services.base.errors import ProblemError
from cluster.services.base.parameters import BODY_BYTES_MAX
from cluster.services.jobs.admission import admit, count_by_queue, quotas_of
from cluster.services.jobs.attach_keys_and_metadata import key_and_note_commands
from cluster.services.jobs.batches import GroupedBatch
from cluster.services.jobs.declared_task_defaults import (
    given_options,
    has_declarations,
    sets_retries,
    spec_with_defaults,
    variants_for_unique_key,
)
from cluster.services.jobs.description_and_metadata import KeysAndNotes
from cluster.services.jobs.dropped_fields import dropped_fields
from cluster.services.jobs.request_to_job_groups import group_jobs
from cluster.services.jobs.shard_placement import Shards
from cluster.services.jobs.submission import fingerprint_of
from cluster.services.jobs.submission_warnings import warnings_of
from cluster.services.jobs.uncontested_keys import uncontested_keys
from quorate.wire.parsing.stored_secret_references import EXPLICIT_SECRET
from quorate.wire.shard_rules import IN_HOME

type Submitting = asyncio.Future[Submitted | Rejected]

HETEROGENEOUS_BYTES_MAX = 64 << 10  # A larger body takes the fast path only if it groups quickly.
UNIQUE_JOBS_MAX = 200  # The ordinary route checks more unique keys than this faster.
_unique_key_of = attrgetter("unique_key")
_queue_of = attrgetter("spec.queue")


def store_keys(
    node: NodeParts, principal: Principal, options: JobGroup, jobs: Sequence[SingleJob]
) -> bool:
    """Puts the unique keys and idempotency keys of one plan's jobs into their stored form. Returns
    False, and changes nothing, if only the ordinary route can do so for one of the jobs."""
    if jobs[0].unique_key:
        stored = uncontested_keys(node, principal, options, [*map(_unique_key_of, jobs)])
        if stored is None:
            return False
        for job, key in zip(jobs, stored, strict=True):
            job.unique_key = key
    if principal.queues or node.raft.state.tables.keys.limited:
        queues = (options.spec.queue,)
        for job in jobs:
            if key := job.request_key:
                job.request_key = stored_request_key(node, key, job.fingerprint, queues)
    return True


def read_batch(node: NodeParts, principal: Principal, body: bytes) -> GroupedBatch | None:
    """Parses a batch, and puts its unique keys into their stored form. Returns None or raises if
    the ordinary route must handle it: the body is too long, or a job is invalid, is linked to other
    jobs or has requirements of workers."""
    settings = node.settings
    if len(body) > settings.request_max_bytes:
        return None
    if body.find(EXPLICIT_SECRET) >= 0 or 0 in body[:4]:  # see `http.secret_references_in_body`
        return None
    items, pointer = run_to_end(
        decode_batch(body, None, BODY_BYTES_MAX + settings.payload_max_bytes)
    )
    grouping = group_jobs(items, node.clock.now_ms(), settings)
    grouped = (
        run_to_end(grouping) if len(body) <= HETEROGENEOUS_BYTES_MAX else run_if_no_yield(grouping)
    )
    if grouped is None or grouped.errors or not grouped.groups:
        return None
    if grouped.keys and _keys_need_ordinary_route(node, grouped):
        return None
    has_defaults = has_declarations(node) or sets_retries(grouped.heads)
    if has_defaults and not _fill_defaults(node, grouped):
        return None
    for head in grouped.heads if node.raft.state.tables.applications.by_name else ():
        if not head.contract and warnings_of(node, head):
            return None
    for group in grouped.groups:
        if type(group) is not JobGroup or _has_dropped_field(node, group):
            return None
        if keys := group.unique_keys:
            if pointer or len(grouped.accepted) > UNIQUE_JOBS_MAX:
                return None
            if (stored := uncontested_keys(node, principal, group, keys)) is None:
                return None
            keys[:] = stored
    return grouped


def _keys_need_ordinary_route(node: NodeParts, batch: GroupedBatch) -> bool:
    if KeySet in map(type, batch.keys.values()):
        return True  # The response may need warnings.
    if node.cells is None:
        return False
    names: set[str] = set()
    for each in batch.keys.values():
        keys = each.keys if isinstance(each, KeysAndNotes) else each
        if isinstance(keys, KeySet):
            names.update(key.name for key in keys.keys)
        elif keys:
            names.update(keys)
    return is_any_elsewhere(node, names)


def _has_dropped_field(node: NodeParts, group: JobGroup) -> bool:
    if group.spec.contract:
        return False
    dropped = dropped_fields(node, group.spec.name, group.spec.queue)
    return bool(dropped and dropped.search(b",".join(group.payloads)))


def _fill_defaults(node: NodeParts, batch: GroupedBatch) -> bool:
    """Fills in the options that the jobs' tasks declare. Returns False if only the ordinary route
    can do so. Raises DataKeyMissing."""
    shards = Shards.of(node)
    checks_home_tasks = shards is not None and (shards.own_cell != HOME or bool(batch.keys))
    for position, (group, head) in enumerate(zip(batch.groups, batch.heads, strict=True)):
        if checks_home_tasks and shards and shards.of_request(head).placement == IN_HOME:
            return False
        spec = spec_with_defaults(node, group.spec, given_options(head))
        if spec is None or (group.unique_keys and variants_for_unique_key(node, head)):
            return False
        batch.groups[position] = replace(group, spec=spec)
    return True


def submit_batch(
    node: NodeParts, head: SubmissionHead, body: bytes, batch: GroupedBatch
) -> Submitting:
    """Admits and proposes the jobs, and returns a future for the result. If this function raises an
    exception, nothing was submitted."""
    jobs_by_queue = count_by_queue(batch.groups)
    admit(node, jobs_by_queue)
    quotas = quotas_of(node, sum(jobs_by_queue.values()), jobs_by_queue)
    if not quotas:
        return _propose(node, head, body, batch)
    # The ordinary route waits for the quota.
    if not node.quota_reservations.try_reserve(quotas):
        raise ProblemError(
            "quota_exceeded", "concurrent submissions have reserved the remaining quota; try again"
        )
    try:
        future = _propose(node, head, body, batch)
    except BaseException:
        node.quota_reservations.end(quotas)
        raise
    future.add_done_callback(lambda _: node.quota_reservations.end(quotas))
    return future


def _propose(node: NodeParts, head: SubmissionHead, body: bytes, batch: GroupedBatch) -> Submitting:
    groups, key = batch.groups, head.request_key
    if not (key or batch.keys) and len(groups) == 1 and is_mergeable(groups[0]):
        return node.submissions.submit(groups[0])
    command, attachments = SubmitJobs(groups), []
    if batch.keys:
        extras = [*map(batch.keys.get, batch.accepted)]
        attachments = run_to_end(key_and_note_commands(extras))
    if key:
        fingerprint = fingerprint_of(f"POST {head.path}", body)
        ttl_ms = head.key_ttl_ms(node.settings.idempotency_ttl_seconds)
        key = stored_request_key(node, key, fingerprint, map(_queue_of, groups))
        command = SubmitJobs(groups, key, fingerprint, ttl_ms)
    return cast("Submitting", node.submissions.submit_command(command, *attachments))
