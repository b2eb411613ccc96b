"""The payload of a task's job (`Message`), and the task's view of it (`self.request`)."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any

import msgspec

if TYPE_CHECKING:
    from .app.task import Task
    from .exceptions import Retry


CHORD_UNLOCK, ON_FAILURE = "celery.chord_unlock", "celery.on_failure"
ACCUMULATE, STATE = "celery.accumulate", "celery.state"
PROTOCOL = 2


class Member(msgspec.Struct, frozen=True, array_like=True):
    """A task's position in the header of a chord. `chord` identifies one run of the chord."""

    chord: str
    index: int


class Canvas(msgspec.Struct, omit_defaults=True):
    """The steps and callbacks that follow a task. The signatures are encoded as
    `canvas_to_steps.stored` returns them."""

    chain: list[Any] = []
    callbacks: list[Any] = []
    errbacks: list[Any] = []
    member: Member | None = None  # The last task of `chain` delivers the result for this place.
    joins: Member | None = None  # For `celery.chord_unlock`: the chord, and its number of members.


class Message(msgspec.Struct, omit_defaults=True, kw_only=True, forbid_unknown_fields=True):
    """The payload of a job. Arguments are encoded by `serialization`."""

    protocol: int = 1
    args: list[Any] = []
    kwargs: dict[str, Any] = {}
    # Protocol 1 ran canvases as workflows, and has the results of earlier steps here. The canvas of
    # protocol 2 uses the same field so that an older worker fails the job rather than drop it.
    before: list[Any] | Canvas = []
    about: dict[str, Any] | None = None  # Protocol 1: the outcome that an errback is called for.
    is_immutable: bool = False  # Protocol 1: the errback takes no further arguments.
    id: str | None = None  # A task id that was chosen before the job existed.
    nonce: str | None = None  # Otherwise the random part of the task id: see `task_ids.py`.
    root_id: str | None = None
    parent_id: str | None = None
    group: str | None = None
    group_index: int | None = None
    headers: dict[str, Any] = {}
    properties: dict[str, Any] = {}
    queue: str | None = None  # As the sender named it, which is without the prefix of a tenant.
    priority: int | None = None
    eta: str | None = None
    expires: str | None = None
    time_limit: float | None = None
    soft_time_limit: float | None = None
    ignore_result: bool | None = None
    retries: int = 0
    retry_error: dict[str, Any] | None = None
    replaced_task_nesting: int = 0
    job_options: dict[str, Any] = {}  # Quorate's own options, for a retry in a new job.
    is_periodic: bool = False  # A schedule has submitted it, so no publish signal was sent yet.
    is_continuation: bool = False  # The job waits for the job that has sent it.
    may_be_revoked: bool = False  # Somebody could know the task id before the job existed.
    # The cluster sets these: `event` and `body` for hooks and event rules, `job` for follow-ups.
    event: str | None = None
    body: Any = None
    job: dict[str, Any] | None = None

    @property
    def canvas(self) -> Canvas:
        return self.before if isinstance(self.before, Canvas) else Canvas()

    @property
    def all_args(self) -> list[Any]:
        return [*self.before, *self.args] if isinstance(self.before, list) else self.args

    @property
    def is_workflow_step(self) -> bool:
        """Whether the job is a step of a native workflow that needs the job's output. Only messages
        of protocol 1 are such steps.
        """
        return self.protocol == 1 and self.root_id is not None and self.ignore_result is False


# These attributes of a request are None unless they are set.
OPTIONAL_ATTRIBUTES = frozenset({
    "argsrepr", "children", "chord", "correlation_id", "errbacks", "eta", "expires", "group",
    "group_index", "ignore_result", "kwargsrepr", "lang", "logfile", "loglevel", "origin",
    "parent_id", "priority", "properties", "reply_to", "root_id", "shadow", "soft_time_limit",
    "stamped_headers", "stamps", "task", "taskset", "time_limit", "timelimit", "utc",
})  # fmt: skip


class Request:
    """The context of one run of a task."""

    def __init__(self, **known: Any) -> None:
        self.id: str | None = None
        self.args: Any = ()
        self.kwargs: dict[str, Any] = {}
        self.retries = 0
        self.called_directly = True
        self.is_eager = False
        self.headers: dict[str, Any] | None = None
        self.delivery_info: dict[str, Any] | None = None
        self.hostname: str | None = None
        self.callbacks: Any = None
        self.chain: Any = None
        self.is_entered = False  # The task function has been called.
        self.wanted_retry: Exception | None = None  # The retry that follows if the task returns.
        self.requested_retries: list[Retry] = []  # In a worker, one for each call of `retry`.
        self.custom_state: tuple[str, Any] | None = None  # Set by `update_state`.
        self.replaced_task_nesting = 0
        self.is_replaced = False  # Another job has taken over the task id.
        self.outcome: Any = None  # In a worker, the Outcome that the hooks are being called for.
        self.stored_result: Any = None  # The encoded return value, unless the result is ignored.
        self.sender: Any = None  # In a worker, the WorkerSender of the job.
        self.__dict__.update(known)

    def __getattr__(self, name: str) -> Any:
        """Returns a custom header as an attribute of the request."""
        headers = self.__dict__.get("headers") or {}
        if name in OPTIONAL_ATTRIBUTES or (name in headers and not name.startswith("__")):
            return headers.get(name)
        raise AttributeError(
            f"the task's request has no attribute or header {name!r}: read an optional header "
            f"with request.get({name!r})"
        )

    @property
    def task_id(self) -> str | None:
        return self.id

    @property
    def _request_dict(self) -> dict[str, Any]:
        """The dict in which receivers of `task_received` look for headers."""
        return self.headers or {}

    def get(self, name: str, default: Any = None) -> Any:
        value = getattr(self, name, None)
        return default if value is None else value

    def __repr__(self) -> str:
        return f"<Context: {self.__dict__!r}>"


_running: ContextVar[tuple[tuple[Task, Request], ...]] = ContextVar("celery_running", default=())


@contextmanager
def running(task: Task, request: Request) -> Iterator[Request]:
    """Makes `task` and `request` the current ones inside the block."""
    token = _running.set((*_running.get(), (task, request)))
    try:
        yield request
    finally:
        _running.reset(token)


def request_of(task: Task) -> Request:
    """Returns the request of the task's innermost run, or an empty request."""
    for running_task, request in reversed(_running.get()):
        if running_task is task:
            return request
    return Request()


def ending(task_id: str) -> Request | None:
    """Returns the request with this id, if its hooks are running here and its outcome is not stored
    yet."""
    for _, request in _running.get():
        if request.outcome is not None and request.id == task_id:
            return request
    return None


def current() -> tuple[Task, Request] | None:
    """Returns the task that is running in this context, and its request."""
    stack = _running.get()
    return stack[-1] if stack else None
