"""The `Task` base class, with `delay`, `apply_async`, `retry` and `request`.

A task's attributes are the defaults for its jobs. `execution.py` runs the task.
"""

from __future__ import annotations

import inspect
import random
from collections.abc import Callable, Iterable, Mapping
from datetime import datetime
from functools import lru_cache, wraps
from importlib import import_module
from typing import TYPE_CHECKING, Any, NoReturn

from ....extend import signature_of
from ..exceptions import Ignore, ImproperlyConfigured, MaxRetriesExceededError, Reject, Retry
from ..request import Request, request_of, running
from ..serialization import decode, encode
from ..unsupported_attribute import USE_TRANSPORT, UnsupportedAttribute

if TYPE_CHECKING:
    from ..canvas import Signature, chunks
    from ..result import AsyncResult, EagerResult
    from . import Celery

# UNUSED options are ignored. INSTEAD has the advice for options that are not supported.
UNUSED = frozenset({"send_events", "trail", "store_errors_even_if_ignored", "resultrepr_maxsize"})
INSTEAD = {
    **dict.fromkeys(("exchange", "routing_key"), "name the queue: queue='mail'"),
    "compression": "remove this option, because the cluster compresses what it stores",
    "Strategy": "use the hooks of app.scheduler",
    "Request": "use the hooks of app.scheduler",
}
_SET_REQUEST = "use task.apply(task_id=..., retries=..., headers=...) to set the request"
_cached_signature = lru_cache(maxsize=1_024)(signature_of)  # Every `delay` checks its arguments.


class _TaskApplication:
    """`Task.app`. As in Celery, it can be read from a task and from the task's class."""

    def __get__(self, task: Task | None, kind: type[Task]) -> Celery:
        if (app := (kind if task is None else task)._app) is not None:
            return app
        from . import current_application

        return current_application()


class Task:
    """The base class of tasks. Subclasses implement `run`."""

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

    backend = UnsupportedAttribute("use update_state() and AsyncResult")
    send_event = UnsupportedAttribute("use update_state() to report progress")
    push_request = UnsupportedAttribute(_SET_REQUEST)
    pop_request = UnsupportedAttribute(_SET_REQUEST)
    request_stack = UnsupportedAttribute(_SET_REQUEST)

    _app: Celery | None = None
    app = _TaskApplication()

    @classmethod
    def _get_app(cls) -> Celery:
        """Add-ons call this private method of Celery's tasks."""
        return cls.app

    @classmethod
    def bind(cls, app: Celery) -> Celery:
        cls._app = app
        return app

    def run(self, *args: Any, **kwargs: Any) -> Any:
        raise NotImplementedError(f"task {self.name or type(self).__name__} has no method `run`")

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Calls the task function in this process."""
        request = request_of(self)
        # An overriding __call__ calls us.
        if not request.called_directly and not request.is_entered:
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
        """The function whose signature the arguments of a call must match."""
        return self.run

    def check_arguments(self, args: Iterable[Any], kwargs: Mapping[str, Any]) -> None:
        """Raises TypeError as a call would, before anything is sent."""
        if not self.typing:
            return
        name = getattr(self.run, "__name__", self.name)
        try:
            (_cached_signature if inspect.isroutine(self.run) else signature_of)(self.run).bind(
                *args, **kwargs
            )
        except TypeError as error:
            raise TypeError(f"{name}() {error}") from None

    @property
    def ignores_result(self) -> bool:
        task_setting = self.ignore_result
        return bool(self.app.conf.task_ignore_result if task_setting is None else task_setting)

    @property
    def is_acked_late(self) -> bool:
        """Whether the task runs again after its worker is lost."""
        return bool(self.app.conf.task_acks_late if self.acks_late is None else self.acks_late)

    @property
    def survives_crashes(self) -> bool:
        """Whether the task runs again after its pool process has crashed."""
        task_setting = self.reject_on_worker_lost
        return bool(
            self.app.conf.task_reject_on_worker_lost if task_setting is None else task_setting
        )

    def takes_failure_details(self, args: Any = (), kwargs: Any = ()) -> bool:
        """Returns whether this task, as an errback with these stored arguments, is called with the
        request, the exception and the traceback rather than with the id of the failed task."""
        parameters = signature_of(self.run).parameters.values()
        positional_kinds = (
            inspect.Parameter.POSITIONAL_ONLY,
            inspect.Parameter.POSITIONAL_OR_KEYWORD,
        )
        unbound = [
            each for each in parameters if each.kind in positional_kinds and each.name not in kwargs
        ]
        if inspect.ismethod(self.run) and hasattr(self, "__wrapped__"):
            # Celery gives a task with bind=True only the id, which is not enough for every task.
            return sum(each.default is each.empty for each in unbound) - len(args) > 1
        has_var_args = any(each.kind is each.VAR_POSITIONAL for each in parameters)
        return has_var_args or len(unbound) - len(args) > 1

    # -- sending -----------------------------------------------------------------------------------

    def delay(self, *args: Any, **kwargs: Any) -> AsyncResult:
        """Sends the task with these arguments and no options. See `apply_async`."""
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
        if self.soft_time_limit and self.time_limit and self.soft_time_limit > self.time_limit:
            raise ValueError("soft_time_limit must be less than or equal to time_limit")
        if self.app.conf.task_always_eager:
            return self.apply(args, kwargs, link, link_error, task_id, **options)
        all_options = {"task_id": task_id, "link": link, "link_error": link_error, **options}
        set_options = {name: value for name, value in all_options.items() if value is not None}
        result: AsyncResult = self.app.send_task(self.name, args, kwargs, **set_options)
        return result

    def delay_on_commit(self, *args: Any, **kwargs: Any) -> None:
        """Calls `delay` after the transaction of Django's default database has been committed."""
        self.apply_async_on_commit(args, kwargs)

    def apply_async_on_commit(
        self, args: Any = None, kwargs: Any = None, *, using: str | None = None, **options: Any
    ) -> None:
        """Calls `apply_async` after the commit, or immediately if no transaction is open."""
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
        """Runs the task in this process, with its hooks, signals and retries."""
        from ..eager_execution import run_eagerly

        throws = self.app.conf.task_eager_propagates if throw is None else throw
        options |= {"task_id": task_id, "link": link, "link_error": link_error, "retries": retries}
        return run_eagerly(self, args or (), kwargs or {}, options, bool(throws))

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
        retry_limit = self.max_retries if max_retries is None else max_retries
        if retry_limit is not None and request.retries >= retry_limit:
            message = (
                f"Can't retry {self.name}[{request.id}] args:{request.args} kwargs:{request.kwargs}"
            )
            exceeded = self.MaxRetriesExceededError(
                message, task_args=request.args, task_kwargs=request.kwargs
            )
            _raise(exc, exceeded)
        if eta is not None:
            countdown = max(self.app.seconds_until(eta), 0)
        delay = self.default_retry_delay if countdown is None else countdown
        set_options = {name: value for name, value in options.items() if value is not None}
        args, kwargs = self._retry_arguments(args, kwargs)
        if request.sender is not None and request.sender.message.about is None:
            # The task may change these objects before the retry is stored.
            args, kwargs = decode(encode([*args])), decode(encode({**kwargs}))
        sig = self.signature(args, kwargs, **set_options)
        retry = Retry(exc=exc, when=delay, is_eager=request.is_eager, sig=sig)
        if request.sender is not None:  # As in Celery, the call counts even if nothing is raised.
            request.requested_retries.append(retry)
            request.wanted_retry = retry
        if throw:
            raise retry
        request.wanted_retry = retry
        return retry

    def _retry_arguments(self, args: Any, kwargs: Any) -> tuple[Any, Any]:
        """Returns the arguments for a retry. A new argument replaces the old one, even if only one
        of them is passed by name."""
        old_args, old_kwargs = self.request.args, self.request.kwargs
        if (args is None) == (kwargs is None):
            return (old_args, old_kwargs) if args is None else (args, kwargs)
        parameters = signature_of(self.run).parameters.values()
        names = [each.name for each in parameters if each.kind is each.POSITIONAL_OR_KEYWORD]
        if any(each.kind is each.POSITIONAL_ONLY for each in parameters):
            names = []
        if kwargs is None:
            return args, {k: v for k, v in old_kwargs.items() if k not in names[: len(args)]}
        kwargs = dict(kwargs)
        merged = [kwargs.pop(name, value) for name, value in zip(names, old_args, strict=False)]
        return [*merged, *old_args[len(merged) :]], kwargs

    def update_state(
        self, task_id: str | None = None, state: str | None = None, meta: Any = None, **more: Any
    ) -> None:
        """Sets what `result.state` and `result.info` show while the task runs."""
        from ..states_beyond_job_status import report_state

        request = self.request
        if task_id not in (None, request.id):
            raise ValueError(
                "update_state() for another task is not supported. Leave out task_id, and keep "
                f"shared progress in your own database. {USE_TRANSPORT}"
            )
        request.custom_state = state or "PROGRESS", meta
        if request.sender is not None:
            report_state(request.sender, state or "PROGRESS", meta)

    def replace(self, sig: Signature) -> Any:
        """Ends this task. The signature takes over its id, callbacks and place in a canvas."""
        from ..canvas import chain

        sig = self.app.signature(sig)
        if isinstance(sig, chain) and not sig.tasks:
            raise ImproperlyConfigured("Cannot replace with an empty chain")
        return self.on_replace(sig)

    def on_replace(self, sig: Signature) -> NoReturn:
        """Sends the signature that replaces this task. Subclasses may change the signature
        first.
        """
        from ..execution import Replaced

        request = self.request
        if request.is_eager:
            raise Replaced(sig.apply(throw=True).get())
        if request.sender is None:
            sig.delay()
        elif request.sender.message.is_workflow_step:  # Its workflow needs this job's output.
            raise Replaced(sig.apply_async().get())
        else:
            request.sender.replace(request, sig)
        raise Ignore("Replaced by new task")

    def add_to_chord(self, sig: Signature, lazy: bool = False) -> Any:
        """Adds a task to the header of the chord that this task belongs to."""
        if not self.request.chord:
            raise ValueError("Current task is not member of any chord")
        if lazy:
            raise NotImplementedError("add_to_chord(lazy=True) is not supported. Leave out lazy.")
        return self.request.sender.add_to_chord(self.request, self.app.signature(sig))

    # -- what subclasses may do around it ----------------------------------------------------------

    def before_start(self, task_id: str, args: Any, kwargs: Any) -> None:
        """Runs before the task function. Subclasses may override this hook."""

    def on_success(self, retval: Any, task_id: str, args: Any, kwargs: Any) -> None:
        """Runs after the task function has returned. Subclasses may override this hook."""

    def on_retry(self, exc: Any, task_id: str, args: Any, kwargs: Any, einfo: Any) -> None:
        """Runs when the task has asked for a retry. Subclasses may override this hook."""

    def on_failure(self, exc: Any, task_id: str, args: Any, kwargs: Any, einfo: Any) -> None:
        """Runs when the task has failed and will not be retried. Subclasses may override this
        hook."""

    def after_return(
        self, status: str, retval: Any, task_id: str, args: Any, kwargs: Any, einfo: Any
    ) -> None:
        """Runs after `on_success` or `on_failure`. Subclasses may override this hook."""

    # -- in a canvas -------------------------------------------------------------------------------

    def signature(
        self, args: Any = None, kwargs: Any = None, options: Any = None, **more: Any
    ) -> Signature:
        from ..canvas import Signature

        return Signature(self.name, args, kwargs, options, app=self._app, **more)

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


def _raise(exc: BaseException | None, fallback: BaseException) -> NoReturn:
    """Raises `exc`, or `fallback` if `exc` is None."""
    raise exc if exc is not None else fallback


def retrying(task: Task, run: Callable[..., Any]) -> Callable[..., Any]:
    """Wraps `run` so that the exceptions in `autoretry_for` cause a retry."""

    @wraps(run)
    def call(*args: Any, **kwargs: Any) -> Any:
        try:
            return run(*args, **kwargs)
        except task.autoretry_for as error:
            if isinstance(error, (Ignore, Reject, Retry, *task.dont_autoretry_for)):
                raise
            retry_options = dict(task.retry_kwargs)
            if task.retry_backoff:
                retry_options["countdown"] = backoff_seconds(task, task.request.retries)
            raise task.retry(exc=error, **retry_options) from error

    return call


def backoff_seconds(task: Task, retries: int) -> int:
    """Returns the delay before a retry. It starts at `retry_backoff` and doubles each time. With
    jitter, the result is a random time up to that delay."""
    uncapped = max(1, int(task.retry_backoff)) * 2 ** min(retries, 60)
    seconds = int(min(uncapped, task.retry_backoff_max))
    return random.randrange(seconds + 1) if task.retry_jitter else seconds
