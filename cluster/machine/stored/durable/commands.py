"""The commands for durable functions, and the moves with which a worker changes a step journal."""

from typing import Annotated

from msgspec import Meta, Struct

from cluster.machine.base.schedule_timing_types import Count, Id, Ms
from cluster.machine.stored.durable.rows import (
    EventName,
    FailedTries,
    Name,
    Question,
    Record,
    StepValueBytes,
    Trim,
    UnusedUndo,
    Wait,
)
from cluster.machine.stored.jobs.rows import Callback, JobGroup, KeySet, LinkedGroup, NoteText
from quorate.wire.durable import RELEASE_CHARACTERS_MAX


class _Move(Struct, array_like=True, frozen=True, gc=False):
    """One change that an attempt makes to its function. Moves are numbered from 1, so that a
    repeated move is applied only once."""

    job_id: Id
    attempt: Count
    number: Count


class Save(_Move, array_like=True, frozen=True, gc=False, tag=0):
    """Append a record. If `ends` is set, also close the wait with that number. The move is rejected
    if that wait has already ended."""

    record: Record
    ends: Id = 0


class Await(_Move, array_like=True, frozen=True, gc=False, tag=1):
    """Open a wait for an event, a message or the answer to `question`."""

    wait: Wait
    question: Question | None = None


class Leave(_Move, array_like=True, frozen=True, gc=False, tag=2):
    """Suspend the function until `run_at_ms`, or until a wait ends.

    `known` is the number of records that the worker has seen and did not save itself. If there are
    more, the move is rejected, because the function has to process them first. From level 18 on,
    `failed_tries` has those of the steps that wait for a retry, and `retains_locks` says that a
    step waits although the function's code has not asked for that. From level 19 on,
    `only_listens` says that its waits for events and messages are in the background of other work,
    and `slotless_ms` is the time in which the attempt has held no slot.
    """

    known: Count
    run_at_ms: Ms
    failed_tries: FailedTries | None = None
    retains_locks: bool = False
    only_listens: bool = False
    slotless_ms: Ms = 0


class Close(_Move, array_like=True, frozen=True, gc=False, tag=3):
    """Close a wait that the function has cancelled."""

    wait: Id


class Call(_Move, array_like=True, frozen=True, gc=False, tag=4):
    """Create the only job of `groups`, and wait for it to end.

    `undo` compensates for the job if the function fails permanently. `end` is the outcome of a
    finished job that has the same unique key and exists only in the history. From level 15 on,
    `other_names` has the `stable_name` of each name that the call has had in other releases, and
    `must_finish` keeps the job from being cancelled once it has begun. From level 18 on,
    `streams_after` passes the job's chunks to the caller's readers, after the chunk with that
    number of the caller's attempt. From level 19 on, `stops_for_locks` says that the worker stops
    the caller if the call is refused: see `locks.cycles`. With `is_detached`, the wait ends at once
    with the job's id, and the job is independent of the function. `reads_json` is as in `Called`.
    """

    wait: Wait
    groups: Annotated[list[LinkedGroup], Meta(min_length=1, max_length=1)]
    keys: KeySet | None = None
    undo: Callback | None = None
    end: Record | None = None
    notes: NoteText = b""
    other_names: tuple[StepValueBytes, ...] = ()
    must_finish: bool = False
    streams_after: Count | None = None
    stops_for_locks: bool = False
    is_detached: bool = False
    reads_json: bool = False


class Renew(_Move, array_like=True, frozen=True, gc=False, tag=5):
    """Restart the function with this payload and an empty journal (continue-as-new). The function
    keeps its position in each sequence of events."""

    payload: StepValueBytes
    payload_types: str = ""


class Reply(_Move, array_like=True, frozen=True, gc=False, tag=241):
    """Reply to a received message. If `rejects` is true, `value` is the reason for the
    rejection."""

    message_id: Id
    value: StepValueBytes
    rejects: bool = False
    types: str = ""


class Publish(_Move, array_like=True, frozen=True, gc=False, tag=242):
    """Publish a named value of the function's state to everyone who may read its payloads."""

    name: EventName
    value: StepValueBytes
    types: str = ""


class CloseMailbox(_Move, array_like=True, frozen=True, gc=False, tag=243):
    """Close the job's mailbox, so that further messages are refused."""


class GiveBack(_Move, array_like=True, frozen=True, gc=False, tag=244):
    """Give back a message whose receive was cancelled and that no later receive has taken over.

    The id 0 withdraws the earlier moves of this kind. With `record`, the move gives back a named
    event instead: the event in the record of that number, which reached only a cancelled wait.
    """

    message_id: Id
    record: Count = 0


class Declare(_Move, array_like=True, frozen=True, gc=False, tag=7):
    """Declare that this attempt runs a durable function (see `declarations.py`). It needs feature
    level 13. The move does not count as progress, and its `number` is not used."""

    cleans_up: bool
    release: Annotated[str, Meta(max_length=RELEASE_CHARACTERS_MAX)]


MailboxOperation = Reply | Publish | CloseMailbox | GiveBack
JournalOperation = Save | Await | Leave | Close | Call | Renew | MailboxOperation | Declare


class Begin(_Move, array_like=True, frozen=True, gc=False, tag=6):
    """Start the job that was submitted last in this batch with records copied from another job.

    The records are in their stored form, which may be encrypted. `job_id` is not used.
    """

    records: tuple[Record, ...]
    undos: tuple[UnusedUndo, ...] = ()
    trim: Trim | None = None  # From level 16 on, the leader's decision about those records.


class AdvanceFunctions(Struct, array_like=True, frozen=True, gc=False, tag=140):
    """Apply the moves of one or more functions. With `worker_id` 0, the command does not check
    which worker holds the attempts.

    From feature level 18 on, `tokens` has the job id and attempt of each step that asks for a
    rate's token. Their codes follow those of the moves."""

    worker_id: Id
    moves: list[JournalOperation | Begin]
    tokens: tuple[tuple[Id, Count], ...] = ()


class AcceptChanges(Struct, array_like=True, frozen=True, gc=False, tag=360):
    """Let a function whose replay has stopped go on without the work that its code leaves out."""

    job_id: Id


class AnswerQuestion(Struct, array_like=True, frozen=True, gc=False, tag=145):
    """Answer an open question. `value` is JSON, and `by` is the display name of who answers."""

    question_id: Id
    value: Annotated[bytes, Meta(max_length=10 << 20)]
    by: Name


class TellQuestion(Struct, array_like=True, frozen=True, gc=False, tag=146):
    """Create the notification jobs `messages` for a question, and schedule the next reminder for
    `next_ms` (0: never). The command is rejected unless `notifications` equals the number of
    notifications so far."""

    question_id: Id
    notifications: Count
    next_ms: Ms
    messages: JobGroup | None = None
