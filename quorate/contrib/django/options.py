"""The `OPTIONS` of a task backend, and the `job_options` decorator for a single task."""

import inspect
import re
from annotationlib import Format
from collections.abc import Callable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from typing import Any, Unpack

from msgspec import Struct

from ...application.app import Scheduler
from ...clients.job_request_builder import SubmitOptions
from ...errors import TaskDefinitionError
from ...extend import check_task
from ...wire.applications import APPLICATION_NAME, APPLICATION_NAME_RULE
lazy from ...extend import TaskOptions

BACKEND_VARIABLE = "QUORATE_DJANGO_BACKEND"  # Selects the backend of a worker.
OF_FUNCTION = "quorate_options"  # the attribute that `job_options` sets
# Job options that are set through Django's own arguments, with Django's names for them.
SET_BY_DJANGO = {"queue": "queue_name", "priority": "priority"}
# The options that both a task and a submission have. A Django task cannot be cached.
JOB_OPTIONS = frozenset(SubmitOptions.__annotations__)
JOB_OPTIONS &= {*inspect.signature(Scheduler.task, annotation_format=Format.STRING).parameters} - {
    *SET_BY_DJANGO,
    "cache",
}
LIMIT_OPTIONS = ("concurrency", "adaptive", "rate", "burst", "breaker", "probe_seconds")
# These are not sent with a submission.
FOR_WORKERS = frozenset(
    {"kind", "non_retryable", "on_shutdown", "children_must_finish"}
    | {"http_outages", "outages", *LIMIT_OPTIONS}
)


class Options(Struct, frozen=True):
    """The parsed `OPTIONS` of a backend.

    * `nodes`, `key`, `retry_seconds`, `large_outputs`: as for `Scheduler`.
    * `enqueue_on_commit`: a job enqueued inside a transaction is submitted after the commit. If
      several databases can have a transaction, give the alias of the one to follow.
    * `outbox`: the alias of the database whose outbox receives the jobs.
    * `result_ttl`: how long after its end a job can be found by an id assigned in a transaction.
    * `application`: the project's name, as in `Scheduler(name=...)`. A worker needs it, unless the
      project has a Scheduler.
    * `job`: the default options of all jobs.
    """

    nodes: str | Sequence[str] | None = None
    key: str | None = None
    retry_seconds: float | None = None
    large_outputs: str | None = None
    enqueue_on_commit: bool | str = True
    outbox: str | None = None
    result_ttl: Any = "1d"
    job: Mapping[str, Any] = {}
    application: str | None = None


def read_options(given: Mapping[str, Any]) -> Options:
    """Parses `OPTIONS`. Raises TypeError, ValueError or TaskDefinitionError if they are invalid."""
    backend_options = {
        name: value for name, value in given.items() if name in Options.__struct_fields__
    }
    job_defaults = {name: value for name, value in given.items() if name not in backend_options}
    if "job" in backend_options:
        raise ValueError(
            "OPTIONS in Django's TASKS setting has no entry 'job': put job options such as "
            "max_retries directly in OPTIONS"
        )
    _require_known(job_defaults, {*Options.__struct_fields__} - {"job"})
    check_task("any", job_defaults)
    if not re.match(APPLICATION_NAME, str(backend_options.get("application", "any"))):
        raise ValueError(f"the option application must have {APPLICATION_NAME_RULE}")
    return Options(**backend_options, job={"max_retries": 0, **job_defaults})


def _require_known(options: Mapping[str, Any], extra_names: AbstractSet[str]) -> None:
    for name in options:
        if name in SET_BY_DJANGO:
            raise ValueError(f"set the option {name} with Django's {SET_BY_DJANGO[name]}= instead")
        if name not in JOB_OPTIONS | extra_names:
            valid_names = ", ".join(sorted(JOB_OPTIONS | extra_names))
            raise ValueError(f"unknown option {name!r}; the options are {valid_names}")


def options_of(function: Callable[..., Any]) -> Mapping[str, Any]:
    """Returns the options that `job_options` has set on the function."""
    return getattr(function, OF_FUNCTION, {})


def constant_options(options: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the options without the keys and costs that depend on a job's arguments."""
    keys = {name: key for name, key in (options.get("keys") or {}).items() if isinstance(key, str)}
    costs = {
        name: cost
        for name, cost in (options.get("costs") or {}).items()
        if name in keys and isinstance(cost, int)
    }
    return {**options, "keys": keys or None, "costs": costs or None}


def job_options[F: Callable[..., Any]](**options: Unpack[TaskOptions]) -> Callable[[F], F]:
    """Sets Quorate's job options for one Django task. Put it below `@task`. Other backends ignore
    it.

        @task
        @job_options(max_retries=5, timeout="30s")
        def send(address): ...

    Raises:
        TaskDefinitionError: An option is invalid, or the decorator is above `@task`.
    """
    try:
        _require_known(options, FOR_WORKERS)
    except ValueError as error:
        raise TaskDefinitionError(str(error)) from None

    def mark(function: F) -> F:
        if not callable(function) or hasattr(function, "func"):
            raise TaskDefinitionError(
                "the decorators are in the wrong order: put @job_options(...) below @task"
            )
        check_task(function.__name__, {k: v for k, v in options.items() if k not in FOR_WORKERS})
        setattr(function, OF_FUNCTION, options)
        return function

    return mark
