"""Reads the saved steps of a durable function, to describe what it waits for and to find the point
from which a retry or clone runs again."""

import asyncio
from collections.abc import Container, Iterator, Sequence
from contextlib import suppress
from shlex import quote
from typing import Any

import msgspec
from msgspec.structs import replace

from cluster.actors.durable_step_backpressure import ADVICE
from cluster.actors.history.cluster_reads import (
    HistoryRead,
    read_history,
)
from cluster.actors.node_parts import NodeParts
from cluster.actors.payloads.tenant_key_cache import DataKeyMissing, tenant_of
from cluster.history import HistoryError
from cluster.history.step_journals import OmittedValue
from cluster.machine.base.command_results import Rejected
from cluster.machine.reducers.journals.steps_kept_on_retry import (
    has_unfinished_undo,
    is_completed_undo,
    is_key_use,
    is_lasting,
    plan_trim,
    spent_random_values,
)
from cluster.machine.reducers.mailboxes.delivery import is_receive
from cluster.machine.stored.durable.commands import AdvanceFunctions, Begin
from cluster.machine.stored.durable.rows import (
    COMPLETED,
    ENDED,
    LASTING_MARK,
    SLEPT,
    TRIED,
    UNDOABLE_MARK,
    UNDONE_MARK,
    Function,
    Record,
    UnusedUndo,
)
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.mailboxes.tables import TOPIC_PREFIX
from cluster.machine.views import JobView
from cluster.services.access.decryption import decrypt_payload
from cluster.services.access.principals import PRINCIPAL
from cluster.services.access.tenant_name_prefixes import without_tenant
from cluster.services.base.errors import ProblemError, problem_from_rejection
from cluster.services.base.name_validation import validation_error
from cluster.services.base.times import time_field, time_text
from cluster.state_memory.spilling import load_spilled
from quorate.wire import decoders
from quorate.wire.durable import STEP_BYTES_MAX, UNDO, name_text
from quorate.wire.durable_values import (
    ADDED,
    ARGUMENTS,
    HAS_UNDO,
    JOB_NOTES,
    RENAMED,
    FunctionDecision,
)
from quorate.wire.jobs import TimelineEvent

NAMES_REPORTED_MAX = 20
WAITS_REPORTED_MAX = 10
NO_ROOM_MESSAGE = f"the cluster is short of room for step results. {ADVICE}"
# This record makes a clone bind its new payload, in place of the arguments of its original.
NO_ARGUMENTS = Record(
    msgspec.json.encode([ARGUMENTS, ADDED]),
    COMPLETED,
    msgspec.json.encode(FunctionDecision(ADDED, ARGUMENTS)),
    event_number=LASTING_MARK,
)


class Rename(FunctionDecision):
    """The decision that the call `of` had the name `source` in an earlier release."""

    source: Any = None


def decode_step_name(name: bytes) -> Any:
    """Decodes the name of a step. Earlier releases saved names such as 1e999, which are shown as
    text."""
    try:
        return msgspec.json.decode(name)
    except msgspec.DecodeError:
        return name.decode(errors="replace")


async def find_step_journal(
    node: NodeParts, view: JobView, wanted: Container[int] = ()
) -> Function | None:
    """Returns a job's saved steps and waits, from the state or else from the history. Read the
    values of its records through `load_records`."""
    row = node.raft.state.tables.functions.find(view.id)
    if row is None and lifecycle.is_finished(view.state):
        row = await node.history.step_journals.find(view.id, wanted)
        if row is None:
            stored = (await read_history(node, HistoryRead("steps", view.id))).steps
            row = None if stored is None else await asyncio.to_thread(stored.function, wanted)
    return row


async def load_records(node: NodeParts, view: JobView, records: Sequence[Record]) -> list[Record]:
    """Returns these records of a job with their values in memory. Raises HistoryError."""
    values: list[object] = [record.value for record in records]
    omitted = {
        value.position: index
        for index, value in enumerate(values)
        if isinstance(value, OmittedValue)
    }
    loaded = [*records]
    if omitted:
        row = await find_step_journal(node, view, omitted) or Function(view.id)
        stored = dict(enumerate(row.records))
        for position, index in omitted.items():
            record = stored.get(position)
            if record is None or replace(record, value=values[index]) != records[index]:
                raise HistoryError("the job's steps have changed while they were read; try again")
            loaded[index] = record
    return await load_spilled(loaded)


def records_before_step(node: NodeParts, row: Function | None, wanted: Any) -> int:
    """Returns how many records had been saved when the step `wanted` began. The step is given by
    its name or its display text. Raises ProblemError, listing the existing names, if not found."""
    records = row.records if row is not None else ()
    names = [decode_step_name(decrypt_payload(node, record.name)) for record in records]
    texts = [name_text(name) for name in names]
    matches = [n for n, name in enumerate(names) if name == wanted and type(name) is type(wanted)]
    matches = matches or [n for n, text in enumerate(texts) if text == wanted]
    matches = [n for n in matches if not is_key_use(records[n])] or matches[-1:]
    if matches:
        return min(len(records), *(records[n].began for n in matches))
    detail = "the job has saved no steps"
    if texts and PRINCIPAL.get().sees_payloads:
        distinct_names = [*dict.fromkeys(t for t in texts if t not in map(name_text, JOB_NOTES))]
        more = ", ..." if len(distinct_names) > NAMES_REPORTED_MAX else ""
        detail = f"its steps are: {', '.join(distinct_names[:NAMES_REPORTED_MAX])}{more}"
    elif texts:
        detail = "step names are shown only to API keys that may see payloads"
    raise validation_error(
        "/from_step", f"no step of this job is named {name_text(wanted)!r:.200}; {detail}"
    )


async def copy_steps_command(
    node: NodeParts, view: JobView, step: Any, queue: str, *, has_new_payload: bool
) -> AdvanceFunctions:
    """Builds the command that gives a clone in `queue` the records of the job `view` from before
    `step`. Raises ProblemError."""
    row = await find_step_journal(node, view)
    record_count = records_before_step(node, row, step)
    if row is not None and has_unfinished_undo(row):
        raise ProblemError(
            "not_retryable",
            f"An undo of job {view.id} is unfinished, so a copy cannot build on its steps. Finish "
            f"the undos first with `quorate jobs retry {view.id}`, or clone the whole job.",
        )
    callers = node.raft.state.tables.callers
    if view.state == lifecycle.FAILED and callers.stopping_calls(view.id):
        raise problem_from_rejection(Rejected.CALLS_STOPPING)  # Its undos have yet to start.
    records = row.records if row is not None else ()
    marked = _with_undone_calls(view, records)
    if values := spent_random_values(Function(view.id, marked), record_count):
        name = quote(_step_display_name(node, records[values[0]].name))
        raise ProblemError(
            "not_retryable",
            f"Job {view.id} has undone work that may have used a random value as its idempotency "
            f"key. A copy needs a new value: use `quorate jobs clone {view.id} --from {name}`.",
        )
    if row is not None and (cancellation := row.cancellation()) is not None:
        record_count = min(record_count, records.index(cancellation))
    while record_count and _precedes_a_result(node, records[record_count - 1]):
        record_count -= 1
    # An undone step runs again, even if it comes before `step`.
    later = (each for each in records[record_count:] if is_completed_undo(each) or is_lasting(each))
    copied_records = (*records[:record_count], *later)
    if sum(record.size for record in copied_records) > STEP_BYTES_MAX:
        detail = (
            f"the results before this step have more than {STEP_BYTES_MAX} bytes: clone the "
            "job without from_step"
        )
        raise validation_error("/from_step", detail)
    if tenant_of(queue) != tenant_of(view.spec.queue):
        raise validation_error(
            "/queue",
            "saved steps cannot be copied to another tenant; choose a queue of the same tenant",
        )
    loaded = await load_records(node, view, copied_records)
    taken_over = tuple(replace(each, attempt=0) for each in _with_undone_calls(view, loaded))
    if has_new_payload:
        taken_over += (NO_ARGUMENTS,)
    names = {each.name for each in taken_over}
    undos = tuple(each for each in _unused_undos(node, view, row) if each.wait.name in names)
    trim = plan_trim(node.raft.state, Function(0, taken_over), len(taken_over))
    return AdvanceFunctions(
        0, [Begin(job_id=0, attempt=0, number=0, records=taken_over, undos=undos, trim=trim)]
    )


def _unused_undos(node: NodeParts, view: JobView, row: Function | None) -> Sequence[UnusedUndo]:
    """An unfinished job keeps its undos, because it may yet run them. A dead letter has unused
    undos only for calls that were retried by hand."""
    if row is None:
        return ()
    if view.state == lifecycle.FAILED:
        return node.raft.state.tables.callers.unused_undos(view.id)
    return row.unused_undos if view.state == lifecycle.COMPLETED else ()


def _with_undone_calls(view: JobView, records: Sequence[Record]) -> tuple[Record, ...]:
    """The journal of a cancelled job has ended before the undos of its calls could be marked."""
    if view.state != lifecycle.CANCELLED:
        return tuple(records)
    return tuple(
        replace(each, event_number=UNDONE_MARK)
        if each.kind == ENDED and each.event_number == UNDOABLE_MARK
        else each
        for each in records
    )


def _precedes_a_result(node: NodeParts, record: Record) -> bool:
    """Returns whether this is one of the notes with which a step begins."""
    if not record.is_note:
        return False
    name = decode_step_name(decrypt_payload(node, record.name))
    return is_key_use(record) or is_lasting(record) or name[-1] == HAS_UNDO


async def other_names(node: NodeParts, job_id: int, name: bytes) -> tuple[bytes, ...]:
    """Returns the names that a call of a retried function has had before or after a rename."""
    row = node.raft.state.tables.functions.find(job_id)
    if row is None or not row.restarts:
        return ()
    notes = [each for each in row.records if each.is_note and not is_key_use(each)]
    renames = [
        each for each in notes if decode_step_name(decrypt_payload(node, each.name))[-1] == RENAMED
    ]
    pairs = []
    for record in await load_spilled(renames):
        value = decrypt_payload(node, bytes(record.value))
        with suppress(msgspec.DecodeError):  # Any worker may save a record of this name.
            rename = decoders.decode(value, type=Rename)
            pairs.append((msgspec.json.encode(rename.of), msgspec.json.encode(rename.source)))
    found = [name]
    for known in found:
        linked = {each for pair in pairs if known in pair for each in pair}
        found += sorted(linked.difference(found))
    return tuple(found[1:])


def is_suspended_for_capacity(view: JobView) -> bool:
    """Returns whether a durable function is suspended until there is space for step results. That
    is the only case in which an attempt ends without leaving a record.
    """
    if view.state != lifecycle.RETRYING or view.is_away or view.error_type:
        return False
    return all(each.number != view.attempt for each in view.attempts or ())


def describe_cancellation(node: NodeParts, view: JobView) -> str:
    """Explains why a cancelled function has not ended, or returns "" for any other job."""
    row = node.raft.state.tables.functions.find(view.id)
    if row is None or (record := row.cancellation()) is None:
        return ""
    cause = "passed its total timeout" if record.event_number else "was cancelled"
    if record.event:
        cause = f"has failed ({record.event})"
    stage = "waits for a worker to run" if view.state == lifecycle.READY else "ends after"
    return (
        f"it {cause} and {stage} its clean-up steps; to skip them, run `quorate jobs cancel "
        f"{view.id} --no-clean-up`"
    )


def describe_waits(node: NodeParts, view: JobView) -> Iterator[tuple[str, int]]:
    """Yields a description and a deadline (0 if none) for each thing that a function waits for."""
    functions, now_ms = node.raft.state.tables.functions, node.raft.now_ms
    row = functions.find(view.id)
    is_running, level = view.state == lifecycle.RUNNING, node.raft.state.level
    if node.step_capacity.pause_seconds(view.id, takes_permit=False):
        # Until a job has saved something, nobody knows whether it is a durable function.
        subject = "it cannot" if row is not None else "if it is a durable function, it cannot"
        yield f"{subject} start a step: {NO_ROOM_MESSAGE}", 0
    elif row and is_running and not functions.has_room(row, STEP_BYTES_MAX, level):
        yield "step storage is nearly full, so a large step result would have to wait for room", 0
    if row is None:
        return
    if is_running and (cancellation := describe_cancellation(node, view)):
        yield cancellation, 0
    for wait in row.waits[:WAITS_REPORTED_MAX]:
        awaited = (
            f"job {wait.awaited_job}" if wait.awaited_job else _step_display_name(node, wait.name)
        )
        if is_receive(wait):
            topics = " or ".join(name.removeprefix(TOPIC_PREFIX) for name in wait.events)
            awaited = f"a message with topic {topics} (`quorate messages send {view.id}`)"
        elif wait.events:
            events = " or ".join(map(without_tenant, wait.events))
            awaited = f"event {events}"
        elif wait.question:
            awaited = f"an answer to question {wait.question} (`quorate questions list`)"
        until = f" until {time_text(wait.due_ms)}" if wait.due_ms else ""
        yield f"it waits for {awaited}{until}", wait.due_ms
    latest = {record.name: record for record in row.records if record.at_ms > now_ms}
    for record in [*latest.values()][:WAITS_REPORTED_MAX]:
        name, at = _step_display_name(node, record.name), time_text(record.at_ms)
        if record.kind == SLEPT:
            yield f"it sleeps ({name}) until {at}", record.at_ms
        elif record.kind == TRIED:
            yield f"{name} has failed and is tried again at {at}", record.at_ms


def names_not_undone(node: NodeParts, row: Function) -> list[str]:
    """Returns the display names of the first completed steps and calls that no undo reverses, if
    the caller may see them."""
    if not PRINCIPAL.get().sees_payloads:
        return []
    undos = [each for each in row.records if is_completed_undo(each)]
    results = [
        each
        for each in row.records
        if each.has_effect or (each.kind == ENDED and each.event_number != UNDOABLE_MARK)
    ]
    try:
        undo_names = {_step_display_name(node, each.name) for each in undos}
        names = [_step_display_name(node, each.name) for each in results]
    except DataKeyMissing:
        return []
    left = [name for name in names if name_text((name, UNDO)) not in undo_names]
    return left[:WAITS_REPORTED_MAX]


def _step_display_name(node: NodeParts, name: bytes) -> str:
    """Returns a step's display name. It is hidden like a payload, as it may have personal data."""
    return (
        name_text(decode_step_name(decrypt_payload(node, name)))
        if PRINCIPAL.get().sees_payloads
        else "a step"
    )


def add_waited_event(events: list[TimelineEvent], row: Function | None) -> None:
    """Adds one `waited` event to the timeline that sums up all suspensions of the function."""
    if row is None or not row.times_away:
        return
    times = "once" if row.times_away == 1 else f"{row.times_away} times"
    waited_event = TimelineEvent(
        time_field(row.left_ms), "waited", None, None, f"{times}, without occupying a worker"
    )
    later = (n for n, each in enumerate(events) if n and (not each.at or each.at > waited_event.at))  # type: ignore[operator]
    events.insert(next(later, len(events)), waited_event)
