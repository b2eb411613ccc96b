"""Recognizes that a platform has replaced the current release's workers with those of another.

That happens in a rollback by the platform, and when a pipeline ends between its rollout and
`apps promote`. The definitions stay, but no job should then be saved for the current release.
"""

from collections.abc import Callable, Collection

from cluster.actors.applications.live_versions import active_workers
from cluster.machine.state import State
from cluster.machine.stored.applications.rows import Version
from cluster.machine.stored.applications.standing import Standing, current_versions, standing_of
from cluster.machine.stored.applications.tables import WorkerVersions
from quorate.wire.applications import VERSION_LABEL


def has_replaced_current(
    state: State,
    version: Version,
    tasks: Collection[str],
    is_connected: Callable[[int], bool] | None = None,
) -> bool:
    """Return whether the current release's workers for these tasks are gone, and a worker of
    `version` has started after the last of them. So the result is False before a rollout, and for
    workers that are left over from before it. A killed worker stays registered for a while, so
    pass `is_connected` for a decision that is not made again."""
    tables = state.tables
    last_id = 0
    for name in current_versions(state, version.application):
        current = tables.versions.find(name)
        if current is None:
            continue
        declared = current.outline.tasks
        queues = {declared[task].queue for task in tasks if task in declared}
        if not queues:
            continue
        queues.add("*")
        for worker_id in filter(is_connected, active_workers(state, current)):
            if not queues.isdisjoint(tables.workers[worker_id].spec.queues):
                return False
        last_id = max(last_id, tables[WorkerVersions].last_worker_id(name))
    return 0 < last_id < max(active_workers(state, version), default=0)


def other_running_versions(
    state: State, current: Version, is_connected: Callable[[int], bool]
) -> list[Version]:
    """Return the live versions of canaries, and of releases that have replaced a current pool. A
    release whose workers only drain beside the current ones does not count."""
    tasks_by_queue: dict[str, list[str]] = {}
    for task, code in current.outline.tasks.items():
        tasks_by_queue.setdefault(code.queue, []).append(task)

    def is_running(version: Version) -> bool:
        standing = standing_of(state, {VERSION_LABEL: version.name})
        workers = [state.tables.workers[each] for each in active_workers(state, version)]
        if not workers or standing in (Standing.CURRENT, Standing.UNDEPLOYED):
            return False
        served = {queue for each in workers for queue in each.spec.queues}
        pools = [tasks for queue, tasks in tasks_by_queue.items() if served & {queue, "*"}]
        return standing is Standing.CANARY or any(
            has_replaced_current(state, version, tasks, is_connected)
            for tasks in pools or [[*current.outline.tasks]]
        )

    return [*filter(is_running, state.tables.versions.of(current.application))]
