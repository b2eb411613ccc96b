"""A task as Celery's programs know it: with `delay`, `apply_async`, `retry` and `request`.

Its attributes are the defaults of its jobs. How a run of it goes is in `execution.py`.
"""

from __future__ import annotations

import inspect
import random
from collections.abc import Callable, Iterable, Mapping
from datetime import datetime
from functools import lru_cache, wraps
from importlib import import_module
from typing import TYPE_CHECKING, Any, NoReturn

from ...application.annotations import header_of
from ...context import CURRENT
from ..exceptions import Ignore, MaxRetriesExceededError, Reject, Retry
from ..request import Request, request_of, running
from ..utils import uuid

if TYPE_CHECKING:
    from ..canvas import Signature, chunks
    from ..result import AsyncResult, EagerResult
    from . import Celery

# What has no use here, and what leads on in place of options that would change what a task does.
UNUSED = frozenset({"send_events", "trail", "store_errors_even_if_ignored", "resultrepr_maxsize"})
INSTEAD = {
    **dict.fromkeys(("exchange", "routing_key"), "name the queue: queue='mail'"),
    "compression": "leave it out: the cluster packs what it stores",
    "Strategy": "use the hooks of app.scheduler",
    "Request": "use the hooks of app.scheduler",
}
_cached_header = lru_cache(maxsize=1_024)(header_of)  # Every `delay` checks its arguments.


class Task:
    """Base class of tasks; `run` is what they do."""

    name: str = ""
    abstract = True
    typing = True
    ignore_result: bool | None = None
    max_retries: int | None = 3
    default_retry_delay: float = 180
    time_limit: float | None = None
    soft_time_limit: float | None = None
    rate_limit: str | int | None = None
    acks_late: bool | None = None
    reject_on_worker_lost: bool | None = None
    track_started: bool | None = None
    queue: str | None = None
    priority: int | None = None
    expires: float | datetime | None = None
    throws: tuple[type[BaseException], ...] = ()
    serializer = "json"
    autoretry_for: tuple[type[BaseException], ...] = ()
    dont_autoretry_for: tuple[type[BaseException], ...] = ()
    retry_kwargs: Mapping[str, Any] = {}
    retry_backoff: bool | float = False
    retry_backoff_max: float = 600
    retry_jitter: bool = True

    MaxRetriesExceededError = MaxRetriesExceededError

    _app: Celery | None = None

    @property
    def app(self) -> Celery:
        from . import current_application

        return self._app or current_application()

    @classmethod
    def bind(cls, app: Celery) -> Celery:
        cls._app = app
        return app

    def run(self, *args: Any, **kwargs: Any) -> Any:
        raise NotImplementedError(f"{self.name or type(self).__name__} has no method `run`")

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Runs the task here and now."""
        request = request_of(self)
        if not request.called_directly and not request.is_entered:  # from a __call__ above this
            request.is_entered = True
            return self.run(*args, **kwargs)
        with running(self, Request(args=args, kwargs=kwargs)):
            return self.run(*args, **kwargs)

    def __repr__(self) -> str:
        return f"<@task: {self.name} of {self.app.main or 'app'}>"

    @property
    def request(self) -> Request:
        return request_of(self)

    @property
    def __header__(self) -> Callable[..., Any]:
        """The function whose parameters a caller has to fill."""
        return self.run

    def check_arguments(self, args: Iterable[Any], kwargs: Mapping[str, Any]) -> None:
        """Raises TypeError as a call would, before anything is sent."""
        if not self.typing:
            return
        name = getattr(self.run, "__name__", self.name)
        try:
            (_cached_header if inspect.isroutine(self.run) else header_of)(self.run).bind(
                *args, **kwargs
            )
        except TypeError as error:
            raise TypeError(f"{name}() {error}") from None

    @property
    def ignores_result(self) -> bool:
        own = self.ignore_result
        return bool(self.app.conf.task_ignore_result if own is None else own)

    @property
    def is_acked_late(self) -> bool:
        """Whether it runs again when its worker is lost."""
        return bool(self.app.conf.task_acks_late if self.acks_late is None else self.acks_late)

    @property
    def survives_crashes(self) -> bool:
        """Whether it runs again when it has ended its own process."""
        own = self.reject_on_worker_lost
        return bool(self.app.conf.task_reject_on_worker_lost if own is None else own)

    @property
    def takes_at_most_one(self) -> bool:
        """Of arguments by position."""
        parameters = header_of(self.run).parameters.values()
        by_position = (inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD)
        is_open = any(each.kind is each.VAR_POSITIONAL for each in parameters)
        return not is_open and sum(each.kind in by_position for each in parameters) < 2

    # -- sending -----------------------------------------------------------------------------------

    def delay(self, *args: Any, **kwargs: Any) -> AsyncResult:
        """`apply_async` for a call without options."""
        return self.apply_async(args, kwargs)

    def apply_async(
        self,
        args: Iterable[Any] | None = None,
        kwargs: Mapping[str, Any] | None = None,
        task_id: str | None = None,
        producer: Any = None,
        link: Any = None,
        link_error: Any = None,
        shadow: str | None = None,
        **options: Any,
    ) -> AsyncResult:
        """Submits a job for the task. Options: `countdown`, `eta`, `expires`, `queue`, `priority`,
        `time_limit`, `soft_time_limit`, `headers`, `ignore_result`."""
        args, kwargs = tuple(args or ()), dict(kwargs or {})
        self.check_arguments(args, kwargs)
        if self.app.conf.task_always_eager:
            return self.apply(args, kwargs, link, link_error, task_id, **options)
        asked = {"task_id": task_id, "link": link, "link_error": link_error, **options}
        given = {name: value for name, value in asked.items() if value is not None}
        result: AsyncResult = self.app.send_task(self.name, args, kwargs, **given)
        return result

    def delay_on_commit(self, *args: Any, **kwargs: Any) -> None:
        """`delay` once the transaction of Django's default database has been committed."""
        self.apply_async_on_commit(args, kwargs)

    def apply_async_on_commit(
        self, args: Any = None, kwargs: Any = None, *, using: str | None = None, **options: Any
    ) -> None:
        """`apply_async` at that moment; at once where no transaction is open."""
        transaction: Any = import_module("django.db.transaction")
        transaction.on_commit(lambda: self.apply_async(args, kwargs, **options), using=using)

    def apply(
        self,
        args: Iterable[Any] | None = None,
        kwargs: Mapping[str, Any] | None = None,
        link: Any = None,
        link_error: Any = None,
        task_id: str | None = None,
        retries: int = 0,
        throw: bool | None = None,
        **options: Any,
    ) -> EagerResult:
        """Runs it here and now, as a worker would."""
        from ..local import run_here

        throws = self.app.conf.task_eager_propagates if throw is None else throw
        ids = {"id": task_id or uuid(), "headers": options.get("headers")}
        return run_here(
            self, args or (), kwargs or {}, link, link_error, bool(throws), retries, ids
        )

    # -- while it runs -----------------------------------------------------------------------------

    def retry(
        self,
        args: Any = None,
        kwargs: Any = None,
        exc: BaseException | None = None,
        throw: bool = True,
        eta: datetime | None = None,
        countdown: float | None = None,
        max_retries: int | None = None,
        **options: Any,
    ) -> Retry:
        """Runs the task again later: `raise self.retry(exc=error, countdown=60)`. After the last
        retry `exc` is raised, or MaxRetriesExceededError."""
        request = self.request
        if request.called_directly:
            _raise(exc, Retry("Task can be retried"))
        allowed = self.max_retries if max_retries is None else max_retries
        if allowed is not None and request.retries >= allowed:
            told = (
                f"Can't retry {self.name}[{request.id}] args:{request.args} kwargs:{request.kwargs}"
            )
            exceeded = self.MaxRetriesExceededError(
                told, task_args=request.args, task_kwargs=request.kwargs
            )
            _raise(exc, exceeded)
        if unknown := options.keys() - {"queue", "priority"}:
            raise TypeError(f"retry takes no {', '.join(sorted(unknown))} here")
        if eta is not None:
            countdown = max(self.app.seconds_until(eta), 0)
        pause = self.default_retry_delay if countdown is None else countdown
        sig = self.signature(
            request.args if args is None else args, request.kwargs if kwargs is None else kwargs
        )
        retry = Retry(exc=exc, when=pause, is_eager=request.is_eager, sig=sig)
        if throw:
            raise retry
        request.wanted_retry = retry
        return retry

    def update_state(
        self, task_id: str | None = None, state: str | None = None, meta: Any = None, **more: Any
    ) -> None:
        """Shows how far the task is: `result.state` and `result.info` are what is said here."""
        from ..progress import tell

        request = self.request
        if task_id not in (None, request.id):
            raise ValueError("a task can say the state of itself only")
        request.said_state = state or "PROGRESS", meta
        if (get_context := CURRENT.get(None)) is not None:
            tell(get_context(), state or "PROGRESS", meta)

    def replace(self, sig: Signature) -> NoReturn:
        """Ends this task with the result of another one, or of a chain or group of them."""
        from ..execution import Replaced

        signature = self.app.signature(sig)
        if self.request.is_eager:
            raise Replaced(signature.apply(throw=True).get())
        raise Replaced(signature.apply_async().get(disable_sync_subtasks=False))

    # -- what subclasses may do around it ----------------------------------------------------------

    def before_start(self, task_id: str, args: Any, kwargs: Any) -> None:
        """Before the function."""

    def on_success(self, retval: Any, task_id: str, args: Any, kwargs: Any) -> None:
        """After a success."""

    def on_retry(self, exc: Any, task_id: str, args: Any, kwargs: Any, einfo: Any) -> None:
        """When it will run again."""

    def on_failure(self, exc: Any, task_id: str, args: Any, kwargs: Any, einfo: Any) -> None:
        """After a failure for good."""

    def after_return(
        self, status: str, retval: Any, task_id: str, args: Any, kwargs: Any, einfo: Any
    ) -> None:
        """After the function, whatever its end."""

    # -- in a canvas -------------------------------------------------------------------------------

    def signature(self, args: Any = None, kwargs: Any = None, **options: Any) -> Signature:
        from ..canvas import Signature

        return Signature(self.name, args, kwargs, app=self._app, **options)

    subtask = signature

    def s(self, *args: Any, **kwargs: Any) -> Signature:
        return self.signature(args, kwargs)

    def si(self, *args: Any, **kwargs: Any) -> Signature:
        return self.signature(args, kwargs, immutable=True)

    def chunks(self, it: Iterable[Any], n: int) -> chunks:
        from ..canvas import chunks

        return chunks(self.s(), it, n, app=self._app)

    def map(self, it: Iterable[Any]) -> Signature:
        from ..canvas import xmap

        return xmap(self.s(), it, app=self._app)

    def starmap(self, it: Iterable[Any]) -> Signature:
        from ..canvas import xstarmap

        return xstarmap(self.s(), it, app=self._app)

    def AsyncResult(self, task_id: str, **more: Any) -> AsyncResult:
        return self.app.AsyncResult(task_id)


def _raise(exc: BaseException | None, other: BaseException) -> NoReturn:
    """What the caller has given, else `other`."""
    raise exc if exc is not None else other


def retrying(task: Task, run: Callable[..., Any]) -> Callable[..., Any]:
    """`run` with what `autoretry_for` and its companions say."""

    @wraps(run)
    def call(*args: Any, **kwargs: Any) -> Any:
        try:
            return run(*args, **kwargs)
        except task.autoretry_for as error:
            if isinstance(error, (Ignore, Reject, Retry, *task.dont_autoretry_for)):
                raise
            how = dict(task.retry_kwargs)
            if task.retry_backoff:
                how["countdown"] = backoff_seconds(task, task.request.retries)
            raise task.retry(exc=error, **how) from error

    return call


def backoff_seconds(task: Task, retries: int) -> int:
    """Doubled with each retry, from `retry_backoff` seconds on; with jitter any time up to that."""
    longest = max(1, int(task.retry_backoff)) * 2 ** min(retries, 60)
    seconds = int(min(longest, task.retry_backoff_max))
    return random.randrange(seconds + 1) if task.retry_jitter else seconds
