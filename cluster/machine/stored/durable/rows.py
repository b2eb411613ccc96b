"""The step journal of a durable function, with its calls, questions and repairs.

Names and values are JSON text, possibly in encrypted envelopes. The state machine never parses
them.
"""

from collections.abc import Callable, Sequence
from itertools import islice, takewhile
from operator import attrgetter, indexOf
from typing import TYPE_CHECKING, Annotated, Any
from zlib import crc32

from msgspec import Meta, Struct, json
from msgspec.structs import replace

from cluster.machine.base.cold_values import ColdBytes
from cluster.machine.base.feature_levels import LEVEL_15, LEVEL_18
from cluster.machine.base.schedule_timing_types import Count, Id, Ms
from cluster.machine.stored.jobs.rows import Callback
from quorate.wire.durable import CANCELLATION_NAME, UNKNOWN_RELEASE
from quorate.wire.durable_values import FAILED_WORKERS_MAX

# Record kinds. SLEPT: a sleep that ends at `at_ms`, which may be in the future. RECEIVED: `event`
# arrived. WAIT_TIMED_OUT: a wait timed out. ENDED: the awaited job completed. JOB_UNSUCCESSFUL: the
# awaited job ended without completing. ANSWER: a question was answered by the person named in
# `event`.
# QUESTION_TIMED_OUT: a question timed out.
(
    COMPLETED,
    FAILED,
    TRIED,
    SLEPT,
    RECEIVED,
    WAIT_TIMED_OUT,
    ENDED,
    JOB_UNSUCCESSFUL,
    ANSWER,
    QUESTION_TIMED_OUT,
) = range(10)
# From feature level 12 on; see `cleanup_on_cancel.py`. CLEAN_UP: the function has steps to run when
# it is cancelled. CANCELLED: it was cancelled, for the reason in `value`; if its total timeout was
# the cause, `event_number` is that timeout in milliseconds. From level 14 on, `event` is the error
# type of any other failure that the clean-up precedes.
CLEAN_UP, CANCELLED = 20, 21
# From feature level 14 on, the `event_number` of a step's record may have one of these marks. Such
# records may exceed the limits of a job. UNDO_MARK: the step is an undo. ENDING_MARK: the record is
# a decision or an error, which may have to be saved before the undos. KEY_MARK: the record says
# that a step has used its idempotency key, and got no result. From level 15 on, it also marks the
# TRIED record that a retry leaves in place of a result, and LASTING_MARK a decision that every
# retry keeps. RANDOM_MARK, which is within the limits, marks a value that no payload has caused.
UNDO_MARK, ENDING_MARK, KEY_MARK, LASTING_MARK, RANDOM_MARK = 3, 4, 5, 6, 7
# From level 15 on: a step with an undo has completed after a random value, without reading its key.
KEYLESS_MARK = 8
UNDONE_MARK = 2  # A call was undone when its caller failed for good.
UNDOABLE_MARK = 9  # From level 15 on: a call with an undo has completed.
# From level 15 on: an undo has completed. Its step followed a random value, but had no undo then,
# and so could not get KEYLESS_MARK.
KEYLESS_UNDO_MARK = 10
# From level 15 on: whether a completed step had read its key or the job's public id. The workers of
# earlier releases report neither.
NO_KEY_READ_MARK = 11
KEY_READ_MARK = 12
FREE_TRY_MARK = 13  # From level 17 on: an adaptive limit or a breaker excused this TRIED record.
# From level 17 on: a completed step had not read its key, but the job had read its public id. Only
# previews tell it from KEY_READ_MARK.
PUBLIC_ID_MARK = 14
# From level 18 on: as NO_KEY_READ_MARK, for a step without an effect, such as a saved time.
TIME_MARK = 15
POSTPONED_MARK = 16  # From level 19 on: this TRIED record is of a step that raised `RetryLater`.
CALL_TO_REPEAT = b'{"tries":0,"is_call":true}'  # The value of the TRIED record of a call.
EVENTS_MAX = 20  # event names per wait
LARGE_VALUE_BYTES = 256  # From this length on, a node keeps the value of a record on disk.
ROW_BYTES = 200  # overhead of a record or wait, in addition to its texts

DELAYS_SCANNED_MAX = 20  # A function that polls may have thousands in a row.

StepValueBytes = Annotated[bytes, Meta(max_length=100 << 20)]
EventName = Annotated[str, Meta(min_length=1, max_length=250)]

QUESTION_BYTES = 1_000  # overhead of a question, in addition to its texts

BY_CHARACTERS_MAX = 250  # of the name of the person who answers a question
Text = Annotated[str, Meta(max_length=100_000)]  # leaves room for the growth from encryption

# What a retry does with a failed step that other steps have followed. Those steps may have
# compensated for earlier ones, and the cluster cannot tell.
REFUSE, REPEAT, KEEP = range(3)
# The `event_number` of the record of a call that failed, was followed by steps, and has completed
# since.
REPAIRED_MARK = 1

# The kinds of records that the function itself saves.
SELF_SAVED_KINDS = frozenset(
    {COMPLETED, FAILED, TRIED, SLEPT, WAIT_TIMED_OUT, QUESTION_TIMED_OUT, CLEAN_UP}
)
NOTE_MARKS = (ENDING_MARK, KEY_MARK, LASTING_MARK)
UNDO_MARKS = (UNDO_MARK, KEYLESS_UNDO_MARK)
KEY_READ_MARKS = (KEY_READ_MARK, PUBLIC_ID_MARK)
NO_KEY_READ_MARKS = (NO_KEY_READ_MARK, TIME_MARK)
RESULT_MARKS = (0, KEYLESS_MARK, *NO_KEY_READ_MARKS, *KEY_READ_MARKS)

if TYPE_CHECKING:
    Value = ColdBytes
else:
    Value = StepValueBytes


class Record(Struct, array_like=True, frozen=True, gc=False):
    """A journal entry for a step, sleep, call or wait. `began` is the number of records that
    existed when the operation began. `event_number` is the sequence number of the received `event`.
    From level 19 on, `types` describes the `value` of a step or message. It holds none of the data.
    From level 19 on, the `event` of a step may be one of `RECORD_FACTS`, and the decision
    that announces a step with an undo has `HAS_UNDO`.

    In a node's state, `value` may be on disk. The API reads it through `spilling.load_spilled`.
    """

    name: StepValueBytes
    kind: Count
    value: Value = b""
    began: Count = 0
    at_ms: Ms = 0
    took_ms: Ms = 0
    attempt: Count = 0
    event: Annotated[str, Meta(max_length=250)] = ""
    event_number: Id = 0
    sent_by: str = ""  # the sender of the received event or message
    types: str = ""

    @property
    def size(self) -> int:
        return len(self.name) + len(self.value) + len(self.types) + ROW_BYTES

    @property
    def is_result(self) -> bool:
        """Whether a step or call has completed. Undos and decisions do not count."""
        if self.kind == COMPLETED:
            return self.event_number in RESULT_MARKS
        return self.kind == ENDED

    @property
    def has_effect(self) -> bool:
        """Whether a step has completed that is more than a saved value, such as the time."""
        return self.kind == COMPLETED and self.is_result and self.event_number != TIME_MARK

    @property
    def is_note(self) -> bool:
        return self.kind == COMPLETED and self.event_number in NOTE_MARKS


class Wait(Struct, array_like=True, frozen=True, gc=False):
    """An open wait of a function for an event, a job or an answer.

    The wait times out at `due_ms` (0: never). The worker chooses `number`. `question` is the id of
    the question that the wait is for, and `weight` is the size of that question in bytes. If the
    name of a call is encrypted, `name_digest` is its keyed hash, from feature level 14 on. From
    that level on, a call also has a `payload_digest`, which is keyed if its payload is encrypted.
    From level 19 on, `takes_types` says that a worker which restores types has opened the wait for
    an event. Only then does its record get the event's types, so every replay reads the same value.
    """

    number: Id
    name: StepValueBytes
    due_ms: Ms = 0
    events: Annotated[tuple[EventName, ...], Meta(max_length=EVENTS_MAX)] = ()
    began: Count = 0
    opened_ms: Ms = 0
    awaited_job: Id = 0
    question: Id = 0
    weight: Count = 0
    name_digest: Annotated[str, Meta(max_length=64)] = ""
    payload_digest: Annotated[str, Meta(max_length=64)] = ""
    takes_types: bool = False

    @property
    def stable_name(self) -> bytes:
        """A text that is the same for each call with this name."""
        return self.name_digest.encode() or self.name

    @property
    def size(self) -> int:
        return len(self.name) + ROW_BYTES + self.weight


class Repeated(Struct, array_like=True, frozen=True, gc=False):
    """A step or call whose record a retry has removed. If it was a failure, the records between the
    numbers `after` and `until` had followed it. From level 15 on, a retry that rewinds notes how
    many records it has `kept`."""

    name: bytes
    after: int
    until: int
    kept: int = 0


class CancelledCall(Struct, array_like=True, frozen=True, gc=False):
    """A call of a function that was cancelled when its caller had `after` records. `is_named` is
    as in `Called`. `has_used_key` is true for the function or for one that it was waiting for."""

    wait: Wait
    after: int
    is_named: bool = False
    has_used_key: bool = False


class CallUndo(Struct, array_like=True, frozen=True, gc=False):
    """The job that undoes the call of this wait."""

    wait: Wait
    job_id: int


class UnusedUndo(Struct, array_like=True, frozen=True, gc=False):
    """The undo of a completed call. A clone that takes the call over also gets its undo."""

    wait: Wait
    undo: Callback


class CallSeed(Struct, array_like=True, frozen=True, gc=False):
    """The idempotency keys that a job gets if it repeats the call `name`.

    * `seed`: the key seed, which is empty for a job without steps.
    * `inheritance`: an encoded `Inheritance`, so that snapshots have a limited depth.
    * `public_job`: as in `Called`.
    * `needs_choice`: the call has used a key that is lost, or whose effect may be compensated.
    * `is_keyless`: the steps of the call are known to have used no key.
    * `undoable_job`: if this job completes, it is undone, which spends the public id.
    * `earlier`: for a call from before level 15, its time and its seed in a named application.
    * `has_own_keys`: every step of the call has read its key.
    """

    name: bytes
    seed: str = ""
    inheritance: bytes = b""
    public_job: int = 0
    needs_choice: bool = False
    is_keyless: bool = False
    undoable_job: int = 0
    earlier: tuple[int, str] | None = None
    has_own_keys: bool = False


class Inheritance(Struct, array_like=True, frozen=True, gc=False):
    """The random values, saved defaults and renames of a job of `task`, and its `call_seeds`."""

    task: str
    records: tuple[Record, ...]
    call_seeds: dict[bytes, CallSeed]


class Repair(Struct, array_like=True, frozen=True, gc=False):
    """What restarts, stopped replays and operators have done to a function.

    * `key_round`: the value of `restarts` on which the idempotency keys of its steps are based.
    * `unchecked`: until the function is next suspended, a replay may leave out the records between
      these numbers, because `is_accepted`, or because a retry has too many steps for `repeated`.
    * `repeated`: the steps that retries run again before later records.
    * `stopped_attempt`: the last attempt whose replay has stopped.
    * `cancelled_calls`: how many calls the function has cancelled since its last restart, by the
      checksum of their name.
    * `kept_count`: how many records the last retry has kept.
    * `half_done`: the cancelled calls whose effects may remain.
    * `cancelled_by`: the caller that has this function in `half_done`.
    * `call_undos`: the undos of calls that are not known to have completed.

    From feature level 15 on:

    * `earlier_rounds`: each earlier `key_round`, after the last attempt that has used it.
    * `payload_release`: if `unchecked` is due to a retry that rewinds, the release of that work.
      A suspension then does not end `unchecked`, because the function may be repeating a wait.
    * `keeps_steps`: after a new payload, whether the completed steps were kept. A failed call that
      now has another payload is retried in the same way.
    * `may_have_compensated`: `unchecked` is due to a new payload, and no operator has ruled out
      that steps have compensated for others. See `records_before_compensation`.
    * `accepted_release`: the release whose changes an operator has accepted. `unchecked` applies to
      no other release.
    * `keyless_count`: so many of the kept records precede the first use of an idempotency key.
    """

    key_round: int | None = None
    unchecked: tuple[int, int] | None = None
    is_accepted: bool = False
    stopped_attempt: int = 0
    repeated: tuple[Repeated, ...] = ()
    cancelled_calls: dict[int, int] = {}
    kept_count: int = 0
    half_done: tuple[CancelledCall, ...] = ()
    cancelled_by: int = 0
    call_undos: tuple[CallUndo, ...] = ()
    earlier_rounds: tuple[tuple[int, int], ...] = ()
    payload_release: str | None = None
    keeps_steps: bool | None = None
    may_have_compensated: bool = False
    accepted_release: str = ""
    keyless_count: int = 0

    def for_release(self, release: str) -> Repair:
        """Return what applies to an attempt of this release. Workers that have no release cannot
        be told apart."""
        releases = self.accepted_release, release
        are_unknown = all(each.startswith(UNKNOWN_RELEASE) for each in releases)
        if are_unknown or self.accepted_release in ("", release):
            return self
        return replace(self, unchecked=None, is_accepted=False)

    def times_cancelled(self, name: bytes) -> int:
        return self.cancelled_calls.get(crc32(name), 0)


class Trim(Struct, array_like=True, frozen=True, gc=False):
    """The changes that a retry makes to a function.

    * `dropped`, `replaced`: its records, by their indexes before the retry.
    * `repair`, `call_seeds`: the new values of those fields of the `Function`.
    * `received_calls`: the called jobs whose outcome the function must not get again.
    * `dropped_calls`: the dead letters that new jobs replace.
    * `calls_with_new_inputs`: the called jobs that come after repeated work.
    """

    dropped: tuple[int, ...] = ()
    replaced: dict[int, Record] = {}
    repair: Repair | None = None
    call_seeds: dict[bytes, CallSeed] | None = None
    received_calls: tuple[int, ...] = ()
    dropped_calls: tuple[int, ...] = ()
    calls_with_new_inputs: tuple[int, ...] = ()

    def remaining(self, records: Sequence[Record]) -> list[Record]:
        dropped = {*self.dropped}
        return [self.replaced.get(n, each) for n, each in enumerate(records) if n not in dropped]


class FailedTries(Struct, array_like=True, frozen=True, gc=False):
    """The workers on which a job or a step has failed, and whether its next try is its last."""

    worker_ids: Annotated[tuple[Id, ...], Meta(max_length=FAILED_WORKERS_MAX)]
    is_last: bool


class Function(Struct, array_like=True, gc=False):
    """The durable state of one job: its records and open waits.

    * `attempt`, `move_number`: the attempt that made the last move, and the number of that move.
    * `away`: the attempt that suspended, and freed its worker, because it could only wait.
    * `event_positions`: the number of the last event received, by event name.
    * `restarts`: how often the function was retried by hand or renewed.
    * `times_away`, `left_ms`: how often the function has suspended, and when it last did.
    * `tenant`, `size`: whose storage share the function uses, and how many bytes.
    * `key_seed`: replaces the job's id in the idempotency keys of its steps; see `key_seeds.py`.
    * `awaited`: by the number of each event that has arrived since the function was last suspended,
      the events that its wait was open for.
    * `call_seeds`: from level 15 on, by `Wait.stable_name`, the name and the key seed of each
      job that it has called, and that has ended.
    * `unused_undos`: set only in the history, from level 15 on. Until then, `Callers` has them.
    * `cancelled_waits`: from level 15 on, the waits that were open when the job was cancelled or
      ended, with that time as `due_ms`. They are only shown, and no replay reads them.
    * `only_listens`: as in its last `Leave`.
    """

    job_id: int
    records: tuple[Record, ...] = ()
    waits: tuple[Wait, ...] = ()
    attempt: int = 0
    move_number: int = 0
    away: int = 0
    restarts: int = 0
    event_positions: dict[str, int] | None = None
    times_away: int = 0
    left_ms: int = 0
    tenant: str = ""
    size: int = 0
    repair: Repair | None = None  # This and the next fields are set from feature level 14 on.
    key_seed: str = ""
    awaited: dict[int, tuple[str, ...]] | None = None
    call_seeds: dict[bytes, CallSeed] | None = None
    unused_undos: tuple[UnusedUndo, ...] = ()
    cancelled_waits: tuple[Wait, ...] = ()
    only_listens: bool = False

    def note_repair(self, **changes: Any) -> None:
        self.repair = replace(self.repair or Repair(), **changes)

    def note_cancelled_call(self, name: bytes) -> None:
        repair = self.repair or Repair()
        count = repair.times_cancelled(name) + 1
        self.note_repair(cancelled_calls={**repair.cancelled_calls, crc32(name): count})

    def forget_half_done(self, is_forgotten: Callable[[Wait], bool]) -> None:
        if self.repair is not None and (calls := self.repair.half_done):
            self.note_repair(half_done=tuple(each for each in calls if not is_forgotten(each.wait)))

    def has_used_key(self) -> bool:
        """Return whether a try has read its step's key and got no result, here or in a cancelled
        call."""
        if self.repair is not None and any(each.has_used_key for each in self.repair.half_done):
            return True
        return any(
            each.kind == COMPLETED and each.event_number == KEY_MARK for each in self.records
        )

    def may_have_effects(self) -> bool:
        """Return whether a step or call may have had an effect that no undo has reversed."""
        if self.repair is not None and self.repair.half_done:
            return True
        marks = [each.event_number for each in self.records if each.kind == COMPLETED]
        if KEY_MARK in marks or RANDOM_MARK in marks:  # A random value may be a key.
            return True
        if any(each.kind == JOB_UNSUCCESSFUL for each in self.records):
            return True
        return sum(each.is_result for each in self.records) > sum(map(marks.count, UNDO_MARKS))

    def has_work_not_undone(self) -> bool:
        """Return whether a step or call has completed that no undo reverses."""
        steps = sum(each.has_effect for each in self.records)
        marks = [each.event_number for each in self.records if each.kind == COMPLETED]
        calls = [each.event_number for each in self.records if each.kind == ENDED]
        undone_steps = sum(map(marks.count, UNDO_MARKS))
        return steps > undone_steps or len(calls) > calls.count(UNDOABLE_MARK)

    def has_done_work(self) -> bool:
        """Return whether a step or call has completed or used its key, even if it was undone."""
        if self.repair is not None and self.repair.key_round:  # Earlier records are discarded.
            return True
        if any(each.kind == TRIED and each.event_number == KEY_MARK for each in self.records):
            return True
        return any(each.is_result for each in self.records) or self.may_have_effects()

    def has_clean_up(self) -> bool:
        return any(record.kind == CLEAN_UP for record in self.records)

    def is_waiting(self, since_ms: int) -> bool:
        """Return whether a wait is open, or a sleep or retry delay ends after this time."""
        return bool(self.waits) or any(
            record.kind in (SLEPT, TRIED) and record.at_ms > since_ms for record in self.records
        )

    def sleeps_at(self, now_ms: int) -> bool:
        """Return whether the function sleeps or waits, and so holds no slot on its worker."""
        return bool(self.waits or self._open_delays(now_ms))

    def sleeping_since_ms(self, now_ms: int) -> int:
        """Return when the oldest open wait or sleep began. A retry delay records no beginning."""
        sleeps = (each for each in self._open_delays(now_ms) if each.kind == SLEPT)
        times_ms = [each.at_ms - each.took_ms for each in sleeps]
        times_ms += [each.opened_ms for each in self.waits]
        return min(times_ms, default=now_ms)

    def _open_delays(self, now_ms: int) -> list[Record]:
        """Return the sleeps and retry delays that have not ended. Those before another record are
        left out, because no record says that the code has cancelled the loser of a race."""
        delays = takewhile(lambda each: each.kind in (SLEPT, TRIED), reversed(self.records))
        return [each for each in islice(delays, DELAYS_SCANNED_MAX) if each.at_ms > now_ms]

    def cancellation(self) -> Record | None:
        # Each move of a worker of an earlier release asks this, so the search runs in C.
        try:
            return self.records[indexOf(map(attrgetter("kind"), self.records), CANCELLED)]
        except ValueError:
            return None

    def only_cleans_up(self) -> bool:
        """Return whether the function was cancelled, or has failed and is running its undos."""
        steps = (each for each in reversed(self.records) if each.kind in (COMPLETED, FAILED, TRIED))
        last = next((each for each in steps if not each.is_note), None)
        is_undoing = last is not None and last.event_number in (*UNDO_MARKS, ENDING_MARK)
        return is_undoing or self.cancellation() is not None

    def new_cancellation(self, reason: str, now_ms: int, attempt: int) -> Record:
        value = json.encode(reason)
        return Record(
            name=CANCELLATION_NAME,
            kind=CANCELLED,
            value=value,
            began=len(self.records),
            at_ms=now_ms,
            took_ms=0,
            attempt=attempt,
        )


class Called(Struct, array_like=True, frozen=True, gc=False):
    """One call of a child job by a durable function.

    `wait` is the caller's wait for the job. `is_own` is true if the call created the
    job. `outcome` is set when the job completes, and is passed to `undo`. `has_failed` is true if
    the job is or was a dead letter. If it then has an `outcome` but no record in the caller's
    journal, the caller gets that outcome when it makes the call again.

    From feature level 14 on, `is_named` says that the caller belongs to an application, and
    `has_new_inputs` that a retry of the caller repeats work from before the call.
    `must_finish` is as in `Call`. From level 15 on, a job that repeats a call has the public id of
    the first job of that call, which is `public_job`. The job loses its `unique_key` when the call
    is undone or gets a new job.

    From level 19 on, `takes_types` says that the worker which made the call restores types. Only
    then does the caller get the `output_types`, so every replay reads the same value. With
    `reads_json`, the caller expects plain JSON, so a result may lose its types.
    """

    wait: Wait
    is_own: bool
    undo: Callback | None = None
    outcome: ColdBytes = b""
    has_failed: bool = False
    is_named: bool = False
    has_new_inputs: bool = False
    must_finish: bool = False
    public_job: int = 0
    unique_key: str = ""
    takes_types: bool = False
    output_types: str = ""  # of an `outcome` that the caller has yet to get
    reads_json: bool = False

    def always_continues(self, level: int) -> bool:
        """Return whether a retry of the caller continues the failed job and its keys, even if all
        its effects are known. Below level 18, that needs a caller in an application."""
        return self.is_named or level >= LEVEL_18

    def mark_of_result(self, level: int) -> int:
        return UNDOABLE_MARK if self.undo is not None and level >= LEVEL_15 else 0

    @property
    def is_open(self) -> bool:
        return not (self.outcome or self.has_failed)

    @property
    def needs_undo(self) -> bool:
        return bool(self.outcome) and self.undo is not None

    @property
    def is_resumable(self) -> bool:
        """Whether a retry of the caller may continue with this job instead of creating another."""
        return self.has_failed and not (self.is_abandoned or self.needs_undo)

    @property
    def awaits_retry(self) -> bool:
        """Whether the job is undone if a retry of its dead letter completes."""
        return self.must_finish and self.is_abandoned and not self.outcome

    @property
    def is_abandoned(self) -> bool:
        """Whether the caller has given the call up, so that it is undone if it has completed or
        still completes. This happens from feature level 12 on, and is stored as a wait that names
        no job."""
        return not self.wait.awaited_job


class Caller(Struct, array_like=True, gc=False):
    """The calls of one function, by job id. Completed calls are moved to the end of `calls`, so
    they are in order of completion."""

    job_id: int
    calls: dict[int, Called]


class Decision(Struct, array_like=True, frozen=True, gc=False):
    """How one function is repaired. `read` is its `function_checksum` when the leader decided."""

    read: str
    trim: Trim


class RetriedSteps(Struct, array_like=True, frozen=True, gc=False):
    """What the retry of a workflow does to its steps, by their indexes.

    * `restarted`: these get new jobs.
    * `continued`: their functions, or their unfinished items, go on.
    * `waiting`: the continued fan-outs that first wait for their dependencies again.
    * `unskipped`: these were skipped, and other steps may need them now.
    * `torn_down`: these run again because of a teardown, which may still be owed.
    """

    restarted: tuple[int, ...] = ()
    continued: tuple[int, ...] = ()
    waiting: tuple[int, ...] = ()
    unskipped: tuple[int, ...] = ()
    torn_down: tuple[int, ...] = ()


class ClearedSteps(Struct, array_like=True, frozen=True, gc=False):
    """What the rerun of a workflow does to its steps.

    * `cleared`: the old indexes of the steps that run again.
    * `continued`: those of them whose functions go on, as new index -> old index.
    * `kept`: with another graph, the steps that keep their results, as new index -> old index.
    * `graph`: the checksum of that graph, unless the command contains the graph.
    """

    cleared: tuple[int, ...] = ()
    continued: dict[int, int] = {}
    kept: dict[int, int] | None = None
    graph: str = ""


class WorkflowDecision(Struct, array_like=True, frozen=True, gc=False):
    """The checksums of the workflows that the leader has read, and its decisions. `functions` is
    by job id, and `reruns` by workflow id. Steps are selected only for workflows in `read`."""

    read: dict[int, str] = {}
    functions: dict[int, Decision] = {}
    retry: RetriedSteps | None = None
    reruns: dict[int, ClearedSteps] = {}


Name = Annotated[str, Meta(max_length=BY_CHARACTERS_MAX)]


class Question(Struct, array_like=True, frozen=True, gc=False):
    """A question that a durable function asks a person.

    `schema` is the JSON Schema of the answer. `to` names the notification channel. The next
    notification is due at `notify_ms` (0: none), and reminders follow every `remind_ms`.
    `notifications` counts the notifications so far, and `message` is the job that sends the last
    one. Anyone who has the `secret` may answer without an API key. `end` is empty while the
    question is open.
    """

    text: Text
    schema: Annotated[bytes, Meta(max_length=1 << 20)]
    to: Name = ""
    note: Text = ""
    secret: Name = ""
    remind_ms: Ms = 0
    id: Id = 0
    job_id: Id = 0
    wait: Id = 0
    queue: str = ""
    asked_ms: Ms = 0
    due_ms: Ms = 0
    notify_ms: Ms = 0
    notifications: Count = 0
    message: Id = 0
    end: str = ""
    by: str = ""
    ended_ms: Ms = 0

    @property
    def size(self) -> int:
        """The bytes that the question counts against the storage limit for function results."""
        return len(self.text) + len(self.note) + len(self.schema) + QUESTION_BYTES


class Declaration(Struct, array_like=True, gc=False):
    """The latest declaration of one job.

    * `attempt`: the attempt that made it.
    * `cleans_up`: whether the function is resumed for a cancellation or deadline.
    * `release`, `release_since`: all records after the first `release_since` were saved by code
      with this identifier.
    * `has_diverged`: the attempt stopped because its replay did not match the journal.
    """

    job_id: int
    attempt: int
    cleans_up: bool
    release: str
    release_since: int
    has_diverged: bool = False


FAILURE_KINDS = (TRIED, FAILED, JOB_UNSUCCESSFUL)
