"""What the node that leads says to a worker."""

from __future__ import annotations

from typing import get_args

from msgspec import Struct

from . import Attempt


class Assignment(Struct, array_like=True, frozen=True, gc=False):
    """One attempt to run. `timeout_ms` (0: none), by the worker's clock, ends at the latest at the
    job's `deadline_ms`, which is epoch ms. `checkpoint`: what an earlier attempt has left.
    `has_steps`: its function has saved some, or waits."""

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


class Registered(Struct, array_like=True, tag="registered"):
    """The registration is accepted; `stale` names attempts this worker holds no longer."""

    worker_id: str
    ttl_seconds: float
    stale: list[Attempt] = []
    speaks: list[str] = []


class Jobs(Struct, array_like=True, tag="jobs", gc=False):
    """Jobs to run now."""

    jobs: list[Assignment]


class Like(Struct, array_like=True, tag="like", frozen=True, gc=False):
    """Jobs of one kind to run now; `failures` is None when none of them has failed yet."""

    name: str
    queue: str
    timeout_ms: int
    max_retries: int
    job_ids: list[int]
    attempts: list[int]
    payloads: list[bytes]
    failures: list[int] | None = None


class Cancel(Struct, array_like=True, tag="cancel"):
    """Attempts to stop; no result is expected, only the credit for their slots."""

    keys: list[Attempt]


class Stop(Struct, array_like=True, tag="stop"):
    """Attempts to stop within 30 seconds; how each of them ended is awaited. Until then they keep
    their locks and limits, and the next run of their schedule waits. A result may still count.
    `may_finish`: the calls among them that have an undo. They are told, but not interrupted."""

    keys: list[Attempt]
    may_finish: list[Attempt] = []


class Woken(Struct, array_like=True, tag="woken"):
    """Attempts whose functions waited for something that has ended: they look what."""

    keys: list[Attempt]


class Ack(Struct, array_like=True, tag="ack", gc=False):
    """A frame of results is committed; the listed ids were refused as stale."""

    seq: int
    stale: list[int] = []


class Begun(Struct, array_like=True, tag="begun", gc=False):
    """Of functions that have done nothing before: when their jobs were created, and whether these
    hold what others may wait for. 0: GET /v1/jobs/{id}/steps tells more."""

    seq: int
    created_ms: list[int]
    holds: list[bool]


class Saved(Struct, array_like=True, tag="saved", gc=False):
    """What became of each step of a frame `steps`: its number among all that its function has
    ended; 0: POST /v1/steps tells why it is not saved."""

    seq: int
    numbers: list[int]


class Drain(Struct, array_like=True, tag="drain"):
    """Finish what runs, take no more, say `bye`. `why` is said where nobody asked for it, as when
    the worker's key has ended."""

    why: str = ""


class Moved(Struct, array_like=True, tag="moved"):
    """This node leads no longer: reconnect. `leader` is the URL of the new one if known."""

    leader: str | None = None


class Members(Struct, array_like=True, tag="members"):
    """Every node by its id and the URL of its API, if that is known, to ask who leads when this one
    is gone; sent again after changes."""

    addresses: list[tuple[str, str | None]]


class Error(Struct, array_like=True, tag="error"):
    """The node ends the conversation."""

    code: str = "error"
    message: str = ""


class Heartbeat(Struct, array_like=True, tag="heartbeat"):
    """The node lives. After a TTL of silence it does not, or the link is dead: reconnect."""


Incoming = (
    Registered
    | Jobs
    | Like
    | Cancel
    | Stop
    | Woken
    | Ack
    | Begun
    | Saved
    | Drain
    | Moved
    | Members
    | Error
    | Heartbeat
)
KNOWN = frozenset(str(kind.__struct_config__.tag) for kind in get_args(Incoming))
