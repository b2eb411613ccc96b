"""Fails the steps of workflow runs that no deployed code can run.

A step's job never goes to a worker whose version does not fit the run. During a rolling deploy, it
waits for a worker that fits. If none is left or comes, `MissingStepMonitor` fails the job.
`cluster.actors.applications` compares runs with manifests. The steps of a run that no application
owns wait for a worker like any other job.
"""

import asyncio
from collections.abc import Iterator, Mapping
from contextlib import suppress
from itertools import chain
from typing import Any

from cluster.actors.actor import Actor
from cluster.actors.applications.code_fit import CodeFit
from cluster.actors.applications.stuck_steps import Mismatch, stuck_step
from cluster.actors.errors import NotLeader, OutcomeUnknown, Overloaded
from cluster.actors.proposals.proposer import Proposer
from cluster.actors.time_slicing import TimeSlicer
from cluster.clock import Clock
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.commands import ExpireOfRelease
from cluster.machine.stored.jobs.requirements import release_of
from cluster.machine.stored.workflows.rows import RUNNING, Step, Workflow
from cluster.raft_state import RaftState
from cluster.settings import Settings

CHECKS_PER_WAIT = 2
PAUSE_SECONDS = 0.01


def _ready_jobs(state: State, step: Step) -> Iterator[int]:
    ranges = (range(first, first + count) for first, (count, _) in step.runs.items())
    for job_id in chain((step.job_id,), step.bad, *ranges):
        if (job := state.tables.jobs.get(job_id)) is not None and job.state == lifecycle.READY:
            yield job_id


class MissingStepMonitor(Actor):
    """A leader duty that fails the jobs of steps that no deployed code can run. The waiting time is
    kept only in memory, so a new leader starts it again."""

    name = "missing_steps"

    def __init__(
        self, raft: RaftState, proposer: Proposer, clock: Clock, settings: Settings, fit: CodeFit
    ) -> None:
        super().__init__()
        self._fit = fit
        self._raft, self._proposer, self._clock, self._settings = raft, proposer, clock, settings
        self._since_ms: dict[tuple[int, str], int] = {}  # by workflow and step

    async def on_start(self) -> None:
        self._since_ms = {}
        self._schedule_check()

    def _schedule_check(self) -> None:
        self._call_in(self._settings.deploy_wait_seconds / CHECKS_PER_WAIT, self.tell, "check")

    async def receive(self, message: Any) -> None:
        if self._raft.fork_brake is not None:
            await self._raft.fork_brake.until_off()
        earlier, self._since_ms, tables = self._since_ms, {}, self._raft.state.tables
        if tables.workflows.usage.total and any(queue.ready for queue in tables.queues.values()):
            await self._check(earlier)
        self._schedule_check()

    async def _check(self, earlier: Mapping[tuple[int, str], int]) -> None:
        state, settings, now_ms = self._raft.state, self._settings, self._clock.monotonic_ms()
        slicer = TimeSlicer(self._clock, self._raft.fork_brake)
        by_id = state.tables.workflows.by_id
        for workflow_id in [*by_id]:
            await slicer.step()
            if (flow := by_id.get(workflow_id)) is None or flow.ended_ms:
                continue
            plans = flow.plans
            for index, (plan, step) in enumerate(zip(plans, flow.steps, strict=True)):
                if step.state != RUNNING:
                    continue
                await slicer.step()
                if flow.plans is not plans or not any(_ready_jobs(state, step)):
                    continue
                if (mismatch := self._mismatch(flow, index)) is None:
                    continue
                key = flow.id, plan.id
                since_ms = self._since_ms[key] = earlier.get(key, now_ms)
                wait_s = settings.deploy_wait_seconds
                if not mismatch.is_replaced:
                    wait_s = max(wait_s, settings.release_wait_seconds)
                if now_ms - since_ms >= wait_s * 1000:
                    with suppress(NotLeader, OutcomeUnknown, Overloaded):
                        await self._fail(flow, index, step)

    def _mismatch(self, flow: Workflow, index: int) -> Mismatch | None:
        if not self._fit.owners_of(flow):
            return None
        return stuck_step(self._raft.state, self._fit, flow, index)

    async def _fail(self, flow: Workflow, index: int, step: Step) -> None:
        """Fail a step's ready jobs. A map step then creates the jobs of its next items, so this
        continues until other steps are due for a check."""
        state, plans = self._raft.state, flow.plans
        until_ms = self._clock.monotonic_ms() + self._settings.deploy_wait_seconds * 1000
        while step.state == RUNNING and self._clock.monotonic_ms() < until_ms:
            mismatch = flow.plans is plans and self._mismatch(flow, index)
            if not mismatch:
                return
            if job_ids := [*_ready_jobs(state, step)]:
                release = release_of(state.tables.job_keys.wants(job_ids[0]))
                await self._proposer.propose(ExpireOfRelease(release, job_ids, mismatch.message))
            else:  # The dispatcher has assigned them, and is taking them back.
                await asyncio.sleep(PAUSE_SECONDS)
