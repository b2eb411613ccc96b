"""What is kept of a job whose function saves its steps, and what its worker says of them.

Names and values are JSON text, or envelopes of it, which nobody here looks into.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Protocol, SupportsBytes

from msgspec import Meta, Struct, json, msgpack

from cluster.machine.durable.questions import Question
from cluster.machine.jobs.keys.table import KeySet
from cluster.machine.jobs.links.requests import Callback, LinkedGroup
from cluster.machine.jobs.notes import NoteText
from cluster.plan import Count, Id, Ms
from quorate.wire.durable import CANCELLATION_NAME

# How something ended. SLEPT: at `at_ms`, which may be ahead. HEARD: by an `event`. MISSED: nothing
# came in time. ENDED: the job that was waited for, which has completed. BROKEN: it has not. ANSWER:
# to a question, and whose stands as `event`. SILENCE: nobody answered in time.
COMPLETED, FAILED, TRIED, SLEPT, HEARD, MISSED, ENDED, BROKEN, ANSWER, SILENCE = range(10)
# From feature level 12 on; see `cancelling.py`. CLEAN_UP: the function has steps to run when it is
# cancelled. CANCELLED: it was cancelled, for the reason in `value`; if its total timeout was the
# cause, `heard` is that timeout in milliseconds.
CLEAN_UP, CANCELLED = 20, 21
# The kinds of records that the function itself saves.
OWN = frozenset({COMPLETED, FAILED, TRIED, SLEPT, MISSED, SILENCE, CLEAN_UP})
EVENTS_MAX = 20  # that one wait is for
LARGE_VALUE_BYTES = 256  # From this length on, a node keeps the value of a record on disk.
ROW_BYTES = 200  # of a record or a wait, beside its texts

Text = Annotated[bytes, Meta(max_length=100 << 20)]
EventName = Annotated[str, Meta(min_length=1, max_length=250)]

if TYPE_CHECKING:  # So that the type checker finds code that takes a handle for bytes.

    class Value(Protocol):
        def __len__(self) -> int: ...
        def __bytes__(self) -> bytes: ...

else:
    Value = Text


def _read_value(value: object) -> bytes:
    if not isinstance(value, SupportsBytes):
        raise TypeError(f"Encoding objects of type {type(value).__name__} is unsupported")
    return bytes(value)


# MessagePack that is the same whether the values of records are in memory or on disk.
encode_with_values = msgpack.Encoder(enc_hook=_read_value).encode


class Record(Struct, array_like=True, frozen=True, gc=False):
    """Something that a function has behind it. `began`: so many records were there when it
    began. `heard`: the number of its `event`.

    In a node's state, a large `value` may be a handle to a file (see `cluster.step_store`). Its
    `len()` is free. `bytes()` may read from disk, so the machine does that only in rare cases, and
    the API reads through `step_store.with_values`. Encode records with `encode_with_values`."""

    name: Text
    kind: Count
    value: Value = b""
    began: Count = 0
    at_ms: Ms = 0
    took_ms: Ms = 0
    attempt: Count = 0
    event: Annotated[str, Meta(max_length=250)] = ""
    heard: Id = 0

    @property
    def size(self) -> int:
        return len(self.name) + len(self.value) + ROW_BYTES


class Wait(Struct, array_like=True, frozen=True, gc=False):
    """Something that a function waits for and that others end, until `due_ms`; 0: for as long as it
    takes. `number` is the worker's own, `question` the id of what people are asked, which has
    `weight` bytes."""

    number: Id
    name: Text
    due_ms: Ms = 0
    events: Annotated[tuple[EventName, ...], Meta(max_length=EVENTS_MAX)] = ()
    began: Count = 0
    opened_ms: Ms = 0
    awaited_job: Id = 0
    question: Id = 0
    weight: Count = 0

    @property
    def size(self) -> int:
        return len(self.name) + ROW_BYTES + self.weight


class Function(Struct, array_like=True, gc=False):
    """A job that has records or waits. `attempt` is the one that said something last, `said` the
    number of what it said. `away`: the attempt that has left because nothing but waits was to be
    done. `heard`: by name, the last event that it has got. `restarts`: how often people had it
    repeat what was done. `times_away`: how often it has left, the last time at `left_ms`.
    `tenant`: whose share of the room it takes, `size` how much of it."""

    job_id: int
    records: tuple[Record, ...] = ()
    waits: tuple[Wait, ...] = ()
    attempt: int = 0
    said: int = 0
    away: int = 0
    restarts: int = 0
    heard: dict[str, int] | None = None
    times_away: int = 0
    left_ms: int = 0
    tenant: str = ""
    size: int = 0

    def wait(self, number: int) -> Wait | None:
        return next((wait for wait in self.waits if wait.number == number), None)

    def has_clean_up(self) -> bool:
        return any(record.kind == CLEAN_UP for record in self.records)

    def cancellation(self) -> Record | None:
        return next((record for record in self.records if record.kind == CANCELLED), None)

    def new_cancellation(self, reason: str, now_ms: int, attempt: int) -> Record:
        value = json.encode(reason)
        return Record(CANCELLATION_NAME, CANCELLED, value, len(self.records), now_ms, 0, attempt)


class _Move(Struct, array_like=True, frozen=True, gc=False):
    """What an attempt says, numbered from 1 on: what is repeated is booked once."""

    job_id: Id
    attempt: Count
    number: Count


class Save(_Move, array_like=True, frozen=True, gc=False, tag=0):
    """Something has ended. `ends`: a wait, which is refused if others have ended that before."""

    record: Record
    ends: Id = 0


class Await(_Move, array_like=True, frozen=True, gc=False, tag=1):
    """Something that others end is waited for from now on."""

    wait: Wait
    question: Question | None = None


class Leave(_Move, array_like=True, frozen=True, gc=False, tag=2):
    """Nothing is left to do before `run_at_ms`, unless a wait ends. `known` waits were ended by
    others; if there are more, the function has to look at them first."""

    known: Count
    run_at_ms: Ms


class Close(_Move, array_like=True, frozen=True, gc=False, tag=3):
    """Nobody waits for this any more."""

    wait: Id


class Call(_Move, array_like=True, frozen=True, gc=False, tag=4):
    """Create the only job of `groups`, and wait for its end. `undo` takes back what it has done, if
    the function fails for good. `end`: of the job that has its unique key, which only the history
    knows."""

    wait: Wait
    groups: Annotated[list[LinkedGroup], Meta(min_length=1, max_length=1)]
    keys: KeySet | None = None
    undo: Callback | None = None
    end: Record | None = None
    notes: NoteText = b""


class Renew(_Move, array_like=True, frozen=True, gc=False, tag=5):
    """The function has no end: its job begins anew, with this payload and no records. It keeps what
    it has heard."""

    payload: Text


class Reply(_Move, array_like=True, frozen=True, gc=False, tag=241):
    """The answer to a message that the function has received, or the reason why it `rejects` it."""

    message_id: Id
    value: Text
    rejects: bool = False


class Publish(_Move, array_like=True, frozen=True, gc=False, tag=242):
    """A part of the function's state, for anybody who may read its payloads."""

    name: EventName
    value: Text


class CloseMailbox(_Move, array_like=True, frozen=True, gc=False, tag=243):
    """Further messages for this job are refused."""


class GiveBack(_Move, array_like=True, frozen=True, gc=False, tag=244):
    """The receive that got this message was cancelled, and no later one has taken it over. The id
    0 withdraws the earlier moves of this kind. With `record`, the move is about a named event
    instead: only a cancelled wait has got the event in the record of this number."""

    message_id: Id
    record: Count = 0


MailboxMove = Reply | Publish | CloseMailbox | GiveBack
Says = Save | Await | Leave | Close | Call | Renew | MailboxMove


class Begin(_Move, array_like=True, frozen=True, gc=False, tag=6):
    """The job that was submitted last in this batch begins with what another one had done. The
    records are as they are stored, also if that is encrypted. Names no job."""

    records: tuple[Record, ...]


class AdvanceFunctions(Struct, array_like=True, frozen=True, gc=False, tag=140):
    """`worker_id` 0 accepts whoever holds the attempts."""

    worker_id: Id
    moves: list[Says | Begin]
