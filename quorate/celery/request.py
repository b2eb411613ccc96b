"""What a job carries for a task, and `self.request`: the same as its function sees it."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any

import msgspec

if TYPE_CHECKING:
    from .app.task import Task


class Message(msgspec.Struct, omit_defaults=True, kw_only=True):
    """The payload of a job. Arguments are as `serialization` writes them.

    `before`: what the tasks before it have returned, which comes first among its arguments.
    `about`: how the job ended for whose failure this one stands, and whose arguments are complete
    if it `is_immutable`. `id`: by which its caller knows it, if that is not the id of the job."""

    args: list[Any] = []
    kwargs: dict[str, Any] = {}
    before: list[Any] = []
    about: dict[str, Any] | None = None
    is_immutable: bool = False
    id: str | None = None
    root_id: str | None = None
    parent_id: str | None = None
    group: str | None = None
    headers: dict[str, Any] = {}
    soft_time_limit: float | None = None
    ignore_result: bool | None = None
    is_periodic: bool = False  # a schedule has submitted it, so no publish signal was sent yet


class Request:
    """One run of a task. What nobody has said is None, as in Celery."""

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
        self.is_entered = False  # its function has been called
        self.wanted_retry: Exception | None = None  # by `retry(throw=False)`
        self.said_state: tuple[str, Any] | None = None  # by `update_state`
        self.__dict__.update(known)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)
        return None

    @property
    def task_id(self) -> str | None:
        return self.id

    @property
    def _request_dict(self) -> dict[str, Any]:
        """Where receivers of `task_received` look for headers."""
        return self.headers or {}

    def get(self, name: str, default: Any = None) -> Any:
        value = getattr(self, name)
        return default if value is None else value

    def __repr__(self) -> str:
        return f"<Context: {self.__dict__!r}>"


_running: ContextVar[tuple[tuple[Task, Request], ...]] = ContextVar("celery_running", default=())


@contextmanager
def running(task: Task, request: Request) -> Iterator[Request]:
    """For what happens inside, `task` is the current one."""
    token = _running.set((*_running.get(), (task, request)))
    try:
        yield request
    finally:
        _running.reset(token)


def request_of(task: Task) -> Request:
    """Of the innermost run of this task."""
    for known, request in reversed(_running.get()):
        if known is task:
            return request
    return Request()


def current() -> tuple[Task, Request] | None:
    """The task that runs here."""
    stack = _running.get()
    return stack[-1] if stack else None
