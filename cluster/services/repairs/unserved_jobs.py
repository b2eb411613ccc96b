"""Refuses a repair whose job would wait for ever, because the code lacks its task or its queue.

A job is checked only if a stored version of an application has its task and its queue. A queue that
workers have served, but that the code never named, does not count as dropped. If the job of a
workflow's step keeps its queue, the retry needs a confirmation instead.
"""

from typing import NamedTuple

from cluster.actors.applications.footprint import ANY_QUEUE, Footprint
from cluster.machine.base.tenant_row_quotas import prefix_owner
from cluster.machine.state import State
from cluster.machine.stored.applications.rows import Version
from cluster.machine.stored.applications.standing import current_versions
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.services.access.tenant_name_prefixes import without_tenant
from cluster.services.base.errors import ProblemError
from quorate.wire.workers import BUILT_IN_TASKS


class Route(NamedTuple):
    """A repair takes a job of `task` from `old_queue` to `queue`, which may be the same."""

    task: str
    old_queue: str
    queue: str


class UnservedJobs:
    """Serves one request, and looks at each route once."""

    def __init__(self, state: State) -> None:
        self._state = state
        self._releases: dict[Route, list[Version]] = {}

    def problem(self, spec: JobSpec) -> str:
        """Returns "" unless neither the current release nor a live worker can run such a job."""
        return self._explain(Route(spec.name, spec.queue, spec.queue))[0]

    def require_served(self, spec: JobSpec, new_queue: str | None = None) -> None:
        """Raises ProblemError, with the remedy."""
        problem, remedy = self._explain(Route(spec.name, spec.queue, new_queue or spec.queue))
        if problem:
            raise ProblemError("not_retryable", f"{problem} {remedy}")

    def _explain(self, route: Route) -> tuple[str, str]:
        """Returns the problem and its remedy, or two empty strings."""
        if route not in self._releases:
            self._releases[route] = self._unfit_release(route)
        if not (release := self._releases[route]):
            return "", ""
        task, queue = route.task, without_tenant(route.queue)
        homes = [each.outline.tasks[task].queue for each in release if task in each.outline.tasks]
        if not homes and task not in BUILT_IN_TASKS:
            return (
                f"Jobs of {task} would wait in the queue {queue}, because the current release "
                "lacks that task, and no worker runs it there.",
                f'Deploy the task under its old name, as in `@app.task("{task}")`, or start a '
                "worker of an earlier release.",
            )
        target = without_tenant(homes[0]) if homes else "QUEUE"
        return (
            f"Jobs of {task} would wait in the queue {queue}, which the current release does not "
            "use, and where no worker runs them.",
            f"Give the jobs by id, with `--to-queue {target}` (`queue` in Python and HTTP), or "
            f"start a worker with `--queues {queue}`.",
        )

    def _unfit_release(self, route: Route) -> list[Version]:
        """Returns the current versions of the job's application, if nothing can run the job. A
        release that fits needs no worker, because its pool may be scaled to zero."""
        state, tables = self._state, self._state.tables
        task, old_queue, queue = route
        if tables.workers.active.offers(queue, task):
            return []
        found: list[Version] = []
        for row in tables.applications.rows():
            tenant = prefix_owner(row.name)
            if tenant and tenant != prefix_owner(queue):
                continue
            footprint = Footprint(state, row.name)
            if not (footprint.has(queue, task) or footprint.has(old_queue, task)):
                continue
            release = [*filter(None, map(tables.versions.find, current_versions(state, row.name)))]
            if _fits(release, footprint, queue, task):
                return []
            found += release
        return found


def _fits(release: list[Version], footprint: Footprint, queue: str, task: str) -> bool:
    """A release cannot drop a queue that no version's code names."""
    queues = {name for each in release for name in (*each.outline.queues, *each.served)}
    queues |= footprint.undeclared_queues - {ANY_QUEUE}
    has_task = task in BUILT_IN_TASKS or any(task in each.outline.tasks for each in release)
    return has_task and not queues.isdisjoint((queue, ANY_QUEUE))
