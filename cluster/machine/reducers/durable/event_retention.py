"""How long events stay in the backlogs of durable functions, and what happens when these are full.

An event stays for its ttl, and after that for as long as a job from before the event lives: that
job may be a function that has not reached its wait yet.

When a tenant needs room, only its own events are candidates. These events are never dropped:

* an event that a live function has not received, if the function has received that name before;
* during its ttl, an event that no function has received, if functions wait for its topic;
* during its ttl, the last event of a name (but see `reducers.workflows.handled_events`).

If no other event is left, the sender is refused. Dropping the others keeps one sleeping function
from blocking senders of events that no function asks for. The backlog remembers such a loss, and a
function that asks for the name after all gets an error instead of a sequence with a gap.
"""

from collections.abc import Callable
from functools import cache

from msgspec.structs import replace

from cluster.machine.base.command_results import Rejected
from cluster.machine.base.schedule_timing_types import key_bucket
from cluster.machine.base.tenant_row_quotas import prefix_owner
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.effects import Effects
from cluster.machine.state import State
from cluster.machine.stored.durable.rows import ROW_BYTES, Function, Wait
from cluster.machine.stored.durable.tables.event_backlogs import (
    BACKLOG_PREFIX,
    READERS_PRUNED_FROM,
    AwaitedTopics,
    Backlog,
    Backlogs,
    DroppedTopics,
)
from cluster.machine.stored.durable.tables.functions import PastEvent, PastEvents

BYTES_MAX = 128 << 20  # all backlogs together; exceeds what the last events of all names need
BYTES_SHARE = 4 << 20  # guaranteed to each tenant, whatever the others use
NAME_BYTES_MAX = 64 << 20
EVICTION_RETRY_MS = 5_000  # until a protected event is considered for eviction again
RECHECK_MIN_MS, RECHECK_MAX_MS = 60_000, 86_400_000  # for an event whose ttl has passed
EVICTIONS_PER_YIELD = 200
LOSS_REPORTED = "\n"  # key prefix in `Function.event_positions`; never part of an event name


def tenant_of(state: State, name: str) -> str:
    """Return the tenant whose storage share an event uses, or "" for no tenant."""
    row = state.tables[Backlogs].by_name.get(name)
    if row is not None:
        return row.tenant
    owner = prefix_owner(name)
    return owner if owner in state.tenant_names() else ""


# -- room ------------------------------------------------------------------------------------------


def has_room(state: State, name: str, payload_bytes: int) -> bool:
    """Return whether the event fits without dropping another one."""
    size = len(name) + payload_bytes + ROW_BYTES
    return _fits_name(state, name, size) and _fits_tenant(state, tenant_of(state, name), size)


def _fits_name(state: State, name: str, size: int) -> bool:
    row = state.tables[Backlogs].by_name.get(name)
    return row is None or row.size + size <= NAME_BYTES_MAX


def _fits_tenant(state: State, tenant: str, size: int) -> bool:
    usage = state.tables[Backlogs].usage
    return usage.has_room(state, tenant, size, limit=BYTES_MAX, share=BYTES_SHARE)


def make_room(state: State, name: str, payload_bytes: int) -> Yielding[Rejected | None]:
    """Evict stored events of the sender's tenant until a new event fits. Return the rejection if
    only events that must stay are left."""
    if has_room(state, name, payload_bytes):
        return None
    table, tenant = state.tables[Backlogs], tenant_of(state, name)
    size, oldest_job = len(name) + payload_bytes + ROW_BYTES, cache(state.tables.jobs.oldest_id)
    count = 0
    while True:
        if not _fits_name(state, name, size):
            if _is_protected(state, table.by_name[name], oldest_job):
                return Rejected.BACKLOG_FULL
            _drop_first(state, table.by_name[name])
        elif _fits_tenant(state, tenant, size):
            return None
        elif (row := table.next_evictable(tenant)) is None:
            return Rejected.BACKLOGS_FULL
        elif _is_protected(state, row, oldest_job):
            _defer_eviction(state, row)
        else:
            _drop_first(state, row)
        count += 1
        if count % EVICTIONS_PER_YIELD == 0:
            yield


def _is_protected(state: State, row: Backlog, oldest_job: Callable[[], int | None]) -> bool:
    first = row.events[0]
    if slow_reader(state, row):
        return True
    if first.expires_ms <= state.now_ms or first.number <= row.read:
        return False
    return (
        is_topic_awaited(state, row.name) and (oldest_job() or first.before_job) < first.before_job
    )


def is_topic_awaited(state: State, name: str) -> bool:
    """Return whether a function of the tenant has ever waited for an event of this topic."""
    return state.tables[AwaitedTopics].has(name, tenant_of(state, name))


def slow_reader(state: State, row: Backlog) -> int:
    """Return the id of a live function that reads this name and has not received the first kept
    event, or 0."""
    first, tables = row.events[0], state.tables
    for job_id in row.readers or ():
        function = tables.functions.find(job_id)
        if function is None or job_id >= first.before_job or job_id not in tables.jobs:
            continue
        if (function.event_positions or {}).get(row.name, 0) < first.number:
            return job_id
    return 0


def _defer_eviction(state: State, row: Backlog) -> None:
    state.tables[Backlogs].unindex(row)
    row.is_held = True
    _store(state, row)


def _drop_first(state: State, row: Backlog) -> None:
    state.tables[Backlogs].unindex(row)
    event = row.events.pop(0)
    row.size -= event.size
    if row.events and row.events[0].expires_ms < event.expires_ms:
        # The backlog, which remembers the loss, must last as long as the dropped event would have.
        row.events[0] = replace(row.events[0], expires_ms=event.expires_ms)
    row.lost, row.lost_before_job, row.is_held = event.number, event.before_job, False
    _store(state, row)


def _store(state: State, row: Backlog) -> None:
    """Index a backlog after a change and arm its timer, or delete it if it is empty."""
    table, now_ms = state.tables[Backlogs], state.now_ms
    if not row.events:
        del table.by_name[row.name]
        return
    due_ms = row.events[0].expires_ms
    row.is_overdue = due_ms <= now_ms
    if row.is_overdue:
        due_ms = now_ms + min(max(now_ms - due_ms, RECHECK_MIN_MS), RECHECK_MAX_MS)
    if row.is_held:
        due_ms = min(due_ms, now_ms + EVICTION_RETRY_MS)
    if not row.check_ms or due_ms < row.check_ms:
        row.check_ms = due_ms
        state.timers.expire_key(BACKLOG_PREFIX + row.name, due_ms)
    table.index(row)


# -- keeping and reading ---------------------------------------------------------------------------


def append_event(state: State, event: PastEvent) -> None:
    """Append an event to its backlog. The caller must have made room for it."""
    table = state.tables[Backlogs]
    row = table.by_name.get(event.name)
    if row is None:
        row = table.by_name[event.name] = Backlog(event.name, tenant_of(state, event.name), [])
    else:
        table.unindex(row)
    row.events.append(event)
    row.size += event.size
    _store(state, row)


def expire_events(state: State, name: str, due_ms: int, effects: Effects) -> None:
    """Drop the stored events of this name whose ttl has passed and that are older than every live
    job. This is a timer handler."""
    table = state.tables[Backlogs]
    row = table.by_name.get(name)
    if row is None or key_bucket(row.check_ms) != due_ms:
        return
    # Thousands of backlogs can be due in one second, and the search takes up to a millisecond.
    firing = due_ms, state.setbacks
    if table.oldest_job is None or table.oldest_job[0] != firing:
        table.oldest_job = firing, state.tables.jobs.oldest_id() or state.next_job_id
    table.unindex(row)
    expired = 0
    for event in row.events:
        if event.expires_ms > state.now_ms or event.before_job > table.oldest_job[1]:
            break
        expired += 1
        row.size -= event.size
    del row.events[:expired]
    row.check_ms, row.is_held = 0, False
    _store(state, row)


def protect_topics(state: State, wait: Wait) -> None:
    """Protect events of the topics of this wait from eviction from now on."""
    for name in wait.events:
        state.tables[AwaitedTopics].add(name, tenant_of(state, name))


def record_read(state: State, job_id: int, name: str, number: int) -> None:
    """Note that a function received this event, so that later events of the name are kept."""
    table = state.tables[Backlogs]
    row = table.by_name.get(name)
    if row is None:
        return
    readers = row.readers or {}
    if len(readers) >= row.prune_at:
        readers = {each: None for each in readers if each in state.tables.functions.by_job}
        row.prune_at = max(2 * len(readers), READERS_PRUNED_FROM)
    readers[job_id] = None
    row.readers, row.read = readers, max(row.read, number)
    if row.is_held:
        table.unindex(row)
        row.is_held = False
        _store(state, row)


def report_loss(state: State, function: Function, wait: Wait) -> bool:
    """Return whether the wait must be refused because an event for it was dropped. The refusal
    stands until somebody retries the job, which accepts the loss."""
    for name in wait.events:
        row, positions = state.tables[Backlogs].by_name.get(name), function.event_positions or {}
        if row is not None:
            is_lost = function.job_id < row.lost_before_job and positions.get(name, 0) < row.lost
        else:  # The whole backlog may have been dropped.
            before_job = state.tables[DroppedTopics].before_job(name, tenant_of(state, name))
            is_lost = function.job_id < before_job and name not in positions
        if not is_lost:
            continue
        function.event_positions = positions = dict(positions)
        if positions.setdefault(LOSS_REPORTED + name, function.restarts) == function.restarts:
            state.tables.functions.by_job[function.job_id] = function
            return True
        del positions[LOSS_REPORTED + name]
        positions[name] = 0 if row is None else row.lost
    return False


def migrate_past_events(state: State) -> None:
    """Move the events of `PastEvents` into backlogs when the cluster reaches feature level 12."""
    past_events = state.tables[PastEvents]
    for event in past_events.take_all():
        append_event(state, event)
    for job_id, function in sorted(state.tables.functions.by_job.items()):
        for wait in function.waits:
            protect_topics(state, wait)
        for name, number in (function.event_positions or {}).items():
            state.tables[AwaitedTopics].add(name, tenant_of(state, name))
            record_read(state, job_id, name, number)
