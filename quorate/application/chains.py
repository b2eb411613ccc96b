"""Workflows in a line, for those who come from Celery: `app.chain(...)` and `app.group(...)`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any

import msgspec
from msgspec import UNSET

from ..clients.durations import Duration
from ..clients.requests import JobRequest, job_request
from ..clients.resources.workflows import Run, Workflows, WorkflowView
from ..clients.sync import SyncRun
from ..errors import TaskDefinitionError
from .keyed import require_fixed
from .only_jobs import require_no_outbox
from .tasks import Task

if TYPE_CHECKING:
    from .app import Scheduler

Wire = dict[str, Any]
# In place of no steps at all: one that is over at once.
NOTHING: Wire = {"id": "nothing", "wait_for": {"seconds": 0.001}}


class GroupRun(Run):
    """A run that ends with a group: its result is a list."""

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
        """What each of the last jobs returned, in their order. Raises as that of a workflow."""
        found = await super().result(timeout)
        return [found] if self._size == 1 else list(found.values()) if self._size else []


class Group:
    """Jobs side by side; there may be none, as in a list."""

    def __init__(self, app: Scheduler, links: Sequence[Link]) -> None:
        if any(isinstance(link, Group | Chain) for link in links):
            raise TaskDefinitionError("a group has tasks or jobs")
        self.links = links
        self._app = app

    async def submit(self, *, key: str | None = None, outbox: None = None) -> GroupRun:
        """Begins all of them. Of one `key` there is one run."""
        require_no_outbox(outbox)
        return await self._begin(self._app.client.workflows, key)

    def submit_sync(self, *, key: str | None = None, outbox: None = None) -> SyncRun:
        """`submit` for code without an event loop."""
        require_no_outbox(outbox)
        client, thread = self._app.sync_parts()
        return SyncRun(thread.call(self._begin(client.workflows, key)), thread)

    async def _begin(self, workflows: Workflows, key: str | None) -> GroupRun:
        steps = [_wire(self._app, link, str(n), []) for n, link in enumerate(self.links, 1)]
        view = await workflows.submit("group", steps or [NOTHING], key=key)
        return GroupRun(workflows, view.id, len(self.links), view)


class Chain:
    """One after the other; a group counts as one."""

    def __init__(self, app: Scheduler, links: Sequence[Link]) -> None:
        if not links or any(isinstance(link, Chain) for link in links):
            raise TaskDefinitionError("a chain has tasks, jobs or groups, at least one")
        self.links = links
        self._app = app

    async def submit(self, *, key: str | None = None, outbox: None = None) -> Run:
        """Begins the first. Of one `key` there is one run. Its result is that of the last."""
        require_no_outbox(outbox)
        return await self._begin(self._app.client.workflows, key)

    def submit_sync(self, *, key: str | None = None, outbox: None = None) -> SyncRun:
        """`submit` for code without an event loop."""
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
        before: list[str] = []
        told: Any = UNSET  # what the links before have returned
        for n, link in enumerate(self.links, 1):
            several = list(link.links) if isinstance(link, Group) else [link]
            ids = [f"{n}.{m}" if len(several) > 1 else str(n) for m in range(1, len(several) + 1)]
            for step_id, each in zip(ids, several, strict=True):
                yield _wire(self._app, each, step_id, before, told)
            outputs = [{"$output": step_id} for step_id in ids]
            before, told = ids or before, outputs if isinstance(link, Group) else outputs[0]


def _wire(app: Scheduler, link: Link, step_id: str, before: list[str], told: Any = UNSET) -> Wire:
    """A step as the API takes it, with the undo of its task."""
    if isinstance(link, Task):
        if told is UNSET:
            request = link.request(UNSET, {})
        else:
            request = job_request(link.name, UNSET, require_fixed(link.options, link.name))
            handed = link.signature().handed(told)
            request.payload = msgspec.Raw(msgspec.json.encode(told if handed is UNSET else handed))
    elif isinstance(link, JobRequest):
        request = link
    else:
        raise TaskDefinitionError(f"{link!r} is no task, job or group")
    step = {**request.to_step(), "id": step_id, "after": before}
    task = app.tasks.get(request.name)
    if task is not None and (undo := task.undo_request()) is not None:
        step["undo"] = undo
    return step


Link = Task[Any] | JobRequest | Group | Chain
