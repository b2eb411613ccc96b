"""The worker-loss drill: kills a worker while it is running jobs."""

import asyncio
import time
from collections.abc import Sequence

from ...extend import ChildProcess
from . import pass_criteria, submit_and_sample_jobs
from .base import Drill
from .step import DrillError, DrillStep
from .worker_attempt_log import worker_label

POLL_SECONDS = 0.02


class WorkerLossDrill(Drill):
    """Checks that the killed worker's jobs lose one attempt, rerun elsewhere and end exactly
    once."""

    name = "worker-loss"
    summary = "kill -9 of one of the drill's two workers while it runs jobs."

    victim: ChildProcess
    held: frozenset[str] = frozenset()
    killed_at = 0.0

    def steps(self) -> Sequence[DrillStep]:
        return (
            DrillStep("baseline", "start two workers on the drill's queue", self.start_workers),
            DrillStep("baseline", "submit jobs of every kind", self.fill),
            DrillStep(
                "baseline", "record counts and a random sample of jobs", self.record_baseline
            ),
            DrillStep("fault", "kill -9 a worker that runs jobs", self.kill),
            DrillStep("recovery", "wait until its jobs run elsewhere", self.wait),
            DrillStep("validation", "compare jobs and counts", self.compare),
            DrillStep("validation", "let the running jobs end", self.release_running_jobs),
            DrillStep("validation", "check that every job ended once", self.check_ends),
            DrillStep("validation", "run the test jobs", self.run_test_jobs),
            DrillStep("failback", "start a worker in its place", self.replace),
        )

    async def kill(self) -> str | None:
        pool = self.context.pool
        self.victim = max(pool.workers, key=lambda worker: len(pool.running_on(worker)))
        self.held = frozenset(pool.running_on(self.victim))
        if not self.held:
            raise DrillError(
                "the drill cannot test the loss of a worker, because no worker of the drill runs "
                "a job"
            )
        self.killed_at = time.monotonic()
        await self.victim.kill()
        return f"pid {self.victim.pid} with {len(self.held)} jobs"

    async def wait(self) -> str | None:
        deadline = self.killed_at + max(self.rto_goal, 1.0)
        restart_times = self._restart_times()
        while restart_times.keys() != self.held and time.monotonic() < deadline:
            await asyncio.sleep(POLL_SECONDS)
            restart_times = self._restart_times()
        recovery_seconds = (
            max(restart_times.values()) - self.killed_at
            if restart_times.keys() == self.held
            else None
        )
        report = self.context.report
        report.rto_seconds, report.rto_of = (
            recovery_seconds,
            "from the kill until all its jobs ran again",
        )
        self.context.judge(pass_criteria.duration_within("RTO", recovery_seconds, self.rto_goal))
        return f"{len(restart_times)} of {len(self.held)} jobs run again"

    def _restart_times(self) -> dict[str, float]:
        """Maps each job of the killed worker to its start time on another worker."""
        start_times: dict[str, float] = {}
        for run in self.context.pool.runs():
            if run.job_id in self.held and run.worker != worker_label(self.victim.pid):
                start_times.setdefault(run.job_id, run.begun_s)
        return start_times

    @property
    def touched(self) -> set[str]:
        return set(self.held)

    async def check_ends(self) -> str | None:
        test_jobs, judge = self.context.test_jobs, self.context.judge
        ids = [i for kind in ("completed", "failed", "running") for i in test_jobs.ids[kind]]
        judge(
            pass_criteria.ended_once(
                "ends", await submit_and_sample_jobs.timelines(self.client, ids)
            )
        )
        jobs = await submit_and_sample_jobs.fetch(self.client, test_jobs.ids["running"])
        attempts = {str(job["attempt"]) for i, job in jobs.items() if i in self.held}
        other_attempts = {str(job["attempt"]) for i, job in jobs.items() if i not in self.held}
        judge(
            pass_criteria.values_equal(
                "attempts of the dead worker's jobs", "2", ", ".join(attempts)
            )
        )
        if other_attempts:
            judge(
                pass_criteria.values_equal(
                    "attempts of the other jobs that ran", "1", ", ".join(other_attempts)
                )
            )
        statuses = await submit_and_sample_jobs.statuses(self.client, test_jobs.all_ids)
        self.context.report.rpo_jobs = len(set(test_jobs.all_ids) - set(statuses))
        judge(pass_criteria.nothing_lost("RPO", test_jobs.all_ids, statuses))
        return None

    async def replace(self) -> str | None:
        if not self.held:
            return "no worker was killed"
        await self.context.pool.start_workers(1)
        return None
