"""The failover drill: transfers leadership, or kills the leader with the operator's command."""

import asyncio
import time
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Literal

from ...errors import QuorateError
from . import pass_criteria, submit_and_sample_jobs
from .background_load import BackgroundLoad, longest_gap
from .base import Drill
from .drill_context import DrillContext
from .kill_and_restart_leader import OperatorCommand
from .step import DrillError, DrillStep
from .worker_attempt_log import Run

WATCH_SECONDS = 5.0  # Observation time before and after the fault.
BACK_SECONDS = 120.0  # For a killed node to return and lead again.
RESTART_SECONDS = 10.0  # Until the start command is repeated.
POLL_SECONDS = 0.05


class LeaderFailoverDrill(Drill):
    """Checks that no acknowledged job is lost, running jobs continue, and the outage is short."""

    name = "failover"
    summary = "The leader hands over (or is killed) under 20 submissions a second."

    def __init__(self, context: DrillContext) -> None:
        super().__init__(context)
        self.load = BackgroundLoad(self.client, context.queue)
        self.leader = ("", "")  # Id and HTTP address of the original leader.
        self.fault_at = 0.0
        self.killing: OperatorCommand | None = None

    def steps(self) -> Sequence[DrillStep]:
        kill = self.context.options.kill_command
        fault = "kill the leader with the operator's command" if kill else "hand leadership over"
        return (
            DrillStep("baseline", "start two workers on the drill's queue", self.start_workers),
            DrillStep("baseline", "submit jobs of every kind", self.fill),
            DrillStep(
                "baseline", "record counts and a random sample of jobs", self.record_baseline
            ),
            DrillStep("baseline", "run light load without a fault", self.begin_load),
            DrillStep("fault", fault, self.kill if kill else self.hand_over),
            DrillStep("recovery", "wait for another leader and for submissions", self.wait),
            DrillStep("validation", "check the gaps and the acknowledged jobs", self.check_load),
            DrillStep("validation", "compare jobs and counts", self.compare),
            DrillStep("validation", "let the running jobs end", self.release_running_jobs),
            DrillStep("validation", "run the test jobs", self.run_test_jobs),
            DrillStep("failback", "return leadership to the original leader", self.fail_back),
        )

    async def leave(self) -> None:
        await self.load.stop()

    async def begin_load(self) -> str | None:
        began = time.monotonic()
        self.load.start()
        await asyncio.sleep(WATCH_SECONDS)
        acks = [ack.at for ack in self.load.acks]
        gap = longest_gap(acks, began, time.monotonic())
        return f"{len(acks)} accepted, longest gap {pass_criteria.seconds_text(gap)}"

    async def _record_leader(self) -> dict[str, Any]:
        """Records the leader just before the fault, so that the fault hits the current leader."""
        view = await self.client.cluster(consistency="leader")
        self.leader = (view["leader_id"], view["leader"])
        self.context.report.notes.append(f"The leader was {self.leader[0]}.")
        return view

    async def hand_over(self) -> str | None:
        await self._record_leader()
        self.fault_at = time.monotonic()
        await self.client.transfer_leadership()
        return None

    async def kill(self) -> str | None:
        view = await self._record_leader()
        check_majority(view["members"], self.leader[0])
        self.fault_at = time.monotonic()
        self.killing = self._command("kill", self.context.options.kill_command)
        return await self.killing.done()

    def _command(self, name: str, argv: Sequence[str]) -> OperatorCommand:
        return OperatorCommand([*argv, *self.leader], self.context.folder / f"{name}-command.log")

    async def wait(self) -> str | None:
        deadline = self.fault_at + self.rto_goal
        while (current_leader := await self._current_leader()) in ("", self.leader[0]):
            if time.monotonic() > deadline:
                raise DrillError(
                    "the failover drill failed: there was no other leader within "
                    f"{self.rto_goal:g} s, the recovery time objective"
                )
            await asyncio.sleep(POLL_SECONDS)
        found_at = time.monotonic()
        async with asyncio.timeout(self.rto_goal):
            await self.load.until_ack_after(found_at)
        await asyncio.sleep(WATCH_SECONDS)
        await self.load.stop()
        return f"{current_leader} leads"

    async def _current_leader(self, consistency: Literal["stale", "leader"] | None = None) -> str:
        try:
            return str((await self.client.cluster(consistency=consistency))["leader_id"] or "")
        except QuorateError:
            return ""

    @property
    def load_timeout_seconds(self) -> float:
        """How long the jobs of the load may take to complete."""
        return self.rto_goal

    async def check_load(self) -> str | None:
        report, judge, goal = self.context.report, self.context.judge, self.rto_goal
        acks = self.load.acks
        gap = longest_gap((ack.at for ack in acks), self.fault_at, acks[-1].at)
        report.rto_seconds = gap
        report.rto_of = "longest time without an accepted submission"
        judge(pass_criteria.duration_within("RTO", gap, goal))
        ids = [ack.job_id for ack in acks]
        status_counts = await submit_and_sample_jobs.wait_for_status(
            self.client, ids, ("completed",), self.load_timeout_seconds
        )
        starts = first_starts(self.context.pool.runs(), ids)
        last_start = max(starts) if len(starts) == len(ids) else time.monotonic()
        gap = longest_gap(starts, self.fault_at, last_start)
        judge(pass_criteria.duration_within("longest time without a job start", gap, goal))
        judge(pass_criteria.values_equal("submissions that failed", 0, len(self.load.refused)))
        statuses = await submit_and_sample_jobs.statuses(self.client, ids)
        report.rpo_jobs = len(set(ids) - set(statuses))
        judge(pass_criteria.nothing_lost("RPO", ids, statuses))
        judge(pass_criteria.same_counts("jobs of the load", {"completed": len(ids)}, status_counts))
        judge(
            pass_criteria.ended_once(
                "ends", await submit_and_sample_jobs.timelines(self.client, statuses)
            )
        )
        return None

    async def fail_back(self) -> str | None:
        if not self.fault_at:
            return "leadership was never moved"
        if self.killing is not None:
            # After an abort, the kill command may still take effect, so wait for it.
            with suppress(DrillError, OSError):  # The fault step has reported it.
                await self.killing.done()
            self.killing.end()
        leader, deadline = self.leader[0], 0.0
        while True:
            detail, start_error = await self._restart_node()
            deadline = deadline or time.monotonic() + BACK_SECONDS
            current_leader, transfer_error = await self._transfer_back(leader)
            if current_leader == leader and self.killing is not None:
                await asyncio.sleep(WATCH_SECONDS)  # A dying node leads until it exits.
                current_leader = await self._current_leader("leader")
            if current_leader == leader or time.monotonic() > deadline:
                break
        self.context.judge(
            pass_criteria.values_equal("leader after failback", leader, current_leader)
        )
        if start_error is not None:
            raise start_error
        return detail if current_leader == leader else transfer_error

    async def _restart_node(self) -> tuple[str | None, Exception | None]:
        """Runs the operator's start command, and returns its output and its error.

        The command runs only if a kill was begun, but then regardless of which node seems to lead.
        The drill calls this method repeatedly, because right after a kill many tools still consider
        the node running. An error is returned instead of raised, since something else may start the
        node.
        """
        argv = self.context.options.start_command
        if self.killing is None or not argv:
            return None, None
        try:
            return await self._command("start", argv).done(), None
        except (DrillError, OSError) as error:
            return None, error

    async def _transfer_back(self, leader: str) -> tuple[str, str]:
        """Tries to transfer leadership back. Returns the resulting leader and the last problem."""
        current_leader, problem = "", f"{leader} did not come back"
        with suppress(TimeoutError):
            async with asyncio.timeout(RESTART_SECONDS):
                # Ask the leader itself: followers report a dead leader for a while.
                while (current_leader := await self._current_leader("leader")) != leader:
                    try:
                        await self.client.transfer_leadership(leader)
                    except QuorateError as error:  # not up yet, or behind
                        problem = str(error)
                        await asyncio.sleep(1.0)
        return current_leader, problem


def first_starts(runs: Iterable[Run], ids: Iterable[str]) -> list[float]:
    """Returns the first start time of each of these jobs. Retries do not matter for measuring gaps
    in service.
    """
    start_times: dict[str, float] = {}
    job_ids = set(ids)
    for run in runs:
        if run.job_id in job_ids:
            start_times.setdefault(run.job_id, run.begun_s)
    return list(start_times.values())


def check_majority(members: Sequence[Mapping[str, Any]], leader: str) -> None:
    """Raises DrillError if killing the leader would leave the cluster without a quorum."""
    voters = [member for member in members if member["standing"] == "voter"]
    connected_others = sum(member["connected"] for member in voters if member["id"] != leader)
    if 2 * connected_others <= len(voters):
        raise DrillError(
            "the drill will not kill the leader, because the cluster would lose its quorum: only "
            f"{connected_others} of {len(voters)} voters are connected besides the leader"
        )
