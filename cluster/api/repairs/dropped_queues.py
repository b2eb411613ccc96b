"""Refuses a repair whose job would wait for ever, in a queue that has left the code."""

from __future__ import annotations

from cluster.actors.applications.footprint import ANY_QUEUE, Footprint
from cluster.api.access.tenant_name_prefixes import without_tenant
from cluster.api.errors import ProblemError
from cluster.machine.applications.standing import current_versions
from cluster.machine.applications.tables import Version
from cluster.machine.base.tenant_row_quotas import prefix_owner
from cluster.machine.state import State


class DroppedQueues:
    """Serves one request, and looks at each task and queue once."""

    def __init__(self, state: State) -> None:
        self._state = state
        self._releases: dict[tuple[str, str], list[Version]] = {}

    def problem(self, queue: str, task: str) -> str:
        """Returns "" unless the current release has dropped the queue, and no worker serves it."""
        if not self._dropping_release(queue, task):
            return ""
        return (
            f"Jobs of {task} would wait in the queue {without_tenant(queue)}, which the current "
            "release has dropped, and no worker serves."
        )

    def require_served(self, queue: str, task: str) -> None:
        """Raises ProblemError, with the remedy."""
        if not (problem := self.problem(queue, task)):
            return
        remedy = "The release also lacks the task, so start a worker of an earlier release first."
        for version in self._dropping_release(queue, task):
            if code := version.outline.tasks.get(task):
                old, new = without_tenant(queue), without_tenant(code.queue)
                remedy = (
                    f"Give the jobs by id, with `--to-queue {new}` (`queue` in Python and HTTP), "
                    f"or start a worker with `--queues {old}`."
                )
        raise ProblemError("not_retryable", f"{problem} {remedy}")

    def _dropping_release(self, queue: str, task: str) -> list[Version]:
        if (queue, task) not in self._releases:
            self._releases[queue, task] = self._find_release(queue, task)
        return self._releases[queue, task]

    def _find_release(self, queue: str, task: str) -> list[Version]:
        """A queue that a current release still has may belong to a pool that is scaled to zero."""
        state, tables = self._state, self._state.tables
        if tables.workers.active.offers(queue, task):
            return []
        found: list[Version] = []
        for row in tables.applications.rows():
            tenant = prefix_owner(row.name)
            if tenant and tenant != prefix_owner(queue):
                continue
            if not Footprint(state, row.name).has(queue, task):
                continue
            release = [*filter(None, map(tables.versions.find, current_versions(state, row.name)))]
            queues = {name for each in release for name in (*each.outline.queues, *each.served)}
            if not queues.isdisjoint((queue, ANY_QUEUE)):
                return []
            found += release
        return found
