"""The types with which views describe a job, and select jobs."""

from collections.abc import Iterable

from msgspec import Struct

from cluster.machine.reducers.jobs.key_and_date_filter import KeysAndDates
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.attempt_cost import Spent, Use
from cluster.machine.stored.jobs.requirements import Wants
from cluster.machine.stored.jobs.rows import Attempt, JobKey, JobSpec
from cluster.machine.stored.jobs.tables.notes import Search
from cluster.machine.stored.queues.rows import Control, QueueSet
from quorate.wire.parsing.encoded_attributes import is_created_by


class JobView(Struct, gc=False):
    """A read-only copy of a live or finished job, with the reasons why it may be waiting."""

    id: int
    spec: JobSpec
    payload: bytes
    state: int
    created_ms: int
    run_at_ms: int
    attempt: int
    failures: int
    worker_id: int = 0
    started_ms: int = 0
    finished_ms: int = 0
    error_type: str = ""
    error_message: str = ""
    output: bytes | None = None
    log: str = ""
    unique_key: str = ""
    schedule_id: str = ""
    nominal_ms: int = 0
    expires_at_ms: int = 0
    deadline_ms: int = 0
    attempts: list[Attempt] | None = None
    # For a ready job, these fields say what keeps it from starting.
    is_offered: bool = True  # False: no registered worker serves its queue and task
    is_queue_paused: bool = False
    is_name_paused: bool = False
    is_queue_full: bool = False  # its concurrency or rate limit is reached
    is_name_full: bool = False
    is_key_full: bool = False
    is_broken: bool = False  # a circuit breaker is open
    is_tenant_full: bool = False
    waits_for_budget: bool = False
    windows: Control | None = None  # its queue, if that has time windows that the job must keep
    seen_ms: int = 0  # the replicated time of this view; set with `windows`
    keys: tuple[JobKey, ...] = ()
    wants: Wants | None = None  # what it requires of its worker
    locks: tuple[str, ...] = ()  # set only when a single job is looked up
    unmet: str = ""  # why no registered worker can meet `wants`
    is_room: bool = True  # False: all workers that could take it are full
    needs_lock: bool = False  # it waits for locks
    is_away: bool = False  # its durable function is suspended
    is_stopped: bool = False  # it is pending, because its last attempt has stopped
    notes: bytes = b""
    spent: Spent | None = None  # None: the workers have no price
    uses: tuple[Use, ...] = ()
    output_types: str = ""


class JobFilter(Struct, frozen=True, gc=False):
    """The criteria for listing jobs. An empty string matches anything."""

    status: str = ""
    queue: str = ""
    name: str = ""
    tag: str = ""
    # this and the next field are not in the spec: see `fits`
    schedule_id: str = ""
    created_before_ms: int = 0
    queues: QueueSet | None = None  # the queues that the caller may see; None: all
    tags: frozenset[str] = frozenset()  # a job needs any one of these; empty: no condition
    notes: Search | None = None
    keys_and_dates: KeysAndDates | None = None
    created_by: str = ""  # see `is_created_by`

    def is_of(self, queue: str) -> bool:
        return self.queue in ("", queue) and (self.queues is None or self.queues.includes(queue))

    def fits(self, created_ms: int, schedule_id: str) -> bool:
        """Return whether a job passes the criteria that `matches_spec` cannot check from its
        spec."""
        is_old = not self.created_before_ms or created_ms < self.created_before_ms
        return is_old and self.schedule_id in ("", schedule_id)

    def live_states(self) -> set[int]:
        """Return the states of live jobs that match the status criterion."""
        states = {s for s, status in lifecycle.STATUS.items() if self.status in ("", status)}
        return set() if all(map(lifecycle.is_finished, states)) else states

    def matches_spec(self, spec: JobSpec) -> bool:
        return (
            self.is_of(spec.queue)
            and (not self.name or spec.name == self.name)
            and (not self.tag or self.tag in spec.tags)
            and (not self.tags or not self.tags.isdisjoint(spec.tags))
            and (not self.created_by or is_created_by(spec.tags, self.created_by))
        )

    def fits_now(self, view: JobView) -> bool:
        return self.matches(view.state, view.spec) and self.matches_notes(view.notes)

    def matches_keys_and_dates(self, view: JobView, keys: Iterable[JobKey]) -> bool:
        wanted = self.keys_and_dates
        return wanted is None or (
            wanted.fits(view.spec.queue, view.unique_key, view.created_ms, view.finished_ms)
            and wanted.fits_keys(keys)
        )

    def matches_notes(self, notes: bytes) -> bool:
        return self.notes is None or self.notes.fits(notes)

    def matches(self, state: int, spec: JobSpec) -> bool:
        return (not self.status or lifecycle.STATUS[state] == self.status) and self.matches_spec(
            spec
        )
