"""Reads what the other pools of a release declare beyond the current version."""

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from msgspec import UNSET

from cluster.actors.node_parts import NodeParts
from cluster.machine.stored.applications.rows import Outline, Version
from cluster.services.applications.manifest import Declared, read_declared
from cluster.services.manifests.stored_manifests import stored_manifest
from quorate.wire.schedules import ScheduleRequest


class Pool(NamedTuple):
    version: Version
    declared: Declared


async def read_pools(node: NodeParts, current: Pool, others: Iterable[Version]) -> list[Pool]:
    """Gives each declaration to the first version that has it. Raises ProblemError."""
    pools = [current]
    for version in others:
        declared = await read_declared(node, stored_manifest(node, version))
        if not version.release or current.version.release not in ("", version.release):
            declared = _for_other_work(declared, current.version.outline)
        for _, taken in pools:
            declared = Declared(
                _without(declared.tasks, taken.tasks),
                _without(declared.schedules, taken.schedules),
                _without(declared.rules, taken.rules),
                _without(declared.templates, taken.templates),
            )
        pools.append(Pool(version, declared))
    return pools[1:]


def _without[T](declared: Mapping[str, T], taken: Mapping[str, T]) -> dict[str, T]:
    return {name: each for name, each in declared.items() if name not in taken}


def _for_other_work(declared: Declared, current: Outline) -> Declared:
    """Except within a release, code that has a task and lacks its schedule has removed it."""
    schedules = {
        name: each for name, each in declared.schedules.items() if not _has_work(current, each)
    }
    rules = {
        name: each for name, each in declared.rules.items() if each.job.name not in current.tasks
    }
    return declared._replace(schedules=schedules, rules=rules)


def _has_work(outline: Outline, schedule: ScheduleRequest) -> bool:
    if schedule.name is not UNSET:
        return schedule.name in outline.tasks
    return getattr(schedule.workflow, "name", None) in outline.graphs
