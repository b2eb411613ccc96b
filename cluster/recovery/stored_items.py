"""Copies lost work from the replayed state, and packs it into the requests that import it."""

from base64 import b64encode
from collections.abc import Iterable, Iterator
from copy import copy
from itertools import chain
from zlib import crc32

from msgspec.structs import asdict, replace

from cluster.machine import views
from cluster.machine.base.cold_values import encode_with_values
from cluster.machine.reducers.cells import directory
from cluster.machine.reducers.imports.decisions import key_owner
from cluster.machine.reducers.jobs.checkpoints import checkpoint_of
from cluster.machine.reducers.jobs.ending.side_data_for_history import needs_of
from cluster.machine.reducers.locks.retention import holder_to_recover
from cluster.machine.reducers.splits.cross_tenant_references import queue_of
from cluster.machine.stored.durable.rows import Function
from cluster.machine.stored.imports.commands import (
    ITEMS_MAX,
    ImportLost,
    ImportSignals,
    Item,
    Origin,
    Predecessor,
    StoredJob,
    StoredMessage,
    StoredWorkflow,
)
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.commands import IN_ORDER_POLICIES
from cluster.machine.stored.jobs.dead_letter_rows import DeadJob, encode_dead_letters
from cluster.machine.stored.jobs.rows import Attempt, Needs
from cluster.machine.stored.jobs.tables.links import CALLBACKS
from cluster.machine.stored.workflows.rows import RUNNING, Step, Workflow
from cluster.machine.tables import Job, JobExtra
from cluster.recovery.lost_signals import importable_signals
from cluster.recovery.tail import Tail
from cluster.services.nodes.lost_work_import import Source
from quorate.wire.parsing.encoded_attributes import have_different_senders

PART_BYTES = 512 << 10
REQUESTS_PER_JOB_MAX = 1_000
PREDECESSORS_MAX = 2  # With debouncing, one job runs and one waits.
RERUN_STATES = (lifecycle.COMPLETED, lifecycle.FAILED)  # Nobody wants cancelled work back.


def stored_items(tail: Tail, *, with_finished: bool) -> list[Item]:
    """Return the lost work in the order of its ids. With `with_finished`, the jobs and workflows
    that users submitted and that have finished are reset, so that they run again."""
    state, items = tail.state, list[Item](tail.messages)
    cancelled = {
        each.job.extra.unique_key: (job_id, crc32(bytes(each.job.payload)))
        for job_id, each in tail.finished.items()
        if job_id not in tail.lost and each.job.extra and each.job.state == lifecycle.CANCELLED
    }
    predecessors, last_ids = _replicated_predecessors(tail), _last_to_run(tail)
    for lost_id, creation in tail.lost.items():
        may_rerun = with_finished and not creation.parent_id
        origin = Origin(lost_id, "", creation.request_key, creation.position, creation.parent_id)
        if (flow := tail.workflows.get(lost_id)) is not None:
            origin = replace(origin, queue=flow.plans[0].spec.queue)
            items.append(_stored_workflow(tail, origin, flow, may_rerun=may_rerun))
        elif (job := tail.job(lost_id)) is not None:
            origin = replace(origin, queue=job.spec_row.spec.queue)
            items.append(item := _stored_job(tail, origin, job, may_rerun=may_rerun))
            item.on_conflict, item.is_recipient = creation.on_conflict, creation.is_recipient
            if job.extra is not None and (key := job.extra.unique_key):
                item.replaces, is_last = cancelled.get(key), last_ids.get(key) == job.id
                is_ordered = item.is_replaceable or item.on_conflict in IN_ORDER_POLICIES
                will_run = item.is_rerun or not lifecycle.is_finished(job.state)
                if is_ordered and (is_last or will_run):
                    before = predecessors.get(key, [])[-PREDECESSORS_MAX:]
                    item.follows = [each for each in before if _shares_key(tail, job, each.id)]
                item.other_keys = [*filter(None, creation.other_keys)][-REQUESTS_PER_JOB_MAX:]
                if is_last or views.key_holder(state, key) == job.id:
                    item.overwritten = tail.submissions[key][-REQUESTS_PER_JOB_MAX:]
                elif job.state == lifecycle.CANCELLED and item.other_keys:
                    own = {*item.other_keys}
                    item.overwritten = [each for each in tail.submissions[key] if each[0] in own]
    # If a split in the tail has moved a tenant, the new cell has all of its work.
    here = (None, directory.own_cell(state))
    kept = (item for item in items if directory.owner_of(state, item.origin.queue) in here)
    return sorted(kept, key=_import_order)


def _import_order(item: Item) -> tuple[int, int]:
    """A message that has moved to a later job is imported after that job."""
    if isinstance(item, StoredMessage):
        return max(item.origin.id, item.job_id), item.origin.id
    return item.origin.id, 0


def _shares_key(tail: Tail, job: Job, earlier_id: int) -> bool:
    """In a shared queue, a stored key passes from one tenant to another when it is free."""
    earlier = tail.job(earlier_id) or job
    return not have_different_senders(job.spec_row.spec.tags, earlier.spec_row.spec.tags)


def _last_to_run(tail: Tail) -> dict[str, int]:
    """Return the last lost job of each unique key that has run or will run."""
    return {
        job.extra.unique_key: job.id
        for job in filter(None, map(tail.job, tail.lost))
        if job.extra is not None and (job.attempt or not lifecycle.is_finished(job.state))
    }


def _replicated_predecessors(tail: Tail) -> dict[str, list[Predecessor]]:
    """Return the replicated jobs of each unique key that were unfinished at the cut."""
    tables, found = tail.state.tables, dict[str, list[Predecessor]]()
    ids = {*tail.finished, *map(tables.dependents.predecessor, tail.lost)}
    for job in filter(None, map(tail.job, sorted(ids - tail.recreated - tail.lost.keys()))):
        if job.extra is None or not job.extra.unique_key:
            continue
        function = tables.functions.find(job.id) or tail.journals.get(job.id)
        is_edited = job.id in tail.edited or (function and function.restarts)
        checksum = None if is_edited else crc32(bytes(job.payload).strip())
        is_needed = function is not None or job.id in tail.recreators
        predecessor = Predecessor(
            job.id, checksum, lifecycle.is_finished(job.state) and not is_needed
        )
        found.setdefault(job.extra.unique_key, []).append(predecessor)
    return found


def _stored_workflow(
    tail: Tail, origin: Origin, flow: Workflow, *, may_rerun: bool
) -> StoredWorkflow:
    if flow.state not in RERUN_STATES or not may_rerun:
        table = tail.state.tables.workflows
        if flow.id not in table.by_id:  # The old primary has evicted it, with its items' results.
            flow = replace(flow, steps=[replace(step, keeps_items=False) for step in flow.steps])
        pages = table.results.pages_of(flow.id)
        return StoredWorkflow(origin, flow, results=[*pages])
    unstarted = replace(
        flow,
        steps=[Step() for _ in flow.plans],
        state=RUNNING,
        ended_ms=0,
        cancelled=None,
        undoes=False,
        completions=0,
    )
    return StoredWorkflow(origin, unstarted, is_rerun=True)


def _stored_job(tail: Tail, origin: Origin, job: Job, *, may_rerun: bool) -> StoredJob:
    tables = tail.state.tables
    end = tail.finished[job.id] if lifecycle.is_finished(job.state) else None
    is_rerun = may_rerun and job.state in RERUN_STATES
    letter = DeadJob(_waiting_row(tail, job), 0, "", "")
    if end is not None and not is_rerun:
        letter = DeadJob(job, end.finished_ms, end.error_type, end.error_message, end.log)
    item = StoredJob(origin, encode_dead_letters([letter]), is_rerun=is_rerun)
    needs = needs_of(tables, job.id) if end is None else end.needs
    if needs is not None:
        item.needs = needs if isinstance(needs, Needs) else Needs(keys=needs.keys)
    item.needs = replace(
        item.needs, notes=tables.job_notes.of(job.id) if end is None else end.notes
    )
    function = tables.functions.find(job.id) or (None if end is None else tail.journals.get(job.id))
    if is_rerun:
        if function is not None:
            tables.mailboxes.rewind(job.id, function.records, [False] * len(function.records))
    else:
        item.function = function and _with_known_events(function, tail.last_event_number)
        item.holder = holder_to_recover(tail.state, job) if end is None else None
        _add_progress(tail, item, is_blocked=job.run_at_ms == lifecycle.BLOCKED_DUE_MS)
    item.mailbox = tables.mailboxes.by_job.get(job.id)
    if end is not None and not is_rerun:
        item.output = end.output
        item.output_types = end.output_types
        record = job.extra and tables.uniques.get(job.extra.unique_key)
        item.key_expires_ms = record.expires_ms if record and record.job_id == job.id else 0
    return item


def _waiting_row(tail: Tail, job: Job) -> Job:
    """Return the row with which a job waits for its next attempt."""
    if job.state < lifecycle.RUNNING:
        return job
    extra, now_ms = copy(job.extra) or JobExtra(), tail.state.now_ms
    row = replace(job, state=lifecycle.READY, extra=extra)
    if job.state == lifecycle.RUNNING:
        ended = Attempt(job.attempt, job.worker_id, job.started_ms, now_ms, "released")
        extra.attempts = [*(extra.attempts or ()), ended]
    else:
        row.failures = extra.expires_at_ms = 0
        extra.deadline_ms = extra.deadline_ms and now_ms + extra.deadline_ms - job.created_ms
    return row


def _with_known_events(function: Function, last_number: int) -> Function:
    """The new primary reuses the numbers of lost events, and the function must not skip them."""
    if function.event_positions is None:
        return function
    positions = {
        name: min(number, last_number) if name.isprintable() else number
        for name, number in function.event_positions.items()
    }
    return replace(function, event_positions=positions)


def _add_progress(tail: Tail, item: StoredJob, *, is_blocked: bool) -> None:
    tables, job_id = tail.state.tables, item.origin.id
    if queue_of(tables, job_id) is None:
        return
    item.waits_for = tables.dependents.of(job_id) if is_blocked else None
    item.spent = tables.spending.get(job_id)
    item.declaration = tables.functions.declarations.by_job.get(job_id)
    item.checkpoint = checkpoint_of(tail.state, job_id)
    if (caller := tables.callers.find(job_id)) is not None:
        item.calls = caller.calls
    waits = () if item.function is None else item.function.waits
    item.questions = [tables.functions.questions.open[w.question] for w in waits if w.question]
    for watcher in tables.watched.of(job_id):
        if watcher.kind == CALLBACKS:
            item.callbacks = tables.callbacks.get(watcher.id)


def signal_commands(tail: Tail) -> Iterator[ImportSignals]:
    """Return the commands that go before those of the items: see `lost_signals`."""
    for signals in _parts(importable_signals(tail)):
        empty = _command(tail, [], {signal.owner for signal in signals})
        yield ImportSignals(**asdict(empty), signals=signals)


def import_commands(tail: Tail, items: Iterable[Item]) -> Iterator[ImportLost]:
    for part in _parts(items):
        yield _command(tail, part, {key_owner(item.origin.queue) for item in part})


def _parts[T](items: Iterable[T]) -> Iterator[list[T]]:
    """Divide the items among commands. A large item gets its own, so that it fails alone."""
    part, size = list[T](), 0
    for item in items:
        item_size = len(encode_with_values(item))
        if part and (len(part) == ITEMS_MAX or size + item_size > PART_BYTES):
            yield part
            part, size = [], 0
        part.append(item)
        size += item_size
    if part:
        yield part


def _request_keys(item: Item) -> Iterator[str]:
    yield item.origin.request_key
    if isinstance(item, StoredJob):
        yield from item.other_keys
        yield from (key for key, _ in item.overwritten)


def _command(tail: Tail, items: list[Item], tenants: set[str]) -> ImportLost:
    tables, owners = tail.state.tables, sorted(tenants)
    return ImportLost(
        items=items,
        first_lost_id=tail.first_id,
        cut_ms=tail.first_ms,
        lost_ms=tail.state.now_ms,
        requests={key: tail.requests[key] for item in items for key in _request_keys(item) if key},
        tenants=tuple(owner for owner in owners if owner in tail.state.tenant_names()),
        payload_keys=tuple(row for row in map(tables.payload_keys.find, owners) if row is not None),
    )


def import_parts(
    tail: Tail, items: Iterable[Item], incarnation: str
) -> Iterator[dict[str, object]]:
    """Yield the `data` of each request, with the `ids` of its items."""
    source = Source.of(tail.state, incarnation)
    for command in chain(signal_commands(tail), import_commands(tail, items)):
        data = b64encode(encode_with_values((source, command))).decode()
        if isinstance(command, ImportSignals):
            yield {"ids": [each.id for each in command.signals], "data": data, "signals": True}
        else:
            yield {"ids": [str(item.origin.id) for item in command.items], "data": data}
