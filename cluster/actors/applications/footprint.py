"""Decides which tasks and queues belong to an application."""

from collections.abc import Iterable

from cluster.machine.base.tenant_row_quotas import prefix_owner
from cluster.machine.state import State
from cluster.machine.stored.applications.rows import Outline, application_of
from quorate.wire.applications import VERSION_LABEL
from quorate.wire.workers import BUILT_IN_TASKS

ANY_QUEUE = "*"


class Footprint:
    """The tasks and queues that any stored version of an application has."""

    def __init__(self, state: State, application: str, *others: Outline) -> None:
        self._state = state
        self._application = application
        versions = state.tables.versions.of(application)
        outlines = [*others, *(each.outline for each in versions)]
        self.tasks = {task for each in outlines for task in each.tasks}
        self.queues = {queue for each in outlines for queue in each.queues}
        served = {queue for each in versions for queue in each.served}
        self.undeclared_queues = served - self.queues  # Only workers have named them.
        self.queues |= served

    def has(self, queue: str, task: str) -> bool:
        is_known = task in self.tasks or task in BUILT_IN_TASKS
        return is_known and (queue in self.queues or ANY_QUEUE in self.queues)

    def problem(
        self, outline: Outline, served: Iterable[str], queue: str, task: str, is_bound: bool = False
    ) -> str:
        """Return why a version, whose workers serve `served`, cannot run the application's jobs of
        a task in a queue. Return "" if it can, or if another program does. `is_bound` is for the
        jobs of its schedules, rules and workflows, which no other application may run."""
        queues = {*outline.queues, *served}
        name = queue.removeprefix(self._prefix)
        if task not in outline.tasks and task not in BUILT_IN_TASKS:
            problem = f"the code has no task {task}"
        elif queue not in queues and ANY_QUEUE not in queues:
            problem = f"the code no longer uses the queue {name}"
        else:
            return ""
        if not self.has(queue, task):
            return ""
        return (
            "" if self._is_run_by_others(queue, task, is_bound and task in self.tasks) else problem
        )

    @property
    def _prefix(self) -> str:
        return f"{tenant}." if (tenant := prefix_owner(self._application)) else ""

    def _is_declared_by_others(self, queue: str, task: str) -> bool:
        tables = self._state.tables
        for row in tables.applications.rows():
            current = tables.versions.find(row.current)
            if current is None or row.name == self._application:
                continue
            queues = (*current.outline.queues, *current.served)
            if task in current.outline.tasks and queue in queues:
                return True
        return False

    def _is_run_by_others(self, queue: str, task: str, is_bound: bool) -> bool:
        if not is_bound and self._is_declared_by_others(queue, task):
            return True
        tables = self._state.tables
        return any(
            task in spec.tasks and (queue in spec.queues or ANY_QUEUE in spec.queues)
            for spec in (row.spec for row in tables.workers.values() if not row.draining)
            if application_of(spec.labels.get(VERSION_LABEL, "")) != self._application
            if not (is_bound and VERSION_LABEL in spec.labels)
        )
