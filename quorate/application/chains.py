"""Celery-style chains and groups, built as workflows: `app.chain(...)` and `app.group(...)`."""

from collections.abc import Iterator, Sequence
from types import GenericAlias
from typing import Any

import msgspec
from msgspec import UNSET

from ..clients.durations import Duration
from ..clients.job_request_builder import JobRequest, job_request
from ..clients.resources.workflows import Run, Workflows, WorkflowView
from ..clients.sync import SyncRun
from ..errors import TaskDefinitionError
from .computed_limit_keys import options_for_later
from .lost_result_types import check_payload
from .option_validation import require_no_outbox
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
    """Jobs that run in parallel. A group may be empty."""

    def __init__(self, app: Scheduler, links: Sequence[Link]) -> None:
        if any(isinstance(link, Group | Chain) for link in links):
            raise TaskDefinitionError(
                "a group takes only tasks or jobs, not other groups or chains"
            )
        self.links = links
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
        steps = [
            _workflow_step(self._app, link, str(n), []) for n, link in enumerate(self.links, 1)
        ]
        view = await workflows.submit("group", steps or [NOTHING], key=key)
        return GroupRun(workflows, view.id, len(self.links), view)


class Chain:
    """Tasks, jobs or groups that run one after the other."""

    def __init__(self, app: Scheduler, links: Sequence[Link]) -> None:
        if not links or any(isinstance(link, Chain) for link in links):
            raise TaskDefinitionError(
                "a chain takes at least one task, job or group, and no other chains"
            )
        self.links = links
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
        steps = list(self._steps())
        view = await workflows.submit("chain", steps or [NOTHING], key=key)
        last = self.links[-1]
        if isinstance(last, Group):
            return GroupRun(workflows, view.id, len(last.links), view)
        return Run(workflows, view.id, view)

    def _steps(self) -> Iterator[Wire]:
        dependencies: list[str] = []
        previous: Any = UNSET  # A reference to the result of the previous link.
        for n, link in enumerate(self.links, 1):
            members = list(link.links) if isinstance(link, Group) else [link]
            ids = [f"{n}.{m}" if len(members) > 1 else str(n) for m in range(1, len(members) + 1)]
            for step_id, member in zip(ids, members, strict=True):
                given = previous
                if n > 1 and isinstance(member, Task) and (names := member.signature().names):
                    _check_results(self._app, self.links[n - 2], member)
                    sent = _result_type(self._app, self.links[n - 2])
                    given = typed_reference(member, names[0], previous, sent)
                elif n > 1 and isinstance(member, JobRequest) and member.payload is UNSET:
                    task = self._app.tasks.get(member.name)
                    if task is not None and task.signature().names:
                        _check_results(self._app, self.links[n - 2], task)
                yield _workflow_step(self._app, member, step_id, dependencies, given)
            outputs = [{"$output": step_id} for step_id in ids]
            dependencies, previous = (
                ids or dependencies,
                outputs if isinstance(link, Group) else outputs[0],
            )


def _check_results(app: Scheduler, link: Link, consumer: Task[Any]) -> None:
    members = link.links if isinstance(link, Group) else [link]
    producers = {each.name: each for each in members if isinstance(each, Task | JobRequest)}
    for name, producer in producers.items():
        sent = _result_type(app, producer)
        if isinstance(link, Group):
            sent = GenericAlias(list, (sent,))
        check_payload(consumer, sent, f"task {name}")


def _result_type(app: Scheduler, link: Link) -> Any:
    if isinstance(link, Group | Chain):
        first, *others = [_result_type(app, each) for each in link.links] or [Any]
        if any(each != first for each in others):
            return list
        return Any if first is Any else GenericAlias(list, (first,))
    return result_type(link if isinstance(link, Task) else app.tasks.get(link.name))


def _workflow_step(
    app: Scheduler, link: Link, step_id: str, dependencies: list[str], previous: Any = UNSET
) -> Wire:
    """Returns a link as a workflow step of the HTTP API, including its task's undo."""
    if isinstance(link, Task):
        if previous is UNSET:
            request = link.request(UNSET, {})
        else:
            request = job_request(link.name, UNSET, options_for_later(link))
            arguments = link.signature().handed(previous)
            request.payload = msgspec.Raw(
                msgspec.json.encode(previous if arguments is UNSET else arguments)
            )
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
    gets_result = dependencies and (link is task or request.payload is UNSET)
    if gets_result and task is not None and not (task.signature().names or task.signature().extra):
        step["payload"] = None
    if task is not None and (undo := task.undo_request()) is not None:
        step["undo"] = undo
    return step


Link = Task[Any] | JobRequest | Group | Chain
