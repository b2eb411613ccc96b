"""A leader duty that keeps applications in step with their workers, and stored work with them.

It sleeps while the cluster has neither a named application nor an outdated run.
"""

from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cache
from importlib import import_module
from itertools import islice
from typing import Any

from msgspec.structs import replace

from cluster.actors.actor import Actor
from cluster.actors.applications.stored_work import ready_job_ids, withheld_lanes
from cluster.actors.applications.stranded_work import stranded_jobs
from cluster.actors.errors import NotLeader, OutcomeUnknown, Overloaded
from cluster.actors.node_parts import NodeParts
from cluster.actors.time_slicing import TimeSlicer
from cluster.machine.base.schedule_timing_types import COUNT_MAX
from cluster.machine.base.tenant_row_quotas import prefix_owner
from cluster.machine.commands import Command
from cluster.machine.effects import Effects
from cluster.machine.reducers.schedules.following_runs import next_move
from cluster.machine.stored.alerts.commands import SetAlert
from cluster.machine.stored.alerts.rows import Alert
from cluster.machine.stored.applications.commands import CountAttempts
from cluster.machine.stored.applications.tables import WorkerVersions
from cluster.machine.stored.jobs.commands import ChangeJob
from cluster.machine.stored.jobs.requirements import Wants
from cluster.machine.stored.jobs.rows import KeySet
from cluster.machine.stored.schedules.commands import UpdateRuns
from cluster.machine.stored.workers.capability_labels import VALUE, VERSION_PREFIX
from cluster.raft_state import RaftState
from quorate.wire.applications import VERSION_LABEL
lazy from cluster.actors.applications.waiting_functions import WaitingFunctions

LEADER_MODULES = (
    "cluster.actors.applications.stopped_functions",
    "cluster.actors.applications.waiting_functions",
    "cluster.services.applications.deploying",
    "cluster.services.applications.unstarted_runs",
    "cluster.services.schedules.inherited_task_options",
)
POLL_S = 0.5
SLOW_ROUND_MS = 10_000  # for counts, stranded work, and switches that have failed
JOBS_AT_ONCE = 1_000
FOLLOW_ROUNDS_MAX = 20
CHANGES = frozenset(("changed", "paused"))  # the events of a schedule that outdate its runs
ALERT_NAME = "stranded-work"
ALERT_AFTER_MS = 30_000
ALERT_NOTE = "`quorate apps show NAME` lists the work, and `quorate why ID` explains a job."


class ApplicationKeeper(Actor):
    name = "applications"

    def __init__(self, raft: RaftState, node: Callable[[], NodeParts]) -> None:
        super().__init__()
        self._raft, self._node = raft, node
        self._slow_round_ms = 0
        self._waiting_functions: WaitingFunctions | None = None
        raft.on_effects(self._on_workers, "workers_changed", "workers_left")
        raft.on_effects(self._on_schedules, "schedule_events")
        raft.on_restored(lambda _: self._import_before_leading())
        raft.on_level(lambda _: self._wake())

    @property
    def _has_work(self) -> bool:
        tables = self._raft.state.tables
        return bool(tables.applications.by_name or tables.outdated_runs.by_id)

    def _wake(self) -> None:
        if self._active and self._has_work:
            self.tell(None)

    def _import_before_leading(self) -> None:
        """Runs on every node. On a busy machine, a new leader that imported these modules would
        miss its heartbeats. A cluster without a named application saves their memory."""
        if self._has_work or self._raft.state.tables.workers.labels.values(VERSION_LABEL):
            _import_leader_modules()

    def _on_workers(self, effects: Effects, index: int) -> None:
        self._import_before_leading()
        self._wake()

    def _on_schedules(self, effects: Effects, index: int) -> None:
        kinds = (event.kind for _, event in effects.schedule_events)
        if self._raft.state.tables.outdated_runs.by_id and not CHANGES.isdisjoint(kinds):
            self._wake()

    async def on_start(self) -> None:
        self._slow_round_ms = 0
        self._waiting_functions = None
        if self._has_work:  # Another leader may have stored other defaults meanwhile.
            self._node().registry.deployments.canary_defaults.clear()
        if live_versions := self._raft.state.tables.workers.labels.values(VERSION_LABEL):
            self._node().registry.recent_calls.begin(live_versions)
        self._wake()

    async def receive(self, message: Any) -> None:
        from cluster.actors.applications.waiting_functions import WaitingFunctions

        self._cancel_timer()
        node = self._node()
        waiting = self._waiting_functions or WaitingFunctions(node.registry.capacity)
        self._waiting_functions = waiting
        is_slow_round = (now_ms := node.clock.monotonic_ms()) >= self._slow_round_ms
        with suppress(NotLeader, OutcomeUnknown, Overloaded):
            await _reconcile_all(node, retries=is_slow_round)
            await waiting.find(self._raft.state, TimeSlicer(node.clock, self._raft.fork_brake))
            commands = [*await _run_updates(node), *_releases(node)]
            commands += await _graph_updates(node, checks_all=is_slow_round)
            commands += waiting.commands(self._raft.state)
            if is_slow_round:
                self._slow_round_ms = now_ms + SLOW_ROUND_MS
                commands += _attempt_counts(node)
            if commands:
                await node.proposer.propose_all(commands)
            if is_slow_round:
                await _create_missing_alerts(node)
        if self._has_work:
            self._call_in(POLL_S, self.tell, None)


@cache
def _import_leader_modules() -> None:
    for name in LEADER_MODULES:
        import_module(name)


async def _reconcile_all(node: NodeParts, *, retries: bool) -> None:
    deployments, slicer = node.registry.deployments, TimeSlicer(node.clock)
    for name in [*node.raft.state.tables.applications.by_name]:
        from cluster.services.applications.deploying import (
            reconcile,  # Most of the API is in there.
        )

        if retries or name not in deployments.problems:
            async with deployments.lock:
                await reconcile(node, name)
        await slicer.step()


async def follow_definitions(node: NodeParts) -> None:
    """Moves the unstarted runs to their new definitions now, instead of in the next rounds."""
    with suppress(NotLeader, OutcomeUnknown, Overloaded):
        for _ in range(FOLLOW_ROUNDS_MAX):
            commands = await _run_updates(node)
            commands += await _graph_updates(node, checks_all=True)
            if not commands:
                return
            await node.proposer.propose_all(commands)


async def _run_updates(node: NodeParts) -> list[Command]:
    state, run_ids = node.raft.state, list[int]()
    slicer = TimeSlicer(node.clock, node.raft.fork_brake)
    for run in [*state.tables.outdated_runs.rows()]:
        if len(run_ids) < JOBS_AT_ONCE and next_move(state, run) != "wait":
            run_ids.append(run.run_id)
        await slicer.step()
    return [UpdateRuns(tuple(run_ids))] if run_ids else []


async def _graph_updates(node: NodeParts, *, checks_all: bool) -> list[Command]:
    if not node.raft.state.tables.workflows.usage.total:
        return []
    from cluster.services.applications.unstarted_runs import graph_updates

    return await graph_updates(node, checks_all=checks_all)


def _releases(node: NodeParts) -> Iterator[Command]:
    """Lets jobs stop avoiding a version that can now run them, or that has no workers left."""
    from cluster.actors.applications.stopped_functions import next_try_ms

    tables, fit = node.raft.state.tables, node.registry.code_fit
    for lane, avoiding in withheld_lanes(node.ready):
        versions = {
            label: fit.version_of_worker(
                min(tables.workers.labels.values(label).get(VALUE) or (0,))
            )
            for label, _ in avoiding.avoids
            if label.startswith(VERSION_PREFIX)
        }
        for job_id in islice(ready_job_ids(lane), JOBS_AT_ONCE):
            job, wants = tables.jobs.get(job_id), tables.job_keys.wants(job_id)
            if job is None or wants != avoiding or job_id in tables.outdated_runs.by_id:
                continue
            is_stopped = node.clock.now_ms() < next_try_ms(node.raft.state, job)
            stale = {
                label
                for label, version in versions.items()
                if version is None or not (is_stopped or fit.job_problem(version, job))
            }
            if stale:
                stale -= fit.arguments.lasting_labels(job)
            if stale:
                wants = replace(
                    avoiding, avoids=tuple(p for p in avoiding.avoids if p[0] not in stale)
                )
                keys = KeySet(tables.job_keys.of(job_id), None if wants == Wants() else wants)
                is_empty = not keys.keys and keys.wants is None
                yield ChangeJob(job_id, keys=None if is_empty else keys, drops_keys=is_empty)


def _attempt_counts(node: NodeParts) -> Iterator[Command]:
    """Moves the workers' tallies to their versions. A change of leader loses one round of them."""
    tables, tallies = node.raft.state.tables, node.registry.completions.tallies
    sums: dict[str, tuple[int, int]] = {}
    for worker_id, tally in [*tallies.items()]:
        if (tally.completed or tally.failed) and (row := tables[WorkerVersions].find(worker_id)):
            completed, failed = sums.get(row.version, (0, 0))
            sums[row.version] = completed + tally.completed, failed + tally.failed
        tally.completed = tally.failed = 0
        if worker_id not in tables.workers:
            del tallies[worker_id]
    for name, (completed, failed) in sums.items():
        yield CountAttempts(name, min(completed, COUNT_MAX), min(failed, COUNT_MAX))


async def _create_missing_alerts(node: NodeParts) -> None:
    """Creates an alert for a tenant's first stranded work, so that the work opens an incident."""
    state, fit = node.raft.state, node.registry.code_fit
    watched = {
        prefix_owner(row.name) for row in state.tables.alerts.rows() if row.watch == "stranded"
    }
    slicer = TimeSlicer(node.clock)
    for name in [*state.tables.applications.by_name]:
        tenant = prefix_owner(name)
        if tenant in watched:
            continue
        stranded = await slicer.run(stranded_jobs(state, node.ready, fit, name))
        if stranded:
            watched.add(tenant)
            prefix = f"{tenant}." if tenant else ""
            if state.tables.alerts.find(prefix + ALERT_NAME) is None:
                row = Alert(
                    prefix + ALERT_NAME,
                    "stranded",
                    1,
                    "queue",
                    f"{prefix}*",
                    for_ms=ALERT_AFTER_MS,
                    note=ALERT_NOTE,
                )
                await node.proposer.propose(SetAlert(row.name, row))
