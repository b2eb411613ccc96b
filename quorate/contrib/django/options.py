"""What `OPTIONS` of a task backend may say, and the options of a single task."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from typing import TYPE_CHECKING, Any, TypeVar, Unpack

from msgspec import Struct

from ...application.definitions import check_task
from ...clients.requests import JobOptions, NeedsOptions
from ...errors import TaskDefinitionError

if TYPE_CHECKING:
    from ...application.task_types import TaskOptions

F = TypeVar("F", bound=Callable[..., Any])

BACKEND_VARIABLE = "QUORATE_DJANGO_BACKEND"  # whose cluster a worker joins, if there are several
OF_FUNCTION = "quorate_options"  # the attribute that `job_options` sets
# Django's own words say these, for each task and each submission.
SAID_BY_DJANGO = {"queue": "queue_name", "priority": "priority"}
JOB_OPTIONS = frozenset({**JobOptions.__annotations__, **NeedsOptions.__annotations__})
JOB_OPTIONS -= {*SAID_BY_DJANGO}
FOR_WORKERS = frozenset({"kind", "non_retryable"})  # which nobody submits


class Options(Struct, frozen=True):
    """`nodes`, `key`, `retry_seconds` and `large_outputs` are those of a Scheduler.

    `enqueue_on_commit`: a job that is enqueued within a transaction goes to the cluster when that
    has committed. `outbox`: the alias of the database in whose transactions jobs are written.
    `result_ttl`: how long after its end a job is found by an id that was given in a transaction.
    `job`: options of all jobs."""

    nodes: str | Sequence[str] | None = None
    key: str | None = None
    retry_seconds: float | None = None
    large_outputs: str | None = None
    enqueue_on_commit: bool = True
    outbox: str | None = None
    result_ttl: Any = "1d"
    job: Mapping[str, Any] = {}


def read_options(given: Mapping[str, Any]) -> Options:
    """Raises TypeError, ValueError and TaskDefinitionError."""
    own = {name: value for name, value in given.items() if name in Options.__struct_fields__}
    rest = {name: value for name, value in given.items() if name not in own}
    if "job" in own:
        raise ValueError("options of jobs stand beside the others, not in 'job'")
    _require_known(rest, {*Options.__struct_fields__} - {"job"})
    check_task("any", rest)
    return Options(**own, job={"max_retries": 0, **rest})


def _require_known(options: Mapping[str, Any], others: AbstractSet[str]) -> None:
    for name in options:
        if name in SAID_BY_DJANGO:
            raise ValueError(f"{name} is said by Django's {SAID_BY_DJANGO[name]}=")
        if name not in JOB_OPTIONS | others:
            known = ", ".join(sorted(JOB_OPTIONS | others))
            raise ValueError(f"unknown option {name!r}; there are {known}")


def options_of(function: Callable[..., Any]) -> Mapping[str, Any]:
    """What `job_options` has said."""
    return getattr(function, OF_FUNCTION, {})


def job_options(**options: Unpack[TaskOptions]) -> Callable[[F], F]:
    """Options of one task's jobs, for which Django has no words. Stands below `@task`, and means
    nothing to other backends:

    @task
    @job_options(max_retries=5, timeout="30s")
    def send(address): ..."""
    try:
        _require_known(options, FOR_WORKERS)
    except ValueError as error:
        raise TaskDefinitionError(str(error)) from None

    def mark(function: F) -> F:
        if not callable(function) or hasattr(function, "func"):
            raise TaskDefinitionError("put @job_options(...) below @task")
        check_task(function.__name__, {k: v for k, v in options.items() if k not in FOR_WORKERS})
        setattr(function, OF_FUNCTION, options)
        return function

    return mark
