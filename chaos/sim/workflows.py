"""Simulated clients that use workflows, dependent jobs and locks, and the checker for them."""

import asyncio
from collections.abc import Iterator
from typing import Any

from chaos.ready_rows import ready_rows
from chaos.sim.checkers import Checker
from chaos.sim.client import RETRY, SimClient
from cluster.machine.base.command_results import LockResult, Rejected, Submitted
from cluster.machine.commands import CancelJobs, Command, SubmitLinked
from cluster.machine.effects import Effects
from cluster.machine.reducers.workflows.step_readiness import StepVerdict, judge_with_nesting
from cluster.machine.reducers.workflows.which_failures_are_handled import (
    NOT_NEEDED,
    unhandled_failures,
)
from cluster.machine.state import State
from cluster.machine.stored.hooks.commands import SendEvent
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.rows import Callback, Dependency, JobSpec, LinkedGroup
from cluster.machine.stored.locks.commands import AcquireLock, ReleaseLock, RenewLock, SizeLock
from cluster.machine.stored.workflows.commands import (
    CancelWorkflow,
    PauseWorkflow,
    RetryWorkflow,
    SubmitWorkflow,
)
from cluster.machine.stored.workflows.rows import MAP_ITEM_REF, Edge, StepPlan, Wait
lazy from chaos.sim.snapshot_storage import SimNode
lazy from chaos.sim.world import World
lazy from cluster.machine.stored.workflows.dag_index import Graph
lazy from cluster.machine.stored.workflows.rows import Workflow

FLOW = "flow"  # The tag of all jobs that this module creates.
ENDS: tuple[Any, ...] = ("success", "success", "failure", "ended")
SIZES = {"seats": 3}  # The capacity of locks. The default is one.
LOCKS = ("db", "tape", "seats")
TTL_MS = 4_000
REST_S = 1.5  # The minimum time between two leader kills by `Moments`.


class FlowClient(SimClient):
    """Submits, pauses, retries and cancels workflows, links jobs, and takes locks."""

    def __init__(self, world: World, name: str) -> None:
        self.flows: dict[int, bool] = {}  # workflow id -> whether it was cancelled or retried
        super().__init__(world, name)

    async def _work(self) -> None:
        rng = self.world.rng
        while not self.stopped:
            await asyncio.sleep(rng.expovariate(self.world.load))
            kind = rng.random()
            if kind < 0.1:
                await self.insist(SendEvent("paid", b"7", rng.choice((0, 2_000))))
            elif kind < 0.5 or not self.flows:
                await self._begin()
            elif kind < 0.7:
                await self._link()
            elif kind < 0.82:
                await self._lock()
            elif kind < 0.87:
                workflow_id = rng.choice(list(self.flows))
                await self.insist(PauseWorkflow(workflow_id))
                await asyncio.sleep(rng.random())
                await self.insist(PauseWorkflow(workflow_id, paused=False))
            else:
                workflow_id = rng.choice(list(self.flows))
                self.flows[workflow_id] = True
                change: Command = RetryWorkflow(workflow_id, rng.random() < 0.7)
                await self.insist(change if rng.random() < 0.6 else CancelWorkflow(workflow_id))

    def _spec(self) -> JobSpec:
        rng = self.world.rng
        return JobSpec("work", "default", 5, rng.choice((0, 2)), RETRY, 2_000, (FLOW,))

    def _key(self) -> str:
        self._requests += 1
        return f"{self.name}-{self._requests}"

    async def _begin(self) -> None:
        rng, key = self.world.rng, self._key()
        plans: list[StepPlan] = []
        for place in range(rng.randint(1, 5)):
            earlier = rng.sample(range(place), rng.randint(0, min(place, 2)))
            join = rng.choice((0, 0, 1)) if earlier else 0
            edges = tuple(Edge(s, rng.choice(ENDS)) for s in earlier)
            if rng.random() < 0.15:
                wait = rng.choice((Wait("paid", 4_000), Wait("", 1_500)))
                plans.append(
                    StepPlan(f"s{place}", self._spec(), (b"",), (), edges, join, wait=wait)
                )
                continue
            is_group = rng.random() < 0.3
            plans.append(
                StepPlan(
                    f"s{place}", self._spec(), (b"", b"") if is_group else (b"1",),
                    (MAP_ITEM_REF,) if is_group else (), edges, join,
                    items=b"[1,2,3,4]" if is_group else b"", max_parallel=rng.randint(0, 2),
                    undo=None if rng.random() < 0.7 else Callback(self._spec()),
                )
            )  # fmt: skip
        result = await self.insist(
            SubmitWorkflow(self.name, tuple(plans), key, key, self._requests, 10**9)
        )
        if isinstance(result, Submitted):
            self.flows[result.first] = False
        else:
            self.world.fail(f"{self.name}: workflow {key} was answered {result!r}")

    async def _link(self) -> None:
        """Submit a job that depends on another job, which may have finished by then."""
        spec, after, key = self._spec(), Callback(self._spec()), self._key()
        group = LinkedGroup(spec, [b"1"] * 3, on_success=after, on_failure=after, locks=("tape",))
        first = await self.insist(SubmitLinked([group], key, 1, 10**9))
        assert isinstance(first, Submitted), first
        locks = self.world.rng.choice(((), ("db",), ("db", "tape"), ("seats",), ("seats", "seats")))
        waiting = LinkedGroup(spec, [b"2"], depends_on=(Dependency(first.first),), locks=locks)
        second = await self.insist(SubmitLinked([waiting], f"{key}+", 1, 10**9))
        if not isinstance(second, Submitted) and second is not Rejected.FINISHED:
            self.world.fail(f"{self.name}: a job that waits was answered {second!r}")
        if self.world.rng.random() < 0.5:  # Lock waiters must not start while these stop.
            await asyncio.sleep(self.world.rng.random())
            await self.insist(CancelJobs([*range(first.first, first.first + 3)], self.name))

    async def _lock(self) -> None:
        rng, name = self.world.rng, self.world.rng.choice(LOCKS)
        if name in SIZES:
            await self.insist(SizeLock(name, SIZES[name]))
        until_ms = self.world.latest_now_ms() + rng.choice((0, 3_000))
        taken = await self.insist(AcquireLock(name, self.name, TTL_MS, until_ms))
        if isinstance(taken, LockResult) and taken.fence and rng.random() < 0.5:
            await self.insist(RenewLock(name, self.name, TTL_MS))
        if rng.random() < 0.7:
            await self.insist(ReleaseLock(name, self.name))


Marks = tuple[int, bool, list[tuple[int, int]]]  # state, paused, each step's (state, undo)


def _named(flow: Workflow, marks: Marks) -> Iterator[str]:
    """Yield a readable name for each state in `marks`."""
    state, is_paused, steps = marks
    yield f"workflow {'paused' if is_paused else lifecycle.STATUS[state]}"
    for plan, (state, undo) in zip(flow.plans, steps, strict=True):
        kind = "group" if plan.is_group else "job" if plan.has_job else "wait"
        yield f"{kind} {lifecycle.STATUS[state]}"
        yield f"undo of {kind} {lifecycle.STATUS[undo]}"


class Moments:
    """Watches the state transitions of workflows and locks. At the first transition of each kind in
    a run, it kills the leader while the consequences are still in progress."""

    def __init__(self, world: World) -> None:
        self.met: dict[str, None] = {}  # The transitions at which a leader was killed.
        self._world = world
        self._flows: dict[int, Marks] = {}  # The running workflows.
        self._fences: dict[str, set[int]] = {}
        self._rests_until_s = 0.0

    def look(self, node: SimNode) -> None:
        now_s = self._world.loop.time()
        for move in self._moves(node):
            if move in self.met or now_s < self._rests_until_s or self._world.peaceful:
                continue
            self.met[move] = None
            self._rests_until_s = now_s + REST_S
            self._world.nemesis.kill_leader_soon(move)

    def _moves(self, node: SimNode) -> list[str]:
        tables, moves = node.raft.state.tables, list[str]()
        for flow in tables.workflows.by_id.values():
            before = self._flows.get(flow.id)
            if flow.state != lifecycle.RUNNING and before is None:
                continue
            after = (flow.state, flow.paused_ms > 0, [(s.state, s.undo) for s in flow.steps])
            if after == before:
                continue
            if before is not None:
                both = zip(_named(flow, before), _named(flow, after), strict=True)
                moves += [new for old, new in both if old != new]
            self._flows[flow.id] = after
            if flow.state != lifecycle.RUNNING:
                del self._flows[flow.id]
        for row in tables.locks.rows():
            fences, before_it = {holder.fence for holder in row.holders}, self._fences.get(row.name)
            if before_it is not None and fences != before_it:
                moves.append("lock taken" if fences - before_it else "lock free")
            self._fences[row.name] = fences
        return moves


class Flows(Checker):
    """Checks that every workflow ends, that steps run or are skipped as their dependencies require,
    and that no job is created twice. Also checks locks' capacity and growing fencing tokens."""

    def __init__(self, world: World, clients: list[FlowClient]) -> None:
        super().__init__(world)
        self._clients = clients
        self.moments = Moments(world)
        self._created: dict[str, set[int]] = {}
        self._newest: dict[str, int] = {}  # the last fence of each lock
        self._owners: dict[int, str] = {}  # by fence

    def on_entry(self, node: SimNode, effects: Effects, index: int) -> None:
        self.moments.look(node)
        for job in ready_rows(effects):
            if FLOW in job.spec_row.spec.tags and len(job.spec_row.spec.tags) > 1:
                self._created.setdefault(job.spec_row.spec.tags[-1], set()).add(job.id)
        for row in node.raft.state.tables.locks.rows():
            taken = sum(holder.places for holder in row.holders)
            if taken > SIZES.get(row.name, 1):
                self._world.fail(f"lock {row.name}: {taken} places are taken")
            for holder in row.holders:
                newest = self._newest.get(row.name, 0)
                if holder.fence not in self._owners and holder.fence > newest:
                    self._newest[row.name] = holder.fence
                    self._owners[holder.fence] = holder.owner
                elif self._owners.get(holder.fence) != holder.owner:
                    self._world.fail(f"lock {row.name}: fence {holder.fence} after {newest}")

    def unsettled(self) -> list[str]:
        leader = self._world.leader()
        if leader is None:
            return []
        tables = leader.raft.state.tables
        problems = [f"workflow {row.id} goes on" for row in tables.workflows.by_id.values()
                    if row.state == lifecycle.RUNNING]  # fmt: skip
        return problems + [f"jobs from {row.first} on wait" for row in tables.dependents.rows()]

    def at_end(self) -> None:
        for problem in self.unsettled():
            self._world.fail(f"not settled: {problem}")
        leader = self._world.leader()
        assert leader is not None
        flows = leader.raft.state.tables.workflows.by_id
        for client in self._clients:
            for workflow_id, was_changed in client.flows.items():
                if workflow_id not in flows:
                    self._world.fail(f"workflow {workflow_id} was acknowledged and is gone")
                elif not was_changed:
                    graph = leader.raft.state.tables.workflows.graphs[workflow_id]
                    self._check(leader.raft.state, workflow_id, flows[workflow_id], graph)

    def _check(self, state: State, workflow_id: int, flow: Workflow, graph: Graph) -> None:
        has_failed = bool(unhandled_failures(state, flow))
        if has_failed != (flow.state == lifecycle.FAILED) or has_failed < flow.undoes:
            self._world.fail(f"workflow {workflow_id}: {lifecycle.STATUS[flow.state]}")
        for place, (plan, step) in enumerate(zip(flow.plans, flow.steps, strict=True)):
            name = f"step {plan.id} of workflow {workflow_id}"
            verdict, _ = judge_with_nesting(state.level, flow, graph, place)
            has_lost_race = step.started_ms > 0 and step.reason == NOT_NEEDED
            is_skipped = step.state == lifecycle.SKIPPED and not has_lost_race
            if (verdict is StepVerdict.SKIP) != is_skipped:
                self._world.fail(f"{name}: {lifecycle.STATUS[step.state]} against {verdict.name}")
            jobs = len(self._created.get(f"workflow:{workflow_id}/{plan.id}", ()))
            runs_one = step.state != lifecycle.SKIPPED and plan.has_job
            wanted = step.total if plan.is_group else int(runs_one)
            undone = step.completed if plan.is_group else 1
            if jobs != wanted + (undone if step.undo else 0):
                self._world.fail(f"{name}: {jobs} jobs instead of {wanted}")
