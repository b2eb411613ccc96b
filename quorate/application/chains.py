"""Celery-style chains and groups, built as workflows: `app.chain(...)` and `app.group(...)`."""

from collections.abc import Iterable, Iterator
from copy import copy
from inspect import Parameter
from types import GenericAlias
from typing import Any, NamedTuple, cast

import msgspec
from msgspec import UNSET
from msgspec.structs import replace

from ..clients.durations import Duration
from ..clients.job_request_builder import JobRequest, job_request
from ..clients.resources.workflows import Run, Workflows, WorkflowView
from ..clients.sync import SyncRun
from ..clients.values.markers import split_object
from ..errors import PayloadInvalid, TaskDefinitionError
from ..wire.parsing.size_limits import STEPS_MAX
from .arguments.function_signatures import read_signature
from .arguments.step_notes import InputNote, SourceNote, noted_payload, written_list
from .computed_limit_keys import options_for_later
from .incomplete_jobs import IncompleteJob
from .lost_result_types import check_payload, inherited_annotations
from .option_validation import require_no_outbox
from .possible_results import may_fit, returns_nothing
from .run_inputs import check_field
from .tasks import Task
from .typed_references import result_type, typed_reference
lazy from .app import Scheduler

Wire = dict[str, Any]
# A step that completes at once. It stands in for an empty list of steps.
NOTHING: Wire = {"id": "nothing", "wait_for": {"seconds": 0.001}}


class GroupRun(Run):
    """A workflow run that ends with a group, so that its result is a list."""

    __slots__ = ("_size",)

    def __init__(
        self,
        workflows: Workflows,
        workflow_id: str,
        size: int,
        begun: WorkflowView | None = None,
    ) -> None:
        super().__init__(workflows, workflow_id, begun)
        self._size = size

    async def result(self, timeout: Duration | None = None) -> list[Any]:
        """Returns the results of the group's jobs, in order. Raises the same errors as
        `Run.result`."""
        results = await super().result(timeout)
        return [results] if self._size == 1 else list(results.values()) if self._size else []


class Group:
    """Jobs or chains that run in parallel. A group may be empty."""

    def __init__(self, app: Scheduler, given: Iterable[Link | Iterable[Link]]) -> None:
        self._members = [*_flattened(given)]
        # The links whose results are those of the group.
        self.links: list[Link] = [
            each.links[-1] if isinstance(each, Chain) else each for each in self._members
        ]
        if any(isinstance(link, Group) for link in self.links):
            raise TaskDefinitionError(
                "a group cannot hold another group, or a chain that ends with one. Put all their "
                "jobs into one group"
            )
        self._app = app

    async def submit(self, *, key: str | None = None, outbox: None = None) -> GroupRun:
        """Starts all jobs and returns the run. Submissions with the same `key` share one run."""
        require_no_outbox(outbox)
        return await self._begin(self._app.client.workflows, key)

    def submit_sync(self, *, key: str | None = None, outbox: None = None) -> SyncRun:
        """Submits like `submit`, for code without an event loop."""
        require_no_outbox(outbox)
        client, thread = self._app.sync_parts()
        return SyncRun(thread.call(self._begin(client.workflows, key)), thread)

    async def _begin(self, workflows: Workflows, key: str | None) -> GroupRun:
        steps: list[Wire] = []
        for n, member in enumerate(self._members, 1):
            _add_steps(self._app, steps, member, str(n), None)
        view = await workflows.submit("group", steps or [NOTHING], key=key)
        return self._run_of(workflows, view.id, view)

    def _run_of(
        self, workflows: Workflows, workflow_id: str, view: WorkflowView | None = None
    ) -> GroupRun:
        run = GroupRun(workflows, workflow_id, len(self.links), view)
        return run._reading(self._app._result_reader)


class Chain:
    """Tasks, jobs or groups that run one after the other."""

    def __init__(self, app: Scheduler, given: Iterable[Link | Iterable[Link]]) -> None:
        links: list[Link] = []
        for link in _flattened(given):
            links += link.links if isinstance(link, Chain) else [link]
        if not links:
            raise TaskDefinitionError("a chain needs at least one task, job or group")
        self.links: list[Link] = links
        self._app = app

    async def submit(self, *, key: str | None = None, outbox: None = None) -> Run:
        """Starts the chain and returns the run, whose result is that of the last link. Submissions
        with the same `key` share one run."""
        require_no_outbox(outbox)
        return await self._begin(self._app.client.workflows, key)

    def submit_sync(self, *, key: str | None = None, outbox: None = None) -> SyncRun:
        """Submits like `submit`, for code without an event loop."""
        require_no_outbox(outbox)
        client, thread = self._app.sync_parts()
        return SyncRun(thread.call(self._begin(client.workflows, key)), thread)

    async def _begin(self, workflows: Workflows, key: str | None) -> Run:
        steps: list[Wire] = []
        _add_steps(self._app, steps, self, "", None)
        view = await workflows.submit("chain", steps or [NOTHING], key=key)
        return self._run_of(workflows, view.id, view)

    def _run_of(
        self, workflows: Workflows, workflow_id: str, view: WorkflowView | None = None
    ) -> Run:
        if isinstance(last := self.links[-1], Group):
            return last._run_of(workflows, workflow_id, view)
        return Run(workflows, workflow_id, view)._reading(self._app._result_reader)


class _End(NamedTuple):
    """The end of a link: its last steps, and a reference to its result."""

    link: Link
    step_ids: list[str]
    reference: Any


def _add_steps(
    app: Scheduler, steps: list[Wire], link: Link, step_id: str, previous: _End | None
) -> _End:
    """Appends the steps of a link. Their ids begin with `step_id`."""
    if isinstance(link, Chain):
        for n, each in enumerate(link.links, 1):
            previous = _add_steps(app, steps, each, f"{step_id}.{n}".lstrip("."), previous)
        return cast("_End", previous)
    after = previous.step_ids if previous else []
    if isinstance(link, Group):
        ends = [
            _add_steps(app, steps, each, f"{step_id}.{n}" if link.links[1:] else step_id, previous)
            for n, each in enumerate(link._members, 1)
        ]
        last_ids = [each for end in ends for each in end.step_ids]
        return _End(link, last_ids or after, [end.reference for end in ends])
    job = _with_result(app, link, previous.link, previous.reference) if previous else link
    if len(steps) == STEPS_MAX:
        raise PayloadInvalid(
            f"a chain or group may have at most {STEPS_MAX:,} jobs. For more, declare a workflow "
            "with a fan-out: @flow.task(each=...) runs one job for each item of a list"
        )
    steps.append(_workflow_step(app, job, step_id, after))
    return _End(link, [step_id], {"$output": step_id})


def _flattened(given: Iterable[Link | Iterable[Link]]) -> Iterator[Link]:
    for each in given:
        if isinstance(each, Iterable) and not isinstance(each, str):
            yield from each
        else:
            yield cast("Link", each)


def _with_result(app: Scheduler, link: Link, producer: Link, reference: Any) -> Link:
    """Returns the link as a job whose payload has the `reference` to the producer's result, unless
    the link needs no further argument."""
    if isinstance(link, JobRequest) and link.payload is not UNSET:
        link = _with_gap(app, link, producer) or link
    if isinstance(link, IncompleteJob) and link.task.signature().is_named:
        return _completed(app, link, producer, reference)
    if isinstance(link, IncompleteJob):
        link = link.task
    if isinstance(link, Task):
        request = job_request(link.name, UNSET, options_for_later(link))
        request.payload = _result_as_payload(app, link, producer, reference)
        return request
    if isinstance(link, JobRequest) and link.payload is UNSET and link.name in app.tasks:
        payload = _result_as_payload(app, app.tasks[link.name], producer, reference)
        return replace(link, payload=payload, contract=None)
    return link


def _with_gap(app: Scheduler, job: JobRequest, producer: Link) -> IncompleteJob | None:
    """Returns a complete job without its first argument, if that is meant to be the producer's
    result. Raises TaskDefinitionError if the job makes sense both with and without that result."""
    if (found := IncompleteJob.of_complete(job)) is None:
        return None
    link, moved = found
    first, *later = link.task.signature().parameters
    name = getattr(producer, "name", "")
    source = producer if isinstance(producer, Task) else app.tasks.get(name)
    if source is not None and returns_nothing(source):
        return None
    rest = link.task.signature().rest
    if first.name == rest:
        if not moved:
            return link
        raise TaskDefinitionError(
            f"the link {link.name}.job(...) has no parameter before *{rest} for the previous "
            "result. Add one to the task, or pass payload=(...) to do without that result"
        )
    if not may_fit(_result_type(app, producer), first.annotation):
        return None
    if not moved:
        return link
    if not all(_accepts(link, each) for each in later[:moved]):
        return None
    if later[0].name == rest:
        return link
    raise TaskDefinitionError(
        f"the first argument of the link {link.name}.job(...) could be {first.name}, or "
        f"{later[0].name} after the previous result. Pass the arguments by name: the link gets "
        f"that result if you leave out {first.name}"
    )


def _accepts(link: IncompleteJob, parameter: Parameter) -> bool:
    """Returns whether an argument fits its parameter's annotation, or else its default."""
    value = link.arguments.get(parameter.name)
    if parameter.annotation is Any:
        return may_fit(type(value), type(parameter.default))
    try:
        check_field(link.task, parameter.name, value)
    except PayloadInvalid:
        return False
    return True


def _result_as_payload(
    app: Scheduler, task: Task[Any], producer: Link, reference: Any
) -> msgspec.Raw | msgspec.UnsetType:
    signature = task.signature()
    if not (signature.names or signature.extra):
        return UNSET
    note = _source_note(app, producer, task)
    if signature.names:
        sent = _result_type(app, producer)
        reference = typed_reference(task, signature.names[0], reference, sent)
    if note:
        return _noted_result(task, reference, note)
    arguments = signature.handed(reference)
    return msgspec.Raw(msgspec.json.encode(reference if arguments is UNSET else arguments))


def _completed(app: Scheduler, link: IncompleteJob, producer: Link, reference: Any) -> JobRequest:
    task = copy(link.task)
    task.options = {**options_for_later(task)}
    sent = _result_type(app, producer)
    if link.parameter == task.signature().rest:
        note = _source_note(app, producer, task)
        reference = [reference]
        sent = sent if sent is Any else GenericAlias(list, (sent,))
    else:
        note = _annotations(app, producer, task, link.parameter, is_spread=False)
    check = read_signature(task.function, task.name, comes_later=link.parameter).check_early
    request = task._validated_request(link.arguments, {}, check)
    result = typed_reference(task, link.parameter, reference, sent)
    arguments = {link.parameter: result, **split_object(msgspec.json.encode(request.payload))}
    request.payload = noted_payload(arguments, SourceNote(note), InputNote())
    request.contract = None  # The previous result was not written for this task's parameters.
    return request


def _source_note(app: Scheduler, producer: Link, consumer: Task[Any]) -> dict[str, Any]:
    """Returns the annotations that the consumer's parameters take from the producer. Raises
    TaskDefinitionError if a parameter would get JSON in place of a value."""
    signature = consumer.signature()
    if not signature.names:
        return {}
    if signature.rest and not signature.positional:
        for name, sent in _results_of(app, producer):
            check_payload(consumer, GenericAlias(list, (sent,)), name)
        return {}
    is_spread = signature.takes_fields
    return _annotations(app, producer, consumer, signature.names[0], is_spread=is_spread)


def _annotations(
    app: Scheduler, producer: Link, consumer: Task[Any], parameter: str, *, is_spread: bool
) -> dict[str, Any]:
    found: dict[str, Any] = {}
    for name, sent in _results_of(app, producer):
        found |= inherited_annotations(consumer, parameter, sent, name, is_spread=is_spread)
    if found and isinstance(producer, Group) and _result_type(app, producer) is list:
        return {parameter: written_list([_result_type(app, each) for each in producer.links])}
    return found


def _noted_result(task: Task[Any], reference: Any, annotations: dict[str, Any]) -> msgspec.Raw:
    signature = task.signature()
    name = signature.names[0]
    given = InputNote(spread=name if signature.takes_fields else "")
    return noted_payload({name: reference}, SourceNote(annotations), given)


def _results_of(app: Scheduler, link: Link) -> Iterator[tuple[str, Any]]:
    """Yields each task of the link, with the type in which the next link gets its result."""
    members = link.links if isinstance(link, Group) else [link]
    jobs = (each for each in members if isinstance(each, Task | JobRequest | IncompleteJob))
    for name, producer in {each.name: each for each in jobs}.items():
        sent = _result_type(app, producer)
        yield f"task {name}", GenericAlias(list, (sent,)) if isinstance(link, Group) else sent


def _result_type(app: Scheduler, link: Link) -> Any:
    if isinstance(link, Group | Chain):
        first, *others = [_result_type(app, each) for each in link.links] or [Any]
        if any(each != first for each in others):
            return list
        return Any if first is Any else GenericAlias(list, (first,))
    return result_type(link if isinstance(link, Task) else app.tasks.get(link.name))


def _workflow_step(app: Scheduler, link: Link, step_id: str, dependencies: list[str]) -> Wire:
    """Returns a link as a workflow step of the HTTP API, including its task's undo."""
    if isinstance(link, IncompleteJob):
        link.job()  # No link comes before it.
    if isinstance(link, Task):
        request = link.request(UNSET, {})
    elif isinstance(link, JobRequest):
        request = link
    else:
        raise TaskDefinitionError(
            f"{link!r} is not a task, a job or a group, so it cannot be part of a chain or group"
        )
    step = {**request.to_step(), "id": step_id, "after": dependencies}
    if request.contract is not None and request.payload is not UNSET:
        step["contract"] = request.contract
    task = app.tasks.get(request.name)
    gets_result = dependencies and request.payload is UNSET
    if gets_result and task is not None and not (task.signature().names or task.signature().extra):
        step["payload"] = None
    if task is not None and (undo := task.undo_request()) is not None:
        step["undo"] = undo
    return step


Link = Task[Any] | JobRequest | IncompleteJob | Group | Chain
