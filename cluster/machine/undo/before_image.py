"""Before-images of jobs, with their side-table data, for undoing a bulk operation.

The history has most of this too. But it lacks a job's dependencies, callbacks and progress, which
leave the state with the job.
"""

from collections.abc import Collection, Iterable, Sequence
from itertools import takewhile
from operator import not_
from typing import TYPE_CHECKING
from zlib import crc32

import msgspec
from msgspec import Struct

from cluster.machine.base.feature_levels import LEVEL_11, LEVEL_15
from cluster.machine.durable.child_call_table import CALLS, Caller
from cluster.machine.durable.declarations import Declaration
from cluster.machine.durable.step_journal import CallSeed, Function
from cluster.machine.durable.steps_kept_on_retry import has_begun, is_keyless
from cluster.machine.jobs import lifecycle
from cluster.machine.jobs.checkpoints import Checkpoint
from cluster.machine.jobs.dead_letters import (
    DeadColumns,
    DeadJob,
    decode_dead_letters,
    encode_dead_letters,
)
from cluster.machine.jobs.has_side_table_entries import has_any, have_side_data
from cluster.machine.jobs.links.commands import Needs
from cluster.machine.jobs.links.tables import CALLBACKS, Callbacks, Dependents
from cluster.machine.jobs.per_job_cost_totals import SpentByJob
from cluster.machine.jobs.stable_encoding import encode_stable
from cluster.machine.shared_value_types import JobSpec
from cluster.machine.workflows.table import WORKFLOWS

if TYPE_CHECKING:
    from cluster.machine.state import State
    from cluster.machine.tables import Job

SKIPPED = "dependency"


class BeforeImage(Struct, array_like=True, gc=False):
    """The before-image of some jobs, which are stored in the format of dead letters.

    * `letters`: the jobs. For jobs that were live, `finished_ms` is when the image was taken.
    * `steps`: the workflow id and step index of each job that was a step.
    * `callers`: the functions whose completed calls are compensated on cancellation.
    * `marks`: the checksums of replayed jobs; see `job_checksum`.
    * `spent`: the budget spending of dead letters, from level 11 on.
    * `called`: the jobs that a function's call created, from level 11 on.
    * `failed_calls`: from level 15 on, the calls between dead letters of which one is in the image.
    * `declarations`: from level 15 on, those of `functions`, which name the code that ran them.
    """

    letters: DeadColumns
    needs: dict[int, Needs] = {}
    waits: list[Dependents] = []
    callbacks: list[Callbacks] = []
    steps: dict[int, tuple[int, int]] = {}
    checkpoints: list[Checkpoint] = []
    functions: list[Function] = []
    callers: list[Caller] = []
    marks: dict[int, int] = {}
    spent: dict[int, SpentByJob] = {}
    called: list[int] = []
    failed_calls: list[Caller] = []
    declarations: list[Declaration] = []

    @property
    def has_more(self) -> bool:
        """Whether these formerly live jobs had any side-table data other than keys."""
        return any(each.locks or each.notes for each in self.needs.values()) or bool(
            self.waits or self.callbacks or self.steps
            or self.checkpoints or self.functions or self.callers or self.called
        )  # fmt: skip

    def jobs(self) -> list[DeadJob]:
        return list(decode_dead_letters(self.letters))

    def encoded(self) -> bytes:
        """Encode the image. Empty fields from `spent` on are omitted, as in earlier releases."""
        fields = msgspec.structs.astuple(self)
        empty = [*takewhile(not_, (self.declarations, self.failed_calls, self.called, self.spent))]
        return encode_stable(fields[: len(fields) - len(empty)])

    def only(self, job_ids: Collection[int]) -> BeforeImage:
        """Return a copy that lists only these jobs."""
        letters = [letter for letter in self.jobs() if letter.job.id in job_ids]
        return msgspec.structs.replace(self, letters=encode_dead_letters(letters))

    def described_ids(self) -> set[int]:
        """Return the ids of the listed jobs, and of those whose side data `only` has left here."""
        ids = {*self.letters.jobs.ids, *self.needs}
        ids.update(each.job_id for each in self.checkpoints)
        ids.update(each.job_id for each in self.functions)
        return ids

    def reduced_to(self, kept_ids: set[int]) -> BeforeImage:
        """Return a copy that holds nothing of any other jobs."""
        letters = [letter for letter in self.jobs() if letter.job.id in kept_ids]

        def covers_any(row: Dependents | Callbacks) -> bool:
            return not kept_ids.isdisjoint(range(row.first, row.first + row.count))

        return BeforeImage(
            encode_dead_letters(letters),
            needs={i: each for i, each in self.needs.items() if i in kept_ids},
            waits=[row for row in self.waits if covers_any(row)],
            callbacks=[row for row in self.callbacks if covers_any(row)],
            steps={i: each for i, each in self.steps.items() if i in kept_ids},
            checkpoints=[each for each in self.checkpoints if each.job_id in kept_ids],
            functions=[each for each in self.functions if each.job_id in kept_ids],
            callers=[each for each in self.callers if each.job_id in kept_ids],
            marks={i: each for i, each in self.marks.items() if i in kept_ids},
            spent={i: each for i, each in self.spent.items() if i in kept_ids},
            called=[i for i in self.called if i in kept_ids],
            failed_calls=[
                each
                for each in self.failed_calls
                if not kept_ids.isdisjoint({each.job_id, *each.calls})
            ],
            declarations=[each for each in self.declarations if each.job_id in kept_ids],
        )


decode_before_image = msgspec.msgpack.Decoder(BeforeImage).decode


class _Jobs(Struct, array_like=True, gc=False):
    ids: list[int]


class _Letters(Struct, array_like=True, gc=False):
    specs: msgspec.Raw
    jobs: _Jobs


class _BeforeImageHead(Struct, array_like=True, gc=False):
    """The first field of `BeforeImage`, for decoding only the job ids and specs."""

    letters: _Letters


_decode_head = msgspec.msgpack.Decoder(_BeforeImageHead).decode
_decode_specs = msgspec.msgpack.Decoder(list[JobSpec]).decode


def ids_in(data: bytes) -> list[int]:
    """Return the job ids in an encoded `BeforeImage` without decoding the jobs."""
    return _decode_head(data).letters.jobs.ids


def queues_in(data: bytes) -> set[str]:
    """Return the queues of the jobs in an encoded `BeforeImage`. This is much cheaper than decoding
    it."""
    return {spec.queue for spec in _decode_specs(_decode_head(data).letters.specs)}


def as_dead_letters(jobs: Iterable[Job], now_ms: int, error_type: str) -> list[DeadJob]:
    """Wrap live jobs as dead letters, the format in which a before-image stores jobs. `error_type`
    is SKIPPED, or "" for a cancellation."""
    return [DeadJob(job, now_ms, error_type, "") for job in jobs]


def job_checksum(job: Job) -> int:
    """Return a checksum of a job's spec and payload, to detect later changes."""
    return crc32(encode_stable(job.spec_row.spec), crc32(bytes(job.payload)))


def before_image_of(
    state: State, letters: Sequence[DeadJob], waits: Sequence[Dependents] = ()
) -> BeforeImage:
    """Take the before-image of these jobs. `waits` supplies dependency rows that have already left
    the state."""
    tables = state.tables
    image = BeforeImage(encode_dead_letters(letters), {}, [*waits], [], {}, [], [], [], {})
    job_ids = {letter.job.id for letter in letters}
    if have_side_data(tables, job_ids):
        _add_needs(state, letters, image)
    if state.level >= LEVEL_11 and has_any(tables.spending, job_ids):
        # A cancelled job's spending moves to the history, and would count twice if restored.
        ids_with_spending = [job_id for job_id in sorted(job_ids) if job_id in tables.spending]
        image.spent = {
            job_id: tables.spending[job_id] for job_id in ids_with_spending if job_id in tables.dead
        }
    has_progress = has_any(tables.checkpoints.states, job_ids) or has_any(
        tables.functions.by_job, job_ids
    )
    for letter in letters if has_progress else ():
        job_id = letter.job.id
        if job_id in tables.checkpoints.states:
            image.checkpoints.append(tables.checkpoints.row_of(job_id))
        if (function := tables.functions.find(job_id)) is not None:
            seeds = _seeds_after_restore(state, function) if state.level >= LEVEL_15 else None
            image.functions.append(msgspec.structs.replace(function, call_seeds=seeds))
        declaration = tables.functions.declarations.by_job.get(job_id)
        if declaration is not None and state.level >= LEVEL_15:
            image.declarations.append(msgspec.structs.replace(declaration, has_diverged=False))
    image.checkpoints += [letter.checkpoint for letter in letters if letter.checkpoint]
    if tables.watched or tables.dependents:
        _add_links(state, letters, image)
    return image


def _seeds_after_restore(state: State, row: Function) -> dict[bytes, CallSeed] | None:
    """Return the `call_seeds` for a function that is cancelled now and restored later. Its
    interrupted tasks keep their public ids, unless they still complete and are undone."""
    seeds = dict(row.call_seeds or {})
    callers = state.tables.callers
    for job_id in callers.open_calls(row.job_id):
        called = callers.get(row.job_id).calls[job_id]
        job = state.tables.jobs.get(job_id)
        if job is None or not (job.attempt and called.is_own) or has_begun(state, job_id):
            continue
        known = seeds.get(called.wait.stable_name) or CallSeed(called.wait.name)
        may_be_undone = called.undo is not None and job.state == lifecycle.RUNNING
        seeds[called.wait.stable_name] = msgspec.structs.replace(
            known,
            public_job=called.public_job or job_id,
            undoable_job=job_id if may_be_undone else 0,
        )
    return seeds or None


def interrupted_calls(row: Function) -> dict[bytes, int]:
    """Return the running tasks with an undo that a function in a before-image was waiting for."""
    awaited = {wait.awaited_job for wait in row.waits if wait.awaited_job}
    seeds = (row.call_seeds or {}).items()
    return {name: each.undoable_job for name, each in seeds if each.undoable_job in awaited}


def _add_needs(state: State, letters: Sequence[DeadJob], image: BeforeImage) -> None:
    tables = state.tables
    for letter in letters:
        job_id = letter.job.id
        lock_request, key_row = tables.lock_queues.get(job_id), tables.job_keys.jobs.get(job_id)
        notes = tables.job_notes.of(job_id)
        if lock_request is not None or key_row is not None or notes:
            locks = lock_request.locks if lock_request is not None else ()
            image.needs[job_id] = Needs(locks, key_row.keys if key_row is not None else None, notes)


def _add_links(state: State, letters: Sequence[DeadJob], image: BeforeImage) -> None:
    tables = state.tables
    waits = {row.first: row for row in image.waits}
    callbacks: dict[int, Callbacks] = {}
    for letter in letters:
        job_id = letter.job.id
        if (row := tables.dependents.of(job_id)) is not None:
            waits.setdefault(row.first, row)
        for watcher in tables.watched.of(job_id):
            if watcher.kind == CALLBACKS:
                callbacks[watcher.id] = tables.callbacks.get(watcher.id)
            elif watcher.kind == WORKFLOWS:
                image.steps[job_id] = watcher.id, watcher.place
            elif watcher.kind == CALLS and state.level >= LEVEL_11:
                is_own = tables.callers.get(watcher.id).calls[job_id].is_own
                image.called += [job_id] if is_own and job_id in tables.jobs else []
        if state.level >= LEVEL_15 and job_id in tables.dead:
            image.failed_calls += _failed_calls(state, job_id)
        caller = tables.callers.find(job_id)
        ended_calls = (
            {i: called for i, called in caller.calls.items() if called.outcome} if caller else {}
        )
        if (
            ended_calls
            or _awaits_finishing_call(state, job_id)
            or _awaits_keyed_work(state, job_id)
        ):
            image.callers.append(Caller(job_id, ended_calls))
    image.waits, image.callbacks = [*waits.values()], [*callbacks.values()]


def _awaits_finishing_call(state: State, job_id: int) -> bool:
    """Return whether cancelling this function leaves a call that finishes and is then undone."""
    caller = state.tables.callers.find(job_id)
    if caller is None or job_id not in state.tables.jobs:
        return False
    children = (state.tables.jobs.get(i) for i, each in caller.calls.items() if each.must_finish)
    return any(child is not None and child.attempt for child in children)


def _awaits_keyed_work(state: State, job_id: int) -> bool:
    """Return whether cancelling this function loses keys that its calls have used, at any depth."""
    callers = state.tables.callers
    job_ids = [job_id] if state.level >= LEVEL_15 and job_id in state.tables.jobs else []
    for caller in job_ids:
        own = (i for i in callers.open_calls(caller) if callers.get(caller).calls[i].is_own)
        job_ids.extend([i for i in own if i != job_id])
    rows = map(state.tables.functions.find, job_ids[1:])
    return any(row is not None and not is_keyless(row) for row in rows)


def _failed_calls(state: State, job_id: int) -> list[Caller]:
    """Return the failed calls that this dead letter has made, and those that wait for its retry."""
    callers = state.tables.callers
    own = callers.find(job_id)
    pairs = [(own, each) for each in own.calls] if own is not None else []
    pairs += [(row, job_id) for row in callers.callers_of(job_id)]
    return [
        Caller(row.job_id, {child: row.calls[child]})
        for row, child in pairs
        if row.calls[child].is_resumable and child in state.tables.dead
    ]


def restored_due_ms(state: State, old_due_ms: int) -> int:
    """Return a restored job's due time. From level 11 on it keeps its place in the queue."""
    return old_due_ms if state.level >= LEVEL_11 else max(old_due_ms, state.now_ms)
