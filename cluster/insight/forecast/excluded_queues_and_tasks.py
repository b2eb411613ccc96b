"""Excludes queues, tasks and schedules from a forecast, as if they had no jobs."""

from collections.abc import Set as AbstractSet

from cluster.insight.forecast.arrival_prediction import Lane
from cluster.insight.forecast.historical_job_statistics import RunStatistics
from cluster.insight.forecast.worker_pools import CallerVisibility
from cluster.machine.reducers.tenants.task_names import task_display_name
from cluster.machine.state import State
from cluster.machine.stored.tenants.task_names import tenant_task_name

Exclusion = tuple[str, str]  # queue, task or schedule, and its name
LIST_COMMANDS = {"queue": "queues list", "task": "report --by task", "schedule": "schedules list"}


class UnknownNameError(Exception):
    """A name to exclude matches nothing and is probably misspelled."""


def is_excluded(exclusions: AbstractSet[Exclusion], lane: Lane) -> bool:
    """Returns whether a lane is excluded. A task name with a tenant prefix matches only that
    tenant's jobs."""
    tasks = ("task", lane[1]), ("task", tenant_task_name(lane))
    return ("queue", lane[0]) in exclusions or not exclusions.isdisjoint(tasks)


def check_exclusions(
    state: State,
    statistics: RunStatistics,
    exclusions: AbstractSet[Exclusion],
    viewer: CallerVisibility,
) -> None:
    """Raises UnknownNameError for an excluded name without recent, current or scheduled jobs."""
    if not exclusions:
        return
    tables = state.tables
    lanes = {row.lane for row in tables.specs.values()}.union(statistics.lanes())
    lanes.update((row.spec.queue, row.spec.name) for row in tables.schedules.values())
    for kind, name in sorted(exclusions):
        is_known = name in {"schedule": tables.schedules, "queue": tables.queues}.get(kind, ())
        if not is_known and not any(is_excluded({(kind, name)}, lane) for lane in lanes):
            visible_name = task_display_name(name).removeprefix(viewer.prefix)
            raise UnknownNameError(
                f"the forecast cannot be made: no {kind} {visible_name} has had jobs lately, so "
                "there is "
                f"nothing to leave out: check the name with `quorate {LIST_COMMANDS[kind]}`"
            )
