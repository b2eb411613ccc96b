"""The frames that the leader sends to a worker."""

from typing import get_args

from msgspec import Struct

from ..contracts import FitCheck
from ..schedule_logical_time import LogicalTime
from . import Attempt


class Assignment(Struct, array_like=True, frozen=True, gc=False):
    """One attempt to run. `timeout_ms` (0 for none) runs on the worker's clock and ends no later
    than the job's `deadline_ms` (epoch ms). `checkpoint` comes from an earlier attempt. `has_steps`
    is true if the durable function has saved steps or waits. `logical` is set for the jobs of a
    scheduled run. `fit` is only sent to a worker whose manifest has a contract for the task.
    `has_locks` is true if the job holds locks, which the report of its end frees.
    `overtime_ms` is added to `timeout_ms` while a durable function that cleans up runs a step that
    has an undo. `hides_logical_time` is true if the job's cache key does not cover `logical`.
    `payload_types` is only sent to a worker with the capability `types`, and
    `progress_timeout_ms` to one with `progress_timeouts`."""

    job_id: int
    attempt: int
    name: str
    queue: str = "default"
    payload: bytes = b""
    timeout_ms: int = 0
    deadline_ms: int = 0
    failures: int = 0
    max_retries: int = 0
    checkpoint: bytes = b""
    has_steps: bool = False
    logical: LogicalTime | None = None
    fit: FitCheck | None = None
    has_locks: bool = False
    overtime_ms: int = 0
    hides_logical_time: bool = False
    payload_types: str = ""
    progress_timeout_ms: int = 0


class Registered(Struct, array_like=True, tag="registered"):
    """Accepts the registration. `stale` lists the attempts that the worker no longer holds."""

    worker_id: str
    ttl_seconds: float
    stale: list[Attempt] = []
    speaks: list[str] = []


class Jobs(Struct, array_like=True, tag="jobs", gc=False):
    """Assigns jobs to the worker."""

    jobs: list[Assignment]


class HomogeneousJobs(Struct, array_like=True, tag="like", frozen=True, gc=False):
    """Assigns jobs with the same task and options, in columns. `failures` is None if all are 0."""

    name: str
    queue: str
    timeout_ms: int
    max_retries: int
    job_ids: list[int]
    attempts: list[int]
    payloads: list[bytes]
    failures: list[int] | None = None
    fit: FitCheck | None = None
    payload_types: str = ""
    progress_timeout_ms: int = 0


class PublicIds(Struct, array_like=True, tag="public_ids", gc=False):
    """Gives the public ids of the jobs that are assigned until the next frame of this type: either
    by the jobs' numbers, or as the secret from which `quorate.wire.public_ids` derives them."""

    by_job: dict[int, str]
    secret: str = ""


class Speaks(Struct, array_like=True, tag="speaks"):
    """Confirms the capability `types` before the first job. A Python worker of 0.9.0 stores no
    types without it. Other workers can ignore it."""

    capabilities: list[str]


class Cancel(Struct, array_like=True, tag="cancel"):
    """Tells the worker to stop attempts and return their credit, without reporting results."""

    keys: list[Attempt]


class Stop(Struct, array_like=True, tag="stop"):
    """Tells the worker to stop attempts within 30 seconds and report how each ended. Until then
    they keep their locks and limits, and their schedule's next run waits. A result may still count.
    `may_finish` lists the calls that have an undo, which are notified but not interrupted."""

    keys: list[Attempt]
    may_finish: list[Attempt] = []


class Woken(Struct, array_like=True, tag="woken"):
    """Lists the attempts whose durable functions should check their waits, because one has
    ended. A worker with the capability `moves` also gets `news`, by job number: the function's
    latest records, as the JSON of GET /v1/jobs/{id}/steps?news=true. It must send that request if a
    job has no `news`, or if it lacks the record before the first one."""

    keys: list[Attempt]
    news: dict[int, bytes] = {}


class Ack(Struct, array_like=True, tag="ack", gc=False):
    """Confirms that frame `seq` is committed. `stale` lists the job ids that were refused."""

    seq: int
    stale: list[int] = []


class Begun(Struct, array_like=True, tag="begun", gc=False):
    """Answers `begin` for functions without saved steps: each job's creation time, and whether it
    holds something that others may wait for. For a time of 0, use GET /v1/jobs/{id}/steps.
    `is_declared` says that the moves `begin` of the frame are committed. `key_seeds` has the
    `key_seed` of those jobs that have one, by job number."""

    seq: int
    created_ms: list[int]
    holds: list[bool]
    is_declared: bool = False
    key_seeds: dict[int, str] = {}


class Saved(Struct, array_like=True, tag="saved", gc=False):
    """Answers `steps` with each step's number in its function. 0 means that the step was not saved,
    and POST /v1/steps returns the reason."""

    seq: int
    numbers: list[int]


class Answered(Struct, array_like=True, tag="answered", gc=False):
    """Answers `moves` with the JSON that POST /v1/steps would return. If `body` is empty, the moves
    may or may not be saved, and the worker repeats them with that request."""

    seq: int
    body: bytes


class Drain(Struct, array_like=True, tag="drain"):
    """Tells the worker to finish its jobs, take no more, and send `bye`. `why` is set if no
    operator requested it, for example when the worker's key has expired."""

    why: str = ""


class Resize(Struct, array_like=True, tag="resize"):
    """Gives a worker with the capability `resize` its new number of slots. The node has already
    corrected the worker's credit by the difference."""

    slots: int


class Moved(Struct, array_like=True, tag="moved"):
    """Tells the worker to reconnect, because the leader changed. `leader` is its URL, if known."""

    leader: str | None = None


class Members(Struct, array_like=True, tag="members"):
    """Lists each node's id and API URL, if known, so that the worker can find the next leader. It
    is sent again after membership changes."""

    addresses: list[tuple[str, str | None]]


class Error(Struct, array_like=True, tag="error"):
    """Reports an error, after which the node closes the connection."""

    code: str = "error"
    message: str = ""


class Heartbeat(Struct, array_like=True, tag="heartbeat"):
    """Shows that the node is alive. After a TTL without any frame, the worker must reconnect."""


Incoming = (
    Registered
    | Jobs
    | HomogeneousJobs
    | PublicIds
    | Speaks
    | Cancel
    | Stop
    | Woken
    | Ack
    | Begun
    | Saved
    | Answered
    | Drain
    | Resize
    | Moved
    | Members
    | Error
    | Heartbeat
)
KNOWN = frozenset(str(kind.__struct_config__.tag) for kind in get_args(Incoming))
