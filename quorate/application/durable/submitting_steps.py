"""Steps whose function submits a workflow or jobs, as in `ctx.run("s", flow.submit)`.

A handle cannot be saved. So such a step saves the ids, and every attempt builds the handles anew.
"""

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from functools import partial
from types import MethodType
from typing import Any, NamedTuple

from ...clients.resources.workflows import Run, independent_submission
from ...clients.sync import SyncRun
from .calls_from_sync_functions import current_thread_wait
from .step_keys import idempotency_key
from .step_names import Name
from .step_retries import Options
from .step_threads import STEP
from .submitted_jobs import handle_of
lazy from ..app import Scheduler
lazy from ..chains import Chain, Group
lazy from ..tasks import Task
lazy from ..workflow_functions import Flow
lazy from .function_attempt import Function

type Workflow = Flow | Chain | Group


class Submission(NamedTuple):
    """`start` submits the work and returns the value to save. `restore` turns it into handles."""

    start: Callable[[], Awaitable[Any]]
    restore: Callable[[Any], Any]


def is_workflow(value: object) -> bool:
    return isinstance(value, Flow | Chain | Group)


def is_submit_method(method: MethodType) -> bool:
    """An override in a subclass does not count, because it may return anything."""
    kinds = (Task, Scheduler, Flow, Chain, Group)
    return any(method.__func__ is getattr(kind, method.__name__, None) for kind in kinds)


async def run(
    function: Function,
    name: Name,
    method: MethodType,
    args: Sequence[Any],
    kwargs: Mapping[str, Any],
    options: Options,
) -> Any:
    """Runs a submit method as a step, and returns its handle or handles."""
    name = function.repeats.name_for(name, "step", method, args, kwargs or None, options.undo)
    owner: Any = method.__self__
    if is_workflow(owner):
        submission = _of_workflow(function, owner, partial(owner.submit, *args, **kwargs))
    elif method.__name__.startswith("submit_many"):
        items = [[*each] for each in args]  # A retry must not get an exhausted iterator.
        submission = _of_jobs(name, owner, *items, **kwargs)
    else:
        submission = _of_job(name, owner, args, kwargs)
    if (undo := options.undo) is not None:
        options = options._replace(undo=lambda saved: undo(submission.restore(saved)))
    return submission.restore(await function.run(name, submission.start, Any, options))


def _of_workflow(
    function: Function, workflow: Workflow, submit: Callable[[], Awaitable[Run]]
) -> Submission:
    is_blocking = current_thread_wait() is not None

    async def start() -> str:
        key = None if function.store.is_alone else _key_of_step(function)
        with independent_submission(key):
            return (await submit()).id

    def restore(workflow_id: str) -> Run | SyncRun:
        if not is_blocking:
            return workflow._run_of(workflow._app.client.workflows, workflow_id)
        client, thread = workflow._app.sync_parts()
        return SyncRun(workflow._run_of(client.workflows, workflow_id), thread)

    return Submission(start, restore)


def _key_of_step(function: Function) -> str:
    """Returns an idempotency key that is the same in every try of the running step."""
    step = STEP.get()
    assert step is not None
    context = function.context
    job = context.find_public_id() or context.job_id
    return f"{job} {idempotency_key(function.journal, context.job_id, step.key)} workflow"


def _of_job(
    name: Name, owner: Task[Any] | Scheduler, args: Sequence[Any], kwargs: Mapping[str, Any]
) -> Submission:
    async def start() -> str:
        return (await owner.submit(*args, **kwargs)).id

    convert: Callable[[Any], Any] | None
    if isinstance(owner, Task):
        app = owner.app
        convert = owner._result_converter()
    else:
        app = owner
        convert = owner._result_reader(args[0] if args else kwargs.get("name", ""))
    return Submission(start, lambda job_id: handle_of(app, name, job_id, convert))


def _of_jobs(name: Name, owner: Task[Any] | Scheduler, /, *args: Any, **kwargs: Any) -> Submission:
    app = owner.app if isinstance(owner, Task) else owner
    parts = name if isinstance(name, tuple) else (name,)

    async def start_of_app(jobs: Iterable[Any], **options: Any) -> list[tuple[str, str]]:
        requests = [*map(app._request, jobs)]
        handles = await app.submit_many(requests, **options)
        return [(handle.id, job.name) for handle, job in zip(handles, requests, strict=True)]

    async def start() -> list[tuple[str, str]]:
        if not isinstance(owner, Task):
            return await start_of_app(*args, **kwargs)
        return [(handle.id, owner.name) for handle in await owner.submit_many(*args, **kwargs)]

    def restore(saved: list[tuple[str, str]]) -> list[Any]:
        return [
            handle_of(app, (*parts, position), job_id, app._result_reader(task))
            for position, (job_id, task) in enumerate(saved)
        ]

    return Submission(start, restore)
