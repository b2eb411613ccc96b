"""What a command answers: a value, never an exception.

`Rejected` names the expected refusals; the API edge maps each to a status once.
"""

from __future__ import annotations

from enum import IntEnum

from msgspec import Struct


class Rejected(IntEnum):
    """Why a command changed nothing."""

    STALE_EPOCH = 1  # proposed by a deposed leader
    INTERNAL = 2  # a bug: counted and logged loudly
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
    IN_USE = 16  # a schedule names this calendar
    UNKNOWN_CALENDAR = 17
    UNKNOWN_BACKFILL = 18
    ENDED = 19  # the schedule launched all it was allowed to
    FULL = 20  # a bound of the machine is reached
    UNKNOWN_KEY = 65
    LAST_ADMIN = 66  # nobody could make keys any more
    UNDONE = 67  # the workflow of this job was undone
    UNKNOWN_SECRET = 68
    UNKNOWN_SIGN_ON = 69
    UNKNOWN = 70  # nothing has this name
    TOO_MANY = 71  # steps of one function
    TOO_LARGE = 72  # the results of one function
    AFTER_REFUSED = 73  # what was said before it was refused: say it again
    JOB_OVER = 75  # only the history knows how it ended
    CALLED = 76  # a function that waited for this job does so no more
    BACKLOG_FULL = 84  # too many events of one name wait for functions
    BACKLOGS_FULL = 85  # too many events of one tenant wait for functions
    EVENTS_LOST = 86  # events that a function asks for were dropped to make room
    TENANT_DELETED = 90  # an undo cannot bring back the jobs of a deleted tenant
    MAILBOX_CLOSED = 98
    MAILBOX_FULL = 99  # the mailbox of one job
    MAILBOXES_FULL = 100  # the mailboxes of all jobs, and the share of the tenant
    TOO_MANY_STATES = 101  # names under which one function publishes
    STEPS_FOLLOWED = 102  # steps followed a failed step of a function, and may be its compensation
    CALLS_STOPPING = 103  # calls of a failed function still run, and may have to be undone


class Done(Struct, array_like=True, frozen=True, gc=False):
    """The command did what it says."""


DONE = Done()


class Submitted(Struct, array_like=True, frozen=True, gc=False):
    """`first`..`first+count-1` were created, unless `ids` tells them one by one (0: refused)."""

    first: int
    count: int
    ids: list[int] | None = None
    replayed: bool = False


class Settled(Struct, array_like=True, frozen=True, gc=False):
    """Everything was booked but the `refused` (job ids, stale or unknown)."""

    refused: list[int]


NONE_REFUSED = Settled([])


class PerJob(Struct, array_like=True, frozen=True, gc=False):
    """One code for each job, in the order of the command: 0 or a `Rejected`."""

    codes: list[int]


class Scheduled(Struct, array_like=True, frozen=True, gc=False):
    schedule_id: str


class Versioned(Scheduled, array_like=True, frozen=True, gc=False):
    """From level REPAIRS on: another change may be applied before the answer is written."""

    version: int


class Fired(Struct, array_like=True, frozen=True, gc=False):
    """The first job that started of those on time; 0 when the overlap policy let none start yet."""

    job_id: int


class BackfillStarted(Struct, array_like=True, frozen=True, gc=False):
    backfill_id: int


class Registered(Struct, array_like=True, frozen=True, gc=False):
    worker_id: int


class Given(Struct, array_like=True, frozen=True, gc=False):
    """The new jobs that the worker got. All others stay as they are."""

    job_ids: list[int]


class Numbered(Struct, array_like=True, frozen=True, gc=False):
    """What was made is known by this number."""

    number: int


class Undone(Struct, array_like=True, frozen=True, gc=False):
    """As `PerJob`, for jobs that the command does not name."""

    job_ids: list[int]
    codes: list[int]


class Locked(Struct, array_like=True, frozen=True, gc=False):
    """Who has the lock. `fence` is 0 if the asking owner does not, and waits with this `ticket` if
    there is one."""

    owner: str
    fence: int
    expires_ms: int
    ticket: int = 0


class Delivered(Struct, array_like=True, frozen=True, gc=False):
    """How many steps had waited for the event."""

    count: int
    expires_ms: int


class DeliveredBefore(Delivered, array_like=True, frozen=True, gc=False):
    """The first answer to an event that was repeated with its idempotency key."""

    job_ids: list[int]


Result = (
    Rejected
    | Done
    | Submitted
    | Settled
    | PerJob
    | Scheduled
    | Versioned
    | Fired
    | BackfillStarted
    | Registered
    | Given
    | Numbered
    | Undone
    | Locked
    | Delivered
)
