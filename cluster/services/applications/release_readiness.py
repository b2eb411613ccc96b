"""Decides whether the live workers of a release are complete enough to be promoted.

Only live workers supply definitions. The release's other versions, such as the one that a CI runner
has admitted, only say which tasks to wait for.
"""

import shlex
from collections.abc import Collection, Iterator
from typing import NamedTuple

from cluster.actors.applications.live_versions import POOLS_MAX, active_workers
from cluster.actors.node_parts import NodeParts
from cluster.machine.base.tenant_row_quotas import prefix_owner
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.reducers.cells import directory
from cluster.machine.state import State
from cluster.machine.stored.applications.rows import Application, Version, application_of
from cluster.machine.stored.applications.tables import WorkerVersions
from cluster.machine.stored.cells import tables as cells_tables
from cluster.services.access.queue_scope import ANY
from cluster.services.access.tenant_name_prefixes import without_tenant
from cluster.services.applications.definitions import (
    NAMES_SHOWN_MAX,
    DefinitionKey,
    Definitions,
    are_same,
    definitions_of,
    describe,
)
from cluster.services.applications.shard_declarations import shard_key_of
from cluster.services.base.errors import ProblemError
from cluster.services.jobs.declared_task_defaults import DEFAULT_QUEUE
from cluster.services.manifests.sharded_tasks import sharded_tasks
from cluster.services.manifests.stored_manifests import stored_manifest
from quorate.wire.applications import VERSION_LABEL

FLAGS_SHOWN_MAX = 100


class ReadyRelease(NamedTuple):
    pools: list[Version]  # the release's versions that have workers
    definitions: Definitions


class _Gap(NamedTuple):
    """Something that the workers lack. An operator can accept it by its id."""

    id: str
    text: str


def ready_release(
    node: NodeParts, row: Application, release: str, accepted: Collection[str]
) -> Yielding[ReadyRelease]:
    """Returns what the release's workers declare together. Raises ProblemError."""
    state = node.raft.state
    versions = [each for each in state.tables.versions.of(row.name) if each.release_name == release]
    pools = [each for each in versions if any(active_workers(state, each))]
    if not pools:
        raise _not_ready(release, "it has no worker", _advice_without_workers(state, row, release))
    for pool in pools:  # A worker that has crashed stays registered for a while.
        if not any(map(node.registry.is_connected, active_workers(state, pool))):
            problem = f"no worker of its version {pool.id} is connected"
            raise _not_ready(release, problem, "Look for a crash in the workers' logs.")
    definitions = yield from _united(node, release, pools)
    absent = {DefinitionKey("task", name) for each in versions for name in each.outline.tasks}
    absent |= yield from _of_absent_pools(node, row, definitions)
    sharded = _only_tasks_of_cell(node, row, versions)
    if sharded is not None:
        absent = {key for key in absent if key.kind == "task" and key.name in sharded}
    gaps = [
        _Gap(f"absent:{key.name}", f"no worker declares {describe([key])}")
        for key in sorted(absent - definitions.keys())
    ]
    gaps += _unserved_queues(state, row, pools, sharded)
    if gaps := [each for each in gaps if each.id not in accepted]:
        raise _with_gaps(release, gaps)
    return ReadyRelease(pools, definitions)


def _only_tasks_of_cell(
    node: NodeParts, row: Application, versions: list[Version]
) -> set[str] | None:
    """Returns the sharded tasks if this cell runs no other work without a tenant, or else None."""
    if directory.own_cell(node.raft.state) == cells_tables.HOME or prefix_owner(row.name):
        return None
    manifests = [stored_manifest(node, each) for each in versions[:POOLS_MAX]]
    if not (key := max(map(shard_key_of, manifests))):
        return None
    return {task for each in manifests for task in sharded_tasks(each, key)}


def _united(node: NodeParts, release: str, pools: list[Version]) -> Yielding[Definitions]:
    united: Definitions = {}
    for pool in sorted(pools, key=lambda each: each.name):
        conflicts = []
        for key, definition in definitions_of(stored_manifest(node, pool)).items():
            if not are_same(definition, united.setdefault(key, definition)):
                conflicts.append(key)
            yield
        if conflicts:
            raise _not_ready(
                release,
                f"its workers disagree about {describe(conflicts)}",
                "Give all its workers the same settings, or give each definition its own name. "
                f"The workers of version {pool.id} differ from others.",
            )
    return united


def _of_absent_pools(
    node: NodeParts, row: Application, united: Definitions
) -> Yielding[set[DefinitionKey]]:
    """Returns the running schedules and rules of the current release's pools that have no
    successor. The new workers declare nothing that distinguishes such a pool from another."""
    tables = node.raft.state.tables
    if (current := tables.versions.find(row.current)) is None:
        return set()
    pools = [
        each
        for each in tables.versions.of(row.name)
        if each.release_name == current.release_name or each.name in row.pools
        if tables[WorkerVersions].last_worker_id(each.name)
    ]
    if len(pools) < 2:
        return set()
    declared = []
    for pool in pools[:POOLS_MAX]:
        declared.append({*definitions_of(stored_manifest(node, pool))})
        yield
    absent = set[DefinitionKey]()
    for own in declared:
        for other in declared:
            if (own - other).isdisjoint(united):
                absent |= own - other
            yield
    running = (each for each in row.owned if each.kind != "template" and not each.stopped_ms)
    return absent.intersection(DefinitionKey(each.kind, each.name) for each in running)


def _unserved_queues(
    state: State, row: Application, pools: list[Version], sharded: set[str] | None
) -> Iterator[_Gap]:
    workers = state.tables.workers
    specs = [workers[each].spec for pool in pools for each in active_workers(state, pool)]
    offers = {(spec.queues, spec.tasks) for spec in specs}
    needed: dict[str, set[str]] = {queue: set() for each in pools for queue in each.outline.queues}
    for pool in pools:
        for task, code in pool.outline.tasks.items():
            needed.setdefault(code.queue, set()).add(task)
    served = {queue for queues, _ in offers for queue in queues} | _queues_of_others(state, row)
    for queue, tasks in sorted(needed.items()):
        if directory.owner_of(state, queue) not in (None, "", directory.own_cell(state)):
            continue
        if sharded is not None and directory.owner_of(state, queue) is None:
            tasks.intersection_update(sharded)
            if not tasks:
                continue
        name = without_tenant(queue)
        offered = (names for queues, names in offers if queue in queues or ANY in queues)
        if missing := tasks.difference(*offered):
            listed = describe(DefinitionKey("task", each) for each in missing)
            yield _Gap(f"unserved:{name}", f"no worker serves the queue {name} for {listed}")
        elif served.isdisjoint((queue, ANY)) and not _is_default(row, queue):
            yield _Gap(f"unserved:{name}", f"no worker serves the queue {name}")


def _is_default(row: Application, queue: str) -> bool:
    """Every manifest names the default queue, even if the code does not use it."""
    return queue.removeprefix(f"{prefix_owner(row.name)}.") == DEFAULT_QUEUE


def _queues_of_others(state: State, row: Application) -> set[str]:
    """Other programs may serve a queue in which the application only starts built-in tasks."""
    return {
        queue
        for worker in state.tables.workers.values()
        if application_of(worker.spec.labels.get(VERSION_LABEL, "")) != row.name
        for queue in worker.spec.queues
    }


def _advice_without_workers(state: State, row: Application, release: str) -> str:
    live = (each for each in state.tables.versions.of(row.name) if any(active_workers(state, each)))
    names = {f"release {each.release}" if each.release else "no release" for each in live}
    advice = f"Start its workers with --release {shlex.quote(release)}, or set QUORATE_RELEASE."
    if not names:
        return advice
    return f"The live workers have {' or '.join(sorted(names)):.300}. {advice}"


def _with_gaps(release: str, gaps: list[_Gap]) -> ProblemError:
    problem = "; ".join(each.text for each in gaps[:NAMES_SHOWN_MAX])
    ids = dict.fromkeys(each.id for each in gaps[:FLAGS_SHOWN_MAX])
    flags = " ".join(f"--accept {shlex.quote(each)}" for each in ids)
    advice = (
        "Start a worker of each pool. Without those workers, their jobs wait, and the definitions "
        f"that only they declare stop. To promote anyway, add {flags}"
    )
    if any(each.startswith("absent:") for each in ids):
        advice = (
            f"If no pool is missing, `apps deploy` had other settings than the workers. {advice}"
        )
    return _not_ready(release, problem, advice)


def _not_ready(release: str, problem: str, advice: str) -> ProblemError:
    detail = f"Release {release} is not ready: {problem}. Nothing was changed. {advice}"
    return ProblemError("release_not_ready", detail)
