"""Restarts an endless function with an empty journal (continue-as-new), to bound its size."""

from __future__ import annotations

from msgspec import json
from msgspec.structs import replace

from cluster.machine.base.steps import at_once
from cluster.machine.durable.child_calls import cancel_calls
from cluster.machine.durable.step_journal import HEARD, Function, Record
from cluster.machine.durable.waking import functions
from cluster.machine.effects import Effects
from cluster.machine.jobs.ending.failed_attempts import suspend_attempt
from cluster.machine.mailboxes import delivery
from cluster.machine.mailboxes.table import MAILBOX
from cluster.machine.results import Rejected
from cluster.machine.state import State
from cluster.machine.tables import Job
from quorate.wire.durable import UNCLAIMED_EVENT

# Prefix of a record number in `Function.heard`. The value is the attempt that gave the event back.
# No event name contains this character.
UNCLAIMED = "\t"


def note_unclaimed(row: Function, attempt: int, number: int) -> Rejected | int:
    """Note that the event in the record of this number reached only a cancelled wait."""
    record = row.records[number - 1] if number <= len(row.records) else None
    if record is None or record.kind != HEARD or record.event.startswith(MAILBOX):
        return Rejected.NOT_READY
    row.heard = {**(row.heard or {}), f"{UNCLAIMED}{number}": attempt}
    return 0


def _take_unclaimed(row: Function, attempt: int) -> tuple[Record, ...]:
    """Return the events that this attempt gave back, as the first records of the next round.

    The function's next wait for such an event takes it over. Events that earlier attempts gave back
    are ignored, because a replay may have taken another path.
    """
    heard = row.heard or {}
    noted = {int(key[1:]): by for key, by in heard.items() if key.startswith(UNCLAIMED)}
    if not noted:
        return ()
    row.heard = {key: value for key, value in heard.items() if not key.startswith(UNCLAIMED)}
    records = (each for n, each in enumerate(row.records, 1) if noted.get(n) == attempt)
    return tuple(
        replace(record, name=json.encode((UNCLAIMED_EVENT, number)), began=0)
        for number, record in enumerate(records, 1)
    )


def renew(state: State, job: Job, row: Function, payload: bytes, effects: Effects) -> None:
    """Restart the function with a new payload. Open calls are cancelled, and completed calls will
    never be undone, even if the function fails later."""
    table = functions(state)
    at_once(cancel_calls(state, job.id, "began again without it", effects))
    state.tables.callers.let_go(job.id)
    table.by_job[job.id] = row
    table.close_all(job.id)
    table.put_records(row, _take_unclaimed(row, job.attempt))
    delivery.begin_again(state, job)
    row.restarts, row.away = row.restarts + 1, 0
    job.payload, job.failures = payload, 0
    suspend_attempt(state, job, state.now_ms, effects)
