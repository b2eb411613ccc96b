"""Compares lost work with what has happened since the failover, including finished jobs, which only
the history knows.

Before an import, `find_successor` finds the newer job to which a lost job yields. After an import,
`remaining_conflict` describes what the import could not put right.
"""

from contextlib import suppress
from zlib import crc32

from cluster.actors.node_parts import NodeParts
from cluster.machine import views
from cluster.machine.reducers.imports import receipts
from cluster.machine.reducers.jobs.key_and_date_filter import END_MS, KeysAndDates
from cluster.machine.reducers.jobs.keys.unique_and_idempotency_keys import form_in_use
from cluster.machine.state import State
from cluster.machine.stored.imports.commands import (
    ImportLost,
    Item,
    Origin,
    StoredJob,
    StoredMessage,
)
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.services.base.errors import ProblemError
from cluster.services.jobs.lookup_and_listing import find_job_on_any_node, list_jobs_page
from quorate.wire.parsing.encoded_attributes import (
    parse_unique_key,
    sender_in,
    without_private_scope,
)

CLOCK_SKEW_MS = 3_600_000  # between the regions
PAGE_JOBS = 100


async def find_successor(node: NodeParts, command: ImportLost, item: StoredJob) -> int | None:
    """Return the job of a newer submission that would have replaced this job, or 0 if there is
    none. Return None if the history may have dropped such a job."""
    state, job = node.raft.state, item.letter().job
    if not item.is_replaceable or job.extra is None or not (key := job.extra.unique_key):
        return 0
    # The holder comes first, because it may finish and release the key during the search.
    holder_id = views.key_holder(state, form_in_use(state, item.origin.queue, key))
    if receipts.is_newer(state, command, holder_id):
        return holder_id
    found = (
        await _finished_successor(node, command, job.spec_row.spec, key)
        or receipts.resubmitted_as(state, command, item)
        or await _edited_predecessor(node, item)
    )
    return found or (0 if _has_history(node, item.origin.queue, command.cut_ms) else None)


async def _finished_successor(node: NodeParts, command: ImportLost, spec: JobSpec, key: str) -> int:
    """A key without a queue's scope covers all queues of its owner: see `unique_key_scoping`."""
    owner_of = node.data_keys.owner_of
    usual = without_private_scope(spec.queue, tenant := sender_in(spec.tags), key)
    senders = (tenant, "") if usual == key else (tenant,)
    parts = parse_unique_key(usual, spec.queue)
    wanted = KeysAndDates(parts.key, finished=(max(command.cut_ms - CLOCK_SKEW_MS, 0), END_MS))
    job_filter = views.JobFilter(queue=parts.scope, name=spec.name, keys_and_dates=wanted)
    before_id = 0
    while True:
        page, before_id = await list_jobs_page(node, job_filter, before_id, PAGE_JOBS)
        for view in page:
            if tenant and sender_in(view.spec.tags) not in senders:
                continue
            shares_key = view.spec.queue == spec.queue or (
                view.unique_key == key and owner_of(view.spec.queue) == owner_of(spec.queue)
            )
            if shares_key and receipts.is_newer(node.raft.state, command, view.id):
                return view.id
        if before_id <= command.first_lost_id:
            return 0


async def _edited_predecessor(node: NodeParts, item: StoredJob) -> int:
    for each in item.follows:
        view = None if each.checksum is None else await _find(node, each.id)
        if view is not None and view.payload and crc32(view.payload.strip()) != each.checksum:
            return view.id
    return 0


def _has_history(node: NodeParts, queue: str, since_ms: int) -> bool:
    """Return whether the history has all jobs of this queue that have completed since then."""
    history, retention = node.history, node.history.pruner.retention
    if 0 < retention.duration_ms(queue, "completed") <= node.raft.state.now_ms - since_ms:
        return False
    return max(*history.pruner.dropped, *(gap.until_ms for gap in history.gaps)) < since_ms


async def remaining_conflict(
    node: NodeParts, command: ImportLost, item: Item, imported_as: int
) -> str | None:
    """Describe work that takes effect twice or out of order in spite of the item's import."""
    state, is_superseded = node.raft.state, imported_as != item.origin.id
    if isinstance(item, StoredMessage):
        if is_superseded and _has_two_recipients(state, command, item):
            return f"its sender has repeated it as {imported_as}, so two jobs have got the message"
        return None
    if is_superseded:
        return None
    if isinstance(item, StoredJob):
        return await _job_conflict(node, command, item)
    flow = state.tables.workflows.by_id.get(new_id := _repeat(state, command, item.origin))
    if new_id and (flow is None or flow.state != lifecycle.CANCELLED):
        return f"it had ended, and a repeated request has started it again as {new_id}"
    return None


def _has_two_recipients(state: State, command: ImportLost, item: StoredMessage) -> bool:
    if item.is_job_lost:
        return receipts.imported_as(state, item.job_id) == item.job_id
    return bool(_repeat(state, command, Origin(item.job_id, "", item.origin.request_key)))


async def _job_conflict(node: NodeParts, command: ImportLost, item: StoredJob) -> str | None:
    if not lifecycle.is_finished(item.letter().job.state):
        return None
    for origin in (item.origin, *item.overwritten_requests()):
        new_id = _repeat(node.raft.state, command, origin)
        if new_id and await _may_run(node, new_id):
            return (
                f"it had ended, and a client has repeated an outdated request as job {new_id}; "
                "cancel that job, or correct its effects"
            )
    stale = [each.id for each in item.follows if await _may_run(node, each.id)]
    if not stale:
        return None
    newer_id = await find_successor(node, command, item)
    if newer_id and await _may_run(node, newer_id):
        return None
    return (
        f"it had ended, and the older job {stale[-1]} with its unique key runs after it; "
        "submit the newer payload again"
    )


def _repeat(state: State, command: ImportLost, origin: Origin) -> int:
    """Like `repeated_as`, but ignores the idempotency keys that an import has restored."""
    new_id = receipts.repeated_as(state, command, origin)
    return 0 if receipts.imported_as(state, new_id) else new_id


async def _may_run(node: NodeParts, job_id: int) -> bool:
    """Return False only for a job that is known to have ended without an attempt."""
    view = await _find(node, job_id)
    return view is None or view.attempt > 0 or not lifecycle.is_finished(view.state)


async def _find(node: NodeParts, job_id: int) -> views.JobView | None:
    with suppress(ProblemError):
        return await find_job_on_any_node(node, job_id)
    return None
