"""Effects: facts that applying a batch brought about. Hints, not truth.

Columns of one object instead of an object per fact: a batch may move thousands of jobs. Leader
actors act on them and every node feeds its projections; whoever misses one can rebuild from state.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from copy import copy
from itertools import compress, repeat
from operator import attrgetter
from typing import Any, NamedTuple

from msgspec import Struct

from cluster.machine.base.runs import InRuns
from cluster.machine.durable.records import Function
from cluster.machine.jobs.keys.table import KeyRow, KeyUsage
from cluster.machine.jobs.lifecycle import COMPLETED
from cluster.machine.jobs.links.requests import Needs
from cluster.machine.limits.table import Limit, Subject
from cluster.machine.model import ScheduleEvent
from cluster.machine.queues import Control
from cluster.machine.tables import Block, Job, JobTable, Slice, SpecRow
from cluster.machine.workers.rates import Spent, Use

UNDONE = "undone"  # `error_type` of an end that somebody took back


class Finished(Struct, frozen=True, gc=False):
    """A job left the live table. `job` is its last row; `finished_ms` is replicated time."""

    job: Job
    finished_ms: int
    output: bytes | None = None
    error_type: str = ""
    error_message: str = ""
    log: str = ""
    needs: Needs | KeyRow | None = None
    notes: bytes = b""
    spent: Spent | None = None  # None: nobody said a price
    uses: tuple[Use, ...] = ()
    is_repeat: bool = False  # this end was reported before, so totals must not count it again


class Began(InRuns[Job]):
    """Jobs whose attempts began."""

    @staticmethod
    def likeness(fact: Job) -> tuple[SpecRow, int, int]:
        return fact.kind, fact.run_at_ms, fact.started_ms


class BeganTogether(Struct, frozen=True, gc=False):
    """Jobs of a slice."""

    jobs: JobTable
    some: Slice
    ids: Sequence[int]

    def each(self) -> list[Job]:
        """Those that are no longer live have mostly completed in the same batch."""
        rows = zip(self.ids, self.jobs.row_of_each(self.ids), strict=True)
        return [row or self.some.rows((job_id,), COMPLETED)[0] for job_id, row in rows]


class Ended(InRuns[Finished]):
    """Jobs that ended. Alike are those of one kind that began and ended together, in the same
    way."""

    @staticmethod
    def likeness(fact: Finished) -> tuple[SpecRow, int, int, int]:
        job = fact.job
        return job.kind, job.state, job.started_ms, fact.finished_ms

    def add_all(self, others: list[Finished]) -> None:
        """Without making any."""
        for facts, together in others.pieces() if isinstance(others, Ended) else [(others, None)]:
            if isinstance(together, EndedTogether):
                self.add_unmade(together.first(), len(together.ids), together)
            else:
                self += facts

    def job_ids(self, start: int = 0) -> list[int]:
        """Of those from this place on, where a piece begins, without making any."""
        ids: list[int] = []
        for facts, together in self.pieces(start):
            ids += [each.job.id for each in facts] if together is None else together.ids
        return ids


class EndedTogether(Struct, frozen=True, gc=False):
    """Jobs of a slice that have ended in the same way. `outputs` and `needs` are empty if none has
    any."""

    some: Slice
    ids: Sequence[int]
    finished_ms: int
    outputs: Sequence[bytes | None]
    state: int = COMPLETED
    error_type: str = ""
    error_message: str = ""
    spent: Spent | None = None  # by each
    needs: Sequence[KeyRow | None] = ()

    def first(self) -> Finished:
        """Without its output and keys."""
        job, errors = self.some.row(self.ids[0], self.state), (self.error_type, self.error_message)
        return Finished(job, self.finished_ms, None, *errors, spent=self.spent)

    def each(self) -> list[Finished]:
        jobs, outputs = self.some.rows(self.ids, self.state), self.outputs or repeat(None)
        texts = map(repeat, (self.error_type, self.error_message, ""))
        rest: tuple[Any, ...] = (self.needs or repeat(None), repeat(b""), repeat(self.spent))
        return [*map(Finished, jobs, repeat(self.finished_ms), outputs, *texts, *rest)]


class Effects(Struct, gc=False):
    """What happened, in the order it happened within each column."""

    jobs_ready: list[Job | Block]  # may be assigned from now on
    # Left the ready queue without running (cancelled, expired); one may stand for all of a block.
    jobs_withdrawn: list[Job]
    jobs_assigned: Began
    jobs_finished: Ended
    jobs_stopped: list[tuple[int, int, int]]  # (worker id, job id, attempt): stop it there
    jobs_overdue: list[tuple[int, int]]  # (job id, attempt): the worker let the deadline pass
    jobs_retrying: int
    schedules_due: list[tuple[str, int]]  # (schedule id, nominal fire time)
    workers_changed: list[int]  # joined, updated, draining
    workers_left: list[int]
    jobs_stopping: list[tuple[int, int, int]]  # as jobs_stopped, but its answer is awaited
    schedule_events: list[tuple[str, ScheduleEvent]]
    schedule_lags_ms: list[int]  # from fire time to launch, of those on time
    calendars_changed: list[str]  # put or deleted
    controls_changed: list[Control]
    limits_changed: list[Limit]
    others_ended: list[int]  # ids of no job: workflows that are over, lock waits, replies, state
    places_freed: list[KeyUsage | Subject]  # of keys: an attempt ended
    functions_told: list[tuple[int, int, int]]  # (worker id, job id, attempt): a wait has ended
    functions_ended: list[tuple[Job, Function]]  # what jobs that are over had saved
    jobs_undone: list[Finished]  # they live again: how they had ended, but for UNDONE
    jobs_returning: frozenset[int] = frozenset()  # if ready, these stand where they stood
    has_replays: bool = False  # a dead letter lives again, so a job may end twice in this entry
    # Dead letters whose replay was undone, each with the length of `jobs_finished` at that time.
    jobs_dead_again: Sequence[tuple[int, Finished]] = ()


KINDS = Effects.__struct_fields__
SORTS_MAX = 1_000  # of entries, by the kinds of their effects
_columns = attrgetter(*KINDS)

TOLD_AT_ONCE = 5_000  # jobs, to a listener that can take them in parts

EffectsListener = Callable[[Effects, int], None]


class Concern(NamedTuple):
    listener: EffectsListener
    kinds: frozenset[str]
    in_parts: bool


Concerned = list[Concern]


class Listeners:
    """Functions that are called with effects, each for the kinds (fields of `Effects`) that it
    asked for, or for all."""

    def __init__(self) -> None:
        self._listeners: Concerned = []
        # By which kinds happened: entries are of few sorts.
        self._concerned: dict[tuple[bool, ...], Concerned] = {}

    def add(
        self, listener: EffectsListener, kinds: Collection[str], *, in_parts: bool = False
    ) -> None:
        assert set(kinds) <= set(KINDS), f"no such effects: {kinds}"
        self._listeners.append(Concern(listener, frozenset(kinds), in_parts))
        self._concerned.clear()

    def in_turns(
        self, effects: Effects, *, at_once: bool
    ) -> Iterator[tuple[Concerned, Effects] | None]:
        """Whom to tell what. None where others should run: between any two, unless `at_once` is
        quick enough."""
        concerned, is_long = self._of(effects), _is_long(effects)
        if at_once and not is_long:
            yield concerned, effects
            return
        for each in concerned:
            for part in _parts(effects) if is_long and each.in_parts else (effects,):
                yield None
                yield [each], part

    def _of(self, effects: Effects) -> Concerned:
        happened = tuple(map(bool, _columns(effects)))
        concerned = self._concerned.get(happened)
        return self._find(happened) if concerned is None else concerned

    def _find(self, happened: tuple[bool, ...]) -> Concerned:
        if len(self._concerned) >= SORTS_MAX:
            self._concerned.clear()
        told = set(compress(KINDS, happened))
        found = [e for e in self._listeners if not e.kinds or not e.kinds.isdisjoint(told)]
        self._concerned[happened] = found
        return found


def _is_long(effects: Effects) -> bool:
    return (
        len(effects.jobs_ready) > TOLD_AT_ONCE
        or len(effects.jobs_finished) > TOLD_AT_ONCE
        or len(effects.jobs_assigned) > TOLD_AT_ONCE
    )


def _parts(effects: Effects) -> Iterator[Effects]:
    """Thousands of jobs at a time, each kind by itself; then the rest."""
    rest = copy(effects)
    for kind in ("jobs_ready", "jobs_assigned", "jobs_withdrawn", "places_freed", "jobs_finished"):
        all_of_it = getattr(effects, kind)
        for start in range(0, len(all_of_it), TOLD_AT_ONCE):
            part = new_effects()
            part.jobs_returning = effects.jobs_returning
            setattr(part, kind, type(all_of_it)(all_of_it[start : start + TOLD_AT_ONCE]))
            yield part
        setattr(rest, kind, type(all_of_it)())
    yield rest


class Asked:
    """Effects of the kinds that a listener asked for. Where this is strict, a look at another kind
    raises: in production nobody would call the listener for it."""

    def __init__(self, effects: Effects, kinds: Collection[str]) -> None:
        self._effects = effects
        self._kinds = kinds

    def __getattr__(self, name: str) -> Any:
        if name not in self._kinds:
            raise LookupError(f"reads {name} and did not ask for it: see `RaftState.on_effects`")
        return getattr(self._effects, name)


def ready_rows(effects: Effects) -> Iterator[Job]:
    """Ready jobs one by one; of blocks, the jobs that are still in them. Read them at once."""
    for entry in effects.jobs_ready:
        if isinstance(entry, Job):
            yield entry
        else:
            yield from map(entry.look, entry.ids())


def new_effects() -> Effects:
    return Effects(
        [], [], Began(), Ended(), [], [], 0, [], [], [], [], [], [], [], [], [], [], [], [], [], []
    )
