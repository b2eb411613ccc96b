"""Effects: the notifications of what applying a batch changed, such as jobs that became ready.

A batch may affect thousands of jobs, so `Effects` has one list per kind of change. The leader's
actors react to effects, and every node updates its projections from them. Effects are only hints: a
listener that misses one can rebuild its data from the state.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from copy import copy
from functools import partial
from itertools import compress, repeat
from operator import attrgetter
from typing import Any, NamedTuple, Protocol

from msgspec import Struct
from msgspec.structs import replace

from cluster.machine.base.cold_values import ColdBytes, ColdField
from cluster.machine.base.similar_effect_grouping import RunList
from cluster.machine.stored.durable.rows import Function
from cluster.machine.stored.jobs.attempt_cost import Spent, Use
from cluster.machine.stored.jobs.lifecycle import COMPLETED
from cluster.machine.stored.jobs.rows import Needs
from cluster.machine.stored.jobs.storage.rows import Job, SpecRow
from cluster.machine.stored.jobs.storage.table import JobEntry
from cluster.machine.stored.jobs.tables.limit_keys import KeyRow, KeyUsage
from cluster.machine.stored.limits.rows import Limit, LimitSubject
from cluster.machine.stored.queues.rows import Control
from cluster.machine.stored.schedules.rows import ScheduleEvent
from cluster.machine.stored.workers.rows import WorkerSpec

UNDONE_ERROR_TYPE = "undone"  # `error_type` of an ending that was reversed by undo


class Finished(Struct, frozen=True, gc=False):
    """Reports that a job has ended. `job` is its final row, and `finished_ms` is replicated
    time."""

    job: Job
    finished_ms: int
    output: bytes | None = None
    error_type: str = ""
    error_message: str = ""
    log: str = ""
    needs: Needs | KeyRow | None = None
    notes: bytes = b""
    spent: Spent | None = None  # None: the workers have no price
    uses: tuple[Use, ...] = ()
    is_repeat: bool = False  # this end was reported before, so totals must not count it again
    output_types: str = ""


class WorkerDeparture(NamedTuple):
    """Reports that a worker has left. `is_lost` is False after a clean shutdown."""

    spec: WorkerSpec
    registered_ms: int
    is_lost: bool
    id: int
    silent_ms: int  # see `RemoveWorker`
    is_expected: bool  # see `RemoveWorker`


class StartedAttempts(RunList[Job]):
    """The list of jobs that started an attempt in this batch."""

    @staticmethod
    def similarity_key(entry: Job) -> tuple[SpecRow, int, int]:
        return entry.spec_row, entry.run_at_ms, entry.started_ms


class EndedJobs(RunList[Finished]):
    """The list of jobs that ended in this batch. Neighbours form a run if they have the same spec,
    final state, start time and end time."""

    @staticmethod
    def similarity_key(entry: Finished) -> tuple[SpecRow, int, int, int]:
        job = entry.job
        return job.spec_row, job.state, job.started_ms, entry.finished_ms

    def add_all(self, others: list[Finished]) -> None:
        """Append all entries of `others` without materialising lazy ones."""
        for entries, lazy_run in (
            others.segments() if isinstance(others, EndedJobs) else [(others, None)]
        ):
            if isinstance(lazy_run, EndedRun):
                self.add_lazy_run(lazy_run.first(), len(lazy_run.ids), lazy_run)
            else:
                self += entries

    def pieces(self, size: int) -> Iterator[EndedJobs]:
        """Yield each lazy run alone, and the other entries in lists of up to `size`. Reading a
        piece materialises nothing else."""
        for entries, lazy_run in self.segments():
            for start in range(0, len(entries), size):
                yield EndedJobs(entries[start : start + size])
            if isinstance(lazy_run, EndedRun):
                piece = EndedJobs()
                piece.add_lazy_run(lazy_run.first(), len(lazy_run.ids), lazy_run)
                yield piece

    def job_ids(self, start: int = 0) -> list[int]:
        """Return the job ids from position `start` on, without materialising lazy entries. `start`
        must not lie inside a lazy run."""
        ids: list[int] = []
        for entries, lazy_run in self.segments(start):
            ids += [each.job.id for each in entries] if lazy_run is None else lazy_run.ids
        return ids


class SimilarJobs(Protocol):
    """Jobs that differ only in id and payload, for which the job storage builds rows on demand."""

    @property
    def payloads(self) -> ColdBytes: ...

    def row(self, job_id: int, state: int) -> Job: ...

    def rows(self, ids: Sequence[int], state: int) -> list[Job]: ...

    def blob_of(self, ids: Sequence[int]) -> tuple[bytes, Sequence[int]]:
        """Return the concatenated payloads of these jobs and the length of each."""

    def payload_bytes(self, ids: Sequence[int]) -> int: ...

    def payload_field(self) -> ColdField: ...


class EndedRun(Struct, frozen=True, gc=False):
    """A lazy entry of `EndedJobs` for similar jobs that ended in the same way. `outputs`, `needs`
    and `logs` are empty if no job has any."""

    some: SimilarJobs
    ids: Sequence[int]
    finished_ms: int
    outputs: Sequence[bytes | None]
    state: int = COMPLETED
    error_type: str = ""
    error_message: str = ""
    spent: Spent | None = None  # per job
    needs: Sequence[KeyRow | None] = ()
    logs: Sequence[str] = ()

    def first(self) -> Finished:
        """Return the `Finished` of the first job, without its output, keys and log."""
        job, errors = self.some.row(self.ids[0], self.state), (self.error_type, self.error_message)
        return Finished(job, self.finished_ms, None, *errors, spent=self.spent)

    def of_job(self, job_id: int) -> Finished:
        """Like `first`, for any of the jobs."""
        return replace(self, ids=(job_id,)).first()

    def payloads(self) -> tuple[bytes, Sequence[int]]:
        """Return the concatenated payloads of the jobs and the length of each."""
        return self.some.blob_of(self.ids)

    def each(self) -> list[Finished]:
        jobs, outputs = self.some.rows(self.ids, self.state), self.outputs or repeat(None)
        texts = repeat(self.error_type), repeat(self.error_message), self.logs or repeat("")
        rest: tuple[Any, ...] = (self.needs or repeat(None), repeat(b""), repeat(self.spent))
        return [*map(Finished, jobs, repeat(self.finished_ms), outputs, *texts, *rest)]


class Effects(Struct, gc=False):
    """The changes that one batch made. Each list is in the order in which the changes happened."""

    jobs_ready: list[JobEntry]  # may be assigned from now on
    # Jobs that left the ready queue without running. One row may represent many similar jobs.
    jobs_withdrawn: list[Job]
    jobs_assigned: StartedAttempts
    jobs_finished: EndedJobs
    jobs_stopped: list[tuple[int, int, int]]  # (worker id, job id, attempt) to stop
    jobs_overdue: list[tuple[int, int]]  # (job id, attempt) past its timeout or deadline
    jobs_retrying: int
    schedules_due: list[tuple[str, int]]  # (schedule id, nominal fire time)
    workers_changed: list[int]  # joined, updated, draining
    workers_left: list[int]
    jobs_stopping: list[tuple[int, int, int]]  # like jobs_stopped, but the worker must confirm
    schedule_events: list[tuple[str, ScheduleEvent]]
    schedule_lags_ms: list[int]  # from fire time to launch, for runs that were on time
    calendars_changed: list[str]  # put or deleted
    controls_changed: list[Control]
    limits_changed: list[Limit]
    others_ended: list[int]  # ids of finished workflows, lock waits, replies and published state
    places_freed: list[KeyUsage | LimitSubject]  # key values and limits that have capacity again
    functions_woken: list[tuple[int, int, int]]  # (worker id, job id, attempt) whose wait ended
    functions_ended: list[tuple[Job, Function]]  # the step journals of finished jobs
    jobs_undone: list[Finished]  # restored by undo: their earlier ending, marked UNDONE
    jobs_returning: set[int] | None = None  # ready jobs that regain their queue position
    has_replays: bool = False  # a dead letter was replayed, so a job may end twice in this entry
    # Dead letters whose replay was undone, each with the length of `jobs_finished` at that time.
    jobs_dead_again: Sequence[tuple[int, Finished]] = ()
    workers_departed: list[WorkerDeparture] | None = None  # the details of `workers_left`
    cells_changed: bool = False  # the directory of cells, or a copy of its keys
    has_undated_waits: bool = False  # a step waits for an event whose name has a placeholder
    erasures_changed: bool = False  # an erasure was recorded, or its large files were deleted


EFFECT_KINDS = Effects.__struct_fields__
CACHED_COMBINATIONS_MAX = 1_000  # cached combinations of effect kinds
_columns = attrgetter(*EFFECT_KINDS)

JOBS_PER_DELIVERY = 5_000  # jobs per call, for a listener that accepts chunks

EffectsListener = Callable[[Effects, int], None]


class Subscription(Struct, frozen=True):
    listener: EffectsListener
    kinds: frozenset[str]
    in_parts: bool
    leader_only: bool


Subscriptions = list[Subscription]


class EffectSubscribers:
    """The subscribers to effects. Each subscribes to some kinds (fields of `Effects`) or to all."""

    def __init__(self) -> None:
        self._listeners: Subscriptions = []
        # Caches the listeners for each role and combination of effect kinds. Few of those occur.
        self._by_kinds: dict[tuple[bool, tuple[bool, ...]], Subscriptions] = {}

    def add(
        self,
        listener: EffectsListener,
        kinds: Collection[str],
        *,
        in_parts: bool = False,
        leader_only: bool = False,
    ) -> None:
        assert set(kinds) <= set(EFFECT_KINDS), f"no such effects: {kinds}"
        self._listeners.append(Subscription(listener, frozenset(kinds), in_parts, leader_only))
        self._by_kinds.clear()

    def deliveries(
        self, effects: Effects, *, at_once: bool, is_leader: bool = True
    ) -> Iterator[tuple[Subscriptions, Effects] | None]:
        """Yield pairs of listeners and the effects to deliver to them. None means that the caller
        should yield to the event loop. With `at_once`, small effects are delivered in a single
        pair."""
        subscriptions, is_large = self._subscriptions_for(effects, is_leader), _is_large(effects)
        if at_once and not is_large:
            yield subscriptions, effects
            return
        for subscription in subscriptions:
            for part in _parts(effects) if is_large and subscription.in_parts else (effects,):
                yield None
                yield [subscription], part

    def _subscriptions_for(self, effects: Effects, is_leader: bool) -> Subscriptions:
        present_kinds = tuple(map(bool, _columns(effects)))
        subscriptions = self._by_kinds.get((is_leader, present_kinds))
        return self._find(is_leader, present_kinds) if subscriptions is None else subscriptions

    def _find(self, is_leader: bool, present_kinds: tuple[bool, ...]) -> Subscriptions:
        if len(self._by_kinds) >= CACHED_COMBINATIONS_MAX:
            self._by_kinds.clear()
        kinds = set(compress(EFFECT_KINDS, present_kinds))
        of_role = [each for each in self._listeners if is_leader or not each.leader_only]
        found = [each for each in of_role if not each.kinds or not each.kinds.isdisjoint(kinds)]
        self._by_kinds[is_leader, present_kinds] = found
        return found


def _is_large(effects: Effects) -> bool:
    return (
        len(effects.jobs_ready) > JOBS_PER_DELIVERY
        or len(effects.jobs_finished) > JOBS_PER_DELIVERY
        or len(effects.jobs_assigned) > JOBS_PER_DELIVERY
    )


def _parts(effects: Effects) -> Iterator[Effects]:
    """Split large effects into chunks of one kind each, followed by all remaining kinds."""
    rest = copy(effects)
    for kind in ("jobs_ready", "jobs_assigned", "jobs_withdrawn", "places_freed"):
        entries = getattr(effects, kind)
        for start in range(0, len(entries), JOBS_PER_DELIVERY):
            part = new_effects()
            part.jobs_returning = effects.jobs_returning
            setattr(part, kind, type(entries)(entries[start : start + JOBS_PER_DELIVERY]))
            yield part
        setattr(rest, kind, type(entries)())
    for piece in effects.jobs_finished.pieces(JOBS_PER_DELIVERY):
        part = new_effects()
        part.jobs_finished = piece
        yield part
    rest.jobs_finished = EndedJobs()
    yield rest


class SubscribedEffects:
    """A strict view of `Effects` that raises if a listener reads a kind that it did not subscribe
    to. In production the listener would not be called for that kind."""

    def __init__(self, effects: Effects, kinds: Collection[str]) -> None:
        self._effects = effects
        self._kinds = kinds

    def __getattr__(self, name: str) -> Any:
        if name not in self._kinds:
            raise LookupError(
                f"internal error: a state listener reads the effects {name} and did not ask for "
                "them: see `RaftState.on_effects`"
            )
        return getattr(self._effects, name)


def with_strict_effects(subscription: Subscription) -> Subscription:
    """Return a subscription whose listener can read only the kinds that it subscribed to."""
    if not subscription.kinds:
        return subscription
    return replace(subscription, listener=partial(_call_strictly, subscription))


def _call_strictly(subscription: Subscription, effects: Effects, index: int) -> None:
    view: Any = SubscribedEffects(effects, subscription.kinds)
    subscription.listener(view, index)


def note_returning(effects: Effects, job_ids: Iterable[int]) -> None:
    """Record that these jobs go back to their old positions when they become ready."""
    if effects.jobs_returning is None:
        effects.jobs_returning = set()
    effects.jobs_returning.update(job_ids)


def new_effects() -> Effects:
    return Effects(
        [],
        [],
        StartedAttempts(),
        EndedJobs(),
        [],
        [],
        0,
        [],
        [],
        [],
        [],
        [],
        [],
        [],
        [],
        [],
        [],
        [],
        [],
        [],
        [],
    )
