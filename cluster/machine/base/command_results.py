"""The results that commands return. A refusal is a `Rejected` value, never an exception.

The API maps each `Rejected` to an HTTP status.
"""

from enum import IntEnum

from msgspec import Struct


class Rejected(IntEnum):
    """The reason why a command was refused and changed nothing."""

    STALE_EPOCH = 1  # proposed by a deposed leader
    INTERNAL = 2  # a bug, which is counted and logged
    UNKNOWN_JOB = 3
    STALE_ATTEMPT = 4
    NOT_READY = 5
    FINISHED = 6  # already completed, failed or cancelled
    NOT_DEAD = 7  # only a failed job can be retried
    CONFLICT = 8  # unique key or schedule id is taken
    KEY_MISMATCH = 9  # idempotency key seen with another request
    UNKNOWN_SCHEDULE = 10
    STALE_FIRE = 11  # this occurrence was launched already
    PAUSED = 12
    UNKNOWN_WORKER = 13
    UNDECODABLE = 14
    STALE_VERSION = 15  # the definition changed since it was read
    IN_USE = 16  # other state refers to it, as a schedule does to a calendar
    UNKNOWN_CALENDAR = 17
    UNKNOWN_BACKFILL = 18
    ENDED = 19  # the schedule has launched its last run
    FULL = 20  # a table has reached its limit
    UNKNOWN_KEY = 65
    LAST_ADMIN = 66  # no key could create keys afterwards
    UNDONE = 67  # the workflow of this job was undone
    UNKNOWN_SECRET = 68
    UNKNOWN_SIGN_ON = 69
    UNKNOWN = 70  # no resource has this name
    TOO_MANY = 71  # too many steps in one function
    TOO_LARGE = 72  # the step results of one function are too large
    AFTER_REFUSED = 73  # an earlier report was refused, so this one must be sent again
    JOB_OVER = 75  # the job has ended, and only the history has its outcome
    CALLED = 76  # a function has stopped waiting for this job
    BACKLOG_FULL = 84  # too many events of one name wait for functions
    BACKLOGS_FULL = 85  # too many events of one tenant wait for functions
    EVENTS_LOST = 86  # events that a function asks for were dropped to make room
    TENANT_DELETED = 90  # an undo cannot bring back the jobs of a deleted tenant
    ERASED = 91  # an undo cannot bring back an erased job
    MAILBOX_CLOSED = 98
    MAILBOX_FULL = 99  # the mailbox of one job
    MAILBOXES_FULL = 100  # the mailboxes of all jobs, and the share of the tenant
    TOO_MANY_STATES = 101  # names under which one function publishes
    STEPS_FOLLOWED = 102  # steps followed a failed step of a function, and may be its compensation
    CALLS_STOPPING = 103  # calls of a failed function still run, and may have to be undone
    MUST_FINISH = 104  # a call has begun, and its undo needs its result
    LACKS_TYPES = 105  # the worker of a job would read its message as plain JSON
    LOCK_CYCLE = 110  # a called job needs a lock whose holder waits for the caller
    SUPERSEDED = 120  # a later run of the schedule has replaced this run
    PAST_UNFINISHED = 121  # the schedule's previous interval has not succeeded
    OLD_INPUTS = 122  # the payload has a result of a workflow step that was rerun or marked since


class Done(Struct, array_like=True, frozen=True, gc=False):
    """The command succeeded and has no other result."""


DONE = Done()


class Submitted(Struct, array_like=True, frozen=True, gc=False):
    """The result of a submission: `count` jobs were created with ids from `first` on. If `ids` is
    set, it has the id for each submitted job, or 0 for a refused one. A negative id is a refusal
    too, and names the dead letter that keeps the job's unique key. The API refuses stuck jobs in
    the same way."""

    first: int
    count: int
    ids: list[int] | None = None
    replayed: bool = False

    @property
    def are_all_new(self) -> bool:
        """Whether each submitted job got the next id, because no unique key was taken."""
        return self.ids is None or self.ids == [*range(self.first, self.first + self.count)]


class SubmittedEach(Struct, array_like=True, frozen=True, gc=False):
    """The result of each request in a `SubmitEach`, and the jobs that each worker was assigned."""

    results: list[Submitted | Rejected]
    assigned: dict[int, list[int]]


class Settled(Struct, array_like=True, frozen=True, gc=False):
    """The result of a command for many jobs. The command was applied to all of them except the
    stale or unknown ones in `refused`."""

    refused: list[int]


NONE_REFUSED = Settled([])


class PerJobCodes(Struct, array_like=True, frozen=True, gc=False):
    """One code for each job, in the order of the command: 0 or a `Rejected`."""

    codes: list[int]


class ScheduleSaved(Struct, array_like=True, frozen=True, gc=False):
    schedule_id: str


class ScheduleVersioned(ScheduleSaved, array_like=True, frozen=True, gc=False):
    """A schedule's id and new version, from level 5 on. The version is returned because
    another change may be applied before the response is written."""

    version: int


class ScheduleFired(Struct, array_like=True, frozen=True, gc=False):
    """The id of the first on-time run that a schedule started; 0 if its overlap policy started
    none."""

    job_id: int


class BackfillStarted(Struct, array_like=True, frozen=True, gc=False):
    backfill_id: int


class Registered(Struct, array_like=True, frozen=True, gc=False):
    worker_id: int


class AssignedIds(Struct, array_like=True, frozen=True, gc=False):
    """The ids of the new jobs that were assigned to the worker. The other jobs are unchanged."""

    job_ids: list[int]


class CreatedId(Struct, array_like=True, frozen=True, gc=False):
    """The result of a command that creates an object: the number that identifies the object."""

    number: int


class UndoResult(Struct, array_like=True, frozen=True, gc=False):
    """The result of an undo: the affected jobs, each with 0 or a `Rejected` code."""

    job_ids: list[int]
    codes: list[int]


class LockResult(Struct, array_like=True, frozen=True, gc=False):
    """The result of a lock request. If the caller did not get the lock, `owner` is a current
    holder, `fence` is 0, and `ticket` identifies the caller's wait, if it waits."""

    owner: str
    fence: int
    expires_ms: int
    ticket: int = 0


class EventDelivered(Struct, array_like=True, frozen=True, gc=False):
    """The result of sending an event. `count` is the number of steps that were waiting for it."""

    count: int
    expires_ms: int


class EventAlreadyDelivered(EventDelivered, array_like=True, frozen=True, gc=False):
    """The original result, returned when an event is sent again with the same idempotency key."""

    job_ids: list[int]


Result = (
    Rejected
    | Done
    | Submitted
    | SubmittedEach
    | Settled
    | PerJobCodes
    | ScheduleSaved
    | ScheduleVersioned
    | ScheduleFired
    | BackfillStarted
    | Registered
    | AssignedIds
    | CreatedId
    | UndoResult
    | LockResult
    | EventDelivered
)
