"""The drills for a standby region: a planned switchover, and a forced failover."""

import asyncio
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from ...errors import Conflict, QuorateError
from . import pass_criteria, submit_and_sample_jobs
from .background_load import longest_gap
from .drill_context import DrillContext
from .kill_and_restart_leader import OperatorCommand
from .leader_failover import BACK_SECONDS, WATCH_SECONDS, LeaderFailoverDrill
from .step import DrillError, DrillStep

RPO_SECONDS = 300.0
AGAIN_SECONDS = 1.0


class SwitchoverDrill(LeaderFailoverDrill):
    """Checks that a switchover loses nothing and interrupts no job, and then switches back."""

    name = "switchover"
    summary = "The cluster moves to its standby region and back, under 20 submissions a second."
    rto_goal_seconds = 3.0

    def __init__(self, context: DrillContext) -> None:
        super().__init__(context)
        self.standby = context.options.to
        self.primary = ""
        self.old_members: list[dict[str, Any]] = []

    def steps(self) -> Sequence[DrillStep]:
        return (
            *self._baseline_steps(),
            DrillStep("fault", f"switch over to {self.standby}", self.switch),
            DrillStep("recovery", "wait for submissions", self.wait_for_service),
            DrillStep("validation", "check the gaps and the acknowledged jobs", self.check_load),
            *self._validation_steps(),
            DrillStep("failback", "switch back to the original region", self.switch_back),
        )

    def _baseline_steps(self) -> Sequence[DrillStep]:
        return (
            DrillStep("baseline", "check the standby", self.check_standby),
            DrillStep("baseline", "start two workers on the drill's queue", self.start_workers),
            DrillStep("baseline", "submit jobs of every kind", self.fill),
            DrillStep(
                "baseline", "record counts and a random sample of jobs", self.record_baseline
            ),
            DrillStep("baseline", "run light load without a fault", self.begin_load),
        )

    def _validation_steps(self) -> Sequence[DrillStep]:
        return (
            DrillStep("validation", "compare jobs and counts", self.compare),
            DrillStep("validation", "let the running jobs end", self.release_running_jobs),
            DrillStep("validation", "run the test jobs", self.run_test_jobs),
        )

    @property
    def load_timeout_seconds(self) -> float:
        return BACK_SECONDS

    async def check_standby(self) -> str | None:
        """Refuses to start the drill unless the standby could take over now."""
        view = await self.client.cluster(consistency="leader")
        regions = view.get("regions") or {}
        if not regions.get("primary") or self.standby not in regions["standby"]:
            standby_names = ", ".join(regions.get("standby", ())) or "none"
            raise DrillError(
                f"{self.standby} is not a standby region; the cluster has: {standby_names}"
            )
        members = [member for member in view["members"] if member["region"] == self.standby]
        problems = [f"{m['id']} is not connected" for m in members if not m["connected"]]
        problems += [text for text in view["warnings"] if f" in {self.standby} " in text]
        if problems:
            raise DrillError(
                f"the drill cannot start, because the standby region is not ready: {problems[0]}"
            )
        self.primary = regions["primary"]
        self.old_members = [m for m in view["members"] if m["region"] == self.primary]
        lag = pass_criteria.seconds_text(max(member["lag_seconds"] for member in members))
        return f"{len(members)} members in {self.standby}, at most {lag} behind"

    async def switch(self) -> str | None:
        self.fault_at = time.monotonic()
        view = await self.client.switch_over(self.standby, BACK_SECONDS)
        return f"{view['leader_id']} leads"

    async def wait_for_service(self) -> str | None:
        async with asyncio.timeout(BACK_SECONDS):
            await self.load.until_ack_after(time.monotonic())
        await asyncio.sleep(WATCH_SECONDS)
        await self.load.stop()
        return None

    async def switch_back(self) -> str | None:
        if not self.fault_at:
            return "the cluster was never moved"
        deadline = time.monotonic() + BACK_SECONDS
        while True:
            try:
                view = await self.client.switch_over(self.primary, BACK_SECONDS)
                break
            except Conflict:  # The original region may still be catching up.
                if time.monotonic() > deadline:
                    raise
                await asyncio.sleep(AGAIN_SECONDS)
        primary = view["regions"]["primary"]
        self.context.judge(
            pass_criteria.values_equal("primary after failback", self.primary, primary)
        )
        return f"{view['leader_id']} leads"


class RegionFailoverDrill(SwitchoverDrill):
    """Kills the primary region with the operator's command, fails over, and measures the loss. The
    failover is real: the old nodes can return only with empty data folders."""

    name = "region-failover"
    summary = "The primary region is killed under 20 submissions a second; the standby takes over."
    rto_goal_seconds = 30.0

    def __init__(self, context: DrillContext) -> None:
        super().__init__(context)
        self.has_failed_over = False

    def steps(self) -> Sequence[DrillStep]:
        return (
            *self._baseline_steps(),
            DrillStep("fault", "kill the primary's nodes with the operator's command", self.kill),
            DrillStep("recovery", f"fail over to {self.standby}", self.take_over),
            DrillStep("recovery", "wait for submissions", self.wait_for_service),
            DrillStep("validation", "measure the recovery time and point", self.check_load),
            *self._validation_steps(),
            DrillStep("failback", "bring the old nodes back, and switch back", self.fail_back),
        )

    async def _run_for_old_members(self, name: str, argv: Sequence[str]) -> None:
        log = self.context.folder / f"{name}-command.log"
        commands = [
            OperatorCommand([*argv, m["id"], m["http"] or ""], log) for m in self.old_members
        ]
        for command in commands:
            await command.done()

    async def kill(self) -> str | None:
        self.fault_at = time.monotonic()
        await self._run_for_old_members("kill", self.context.options.kill_command)
        return ", ".join(member["id"] for member in self.old_members)

    async def take_over(self) -> str | None:
        result = await self.client.fail_over(self.standby)
        self.has_failed_over = True
        self.context.report.notes.append(
            f"Writes after {result['replicated_until']} may be lost. Run `quorate cluster lost` on "
            "the old nodes' data folders."
            + " The lease is off; set it again."
            * result["lease_lifted"]
        )
        return f"generation {result['failover']['generation']}"

    async def check_load(self) -> str | None:
        report, judge, acks = self.context.report, self.context.judge, self.load.acks
        report.rto_seconds = longest_gap((ack.at for ack in acks), self.fault_at, acks[-1].at)
        report.rto_of = "longest time without an accepted submission"
        judge(pass_criteria.duration_within("RTO", report.rto_seconds, self.rto_goal))
        statuses = await submit_and_sample_jobs.statuses(self.client, [ack.job_id for ack in acks])
        lost_ack_times = [ack.at for ack in acks if ack.job_id not in statuses]
        surviving_ack_times = [
            ack.at
            for ack in acks
            if ack.job_id in statuses and lost_ack_times and ack.at < lost_ack_times[0]
        ]
        report.rpo_jobs = len(lost_ack_times)
        report.rpo_seconds = (
            lost_ack_times[-1]
            - (surviving_ack_times or lost_ack_times)[-1 if surviving_ack_times else 0]
            if lost_ack_times
            else 0.0
        )
        goal = self.context.options.rpo_seconds or RPO_SECONDS
        judge(pass_criteria.duration_within("RPO", report.rpo_seconds, goal))
        judge(pass_criteria.values_equal("submissions that failed", 0, len(self.load.refused)))
        status_counts = await submit_and_sample_jobs.wait_for_status(
            self.client, [*statuses], ("completed",), BACK_SECONDS
        )
        judge(
            pass_criteria.same_counts(
                "surviving jobs of the load", {"completed": len(statuses)}, status_counts
            )
        )
        return None

    async def fail_back(self) -> str | None:
        """Restores service if the drill stopped halfway, and then the original primary. The start
        command gives the nodes empty folders, so it must never run before a failover."""
        if not self.fault_at:
            return "the primary was never killed"
        if not self.has_failed_over:
            with suppress(Conflict):  # The primary has survived, or the failover did finish.
                await self.take_over()
            primary = (await self.client.cluster(consistency="leader"))["regions"]["primary"]
            if primary != self.standby:
                return f"{primary} is still the primary; start the nodes that were killed"
        if not self.context.options.start_command:
            return f"{self.standby} stays the primary, without a standby: add {self.primary} again"
        await self._run_for_old_members("start", self.context.options.start_command)
        for member in self.old_members:
            try:
                await self.client.members.add(member["id"], learner=True)
            except QuorateError as error:
                if error.code != "already_member":
                    raise
        return await self.switch_back()
