"""Finds the deployed applications whose workers are not what the deploy has recorded.

Workers of the wrong release are reported after 30 seconds, if the current release has no worker,
and they have started after its last worker and after the latest deploy. Retired workers are not
reported while a canary or an earlier release has a worker.
"""

from cluster.actors.applications.live_versions import active_workers
from cluster.actors.node_parts import NodeParts
from cluster.machine.state import State
from cluster.machine.stored.applications.rows import Application, Version
from cluster.machine.stored.applications.standing import current_versions
from cluster.machine.stored.applications.tables import WorkerVersions
from cluster.services.applications.deploy_differences import deploy_differences
from cluster.services.problems.finding import Finding, Findings, stored
from cluster.services.problems.waiting_jobs import ROLLOUT_MS


def release_problems(node: NodeParts, row: Application) -> Findings:
    state = node.raft.state
    current = [*filter(None, map(state.tables.versions.find, current_versions(state, row.name)))]
    if not any(any(active_workers(state, each)) for each in current):
        yield from _other_workers(state, row, current, node.clock.now_ms())
    elif detail := (yield from deploy_differences(node, row)):
        facts = {"detail": detail, "release": current[0].release_name}
        yield Finding("definitions_differ", (row.name,), stored(row.name), facts, owner=row.name)


def _other_workers(state: State, row: Application, current: list[Version], now_ms: int) -> Findings:
    """Finds the workers that have started after the last worker of the current release. Older
    workers may only be draining, beside pools at zero."""
    tables = state.tables
    last_id = max((tables[WorkerVersions].last_worker_id(each.name) for each in current), default=0)
    deployed_ms = row.deploys[-1].at_ms if row.deploys else 0
    for version in tables.versions.of(row.name):
        later = [each for each in active_workers(state, version) if each > last_id]
        if not later:
            continue
        kind = _kind(row, version, current)
        started_ms = tables.workers[min(later)].registered_ms
        if current and started_ms < deployed_ms:  # The rollout has yet to replace this worker.
            continue
        if kind == "release_not_promoted" and current and not last_id:
            continue
        if kind == "workers_retired" and _other_release_takes_jobs(state, row):
            continue
        since_ms = max(started_ms, deployed_ms)
        if now_ms - since_ms < ROLLOUT_MS:
            continue
        facts = {
            "release": version.release_name,
            "expected": current[0].release_name if current else row.releases[-1].name,
            "actual": f"release {version.release}" if version.release else "no release",
        }
        key = row.name, version.release
        yield Finding(kind, key, stored(row.name), facts, since_ms=since_ms, owner=row.name)


def _other_release_takes_jobs(state: State, row: Application) -> bool:
    return any(
        any(active_workers(state, each))
        for each in state.tables.versions.of(row.name)
        if row.state_of(each.release_name) in ("canary", "earlier")
    )


def _kind(row: Application, version: Version, current: list[Version]) -> str:
    state = row.state_of(version.release_name)
    if state == "retired":
        return "workers_retired"
    if state is None or (current and current[0].release and not version.release):
        return "workers_lack_release"
    return "release_not_promoted"
