"""The base class of drills, with the steps that several drills share."""

import time
from collections.abc import Sequence

from ...clients.client import Client
from ...clients.response_types import FINISHED
from . import job_comparison as compare
from . import pass_criteria, submit_and_sample_jobs
from .drill_context import SHARE_OF_SUCCESS, DrillContext
from .step import DrillStep
from .submit_and_sample_jobs import ClusterJobCounts, Jobs, TestJobs

TEST_JOBS_SECONDS = 300.0
RUNNING_JOB_COUNT = 8


class Drill:
    """A drill. Subclasses list their steps, which pass data to each other through attributes."""

    name = ""
    summary = ""
    rto_goal_seconds = 120.0

    def __init__(self, context: DrillContext) -> None:
        self.context = context
        self.client = context.client
        self.before: Jobs = {}  # the drill's own jobs
        self.others: Jobs = {}  # A random sample of the cluster's other jobs.
        self.counts: ClusterJobCounts | None = None

    def steps(self) -> Sequence[DrillStep]:
        """Returns the drill's steps, in order."""
        raise NotImplementedError

    async def leave(self) -> None:
        """Stops whatever the drill has started, other than its workers."""

    @property
    def rto_goal(self) -> float:
        configured = self.context.options.rto_seconds
        return self.rto_goal_seconds if configured is None else configured

    # -- steps that drills share -----------------------------------------------------------------

    async def start_workers(self) -> str | None:
        """Starts two workers on the drill's queue."""
        await self.context.pool.start_workers(2)
        return None

    async def fill(self) -> str | None:
        """Submits test jobs in every state."""
        await self.context.test_jobs.fill(RUNNING_JOB_COUNT, str(self.context.release))
        return ", ".join(f"{len(ids)} {kind}" for kind, ids in self.context.test_jobs.ids.items())

    async def record_baseline(self) -> str | None:
        """Records the baseline: counts, the drill's own jobs and a random sample of other jobs."""
        options = self.context.options
        self.counts = await submit_and_sample_jobs.counts(self.client)
        self.before = await submit_and_sample_jobs.fetch(
            self.client, self.context.test_jobs.all_ids
        )
        max_job_id = int(self.context.announcement)
        sampled_ids = await submit_and_sample_jobs.random_job_ids(
            self.client, max_job_id, options.sample, self.live_only
        )
        self.others = await submit_and_sample_jobs.fetch(self.client, sampled_ids)
        if len(self.others) < options.sample:
            self.context.report.notes.append(
                f"{options.sample} random jobs were to be compared; the cluster had "
                f"{len(self.others)} that were not the drill's own."
            )
        text = pass_criteria.counts_text(self.counts.live)
        return f"{text} in the cluster; {len(self.before)} own and {len(self.others)} other jobs"

    @property
    def live_only(self) -> bool:
        """Whether the sample leaves out finished jobs, which exist only in the history."""
        return False

    async def compare(self) -> str | None:
        """Reads the baseline's jobs again, and compares their fields and their counts by status."""
        drill_jobs = await submit_and_sample_jobs.fetch(self.client, self.before)
        others = await submit_and_sample_jobs.fetch(self.client, self.others)
        before, after = map(compare.count_by_status, (self.before.values(), drill_jobs.values()))
        judge = self.context.judge
        judge(pass_criteria.same_counts("counts of the drill's jobs", before, after))
        untouched = {i: job for i, job in self.before.items() if i not in self.touched}
        judge(
            pass_criteria.no_differences(
                "the drill's jobs",
                len(untouched),
                compare.strict_differences(untouched, drill_jobs),
            )
        )
        judge(
            pass_criteria.no_differences(
                "random jobs", len(self.others), compare.unexpected_changes(self.others, others)
            )
        )
        return None

    @property
    def touched(self) -> set[str]:
        """The ids of the drill's jobs that the fault is expected to change."""
        return set()

    async def run_test_jobs(self, client: Client | None = None) -> str | None:
        """Runs many short jobs to completion, in `client`'s cluster if one is given."""
        started_at = time.monotonic()
        options, target_client = self.context.options, client or self.client
        batch, count = TestJobs(target_client, self.context.queue, options.minutes), options.jobs
        await batch.submit("test", "drill.quick", list(range(count)))
        status_counts = await submit_and_sample_jobs.wait_for_status(
            target_client, batch.ids["test"], FINISHED, TEST_JOBS_SECONDS
        )
        self.context.judge(
            pass_criteria.succeeded("test jobs", count, status_counts, SHARE_OF_SUCCESS)
        )
        return f"{count} jobs in {pass_criteria.seconds_text(time.monotonic() - started_at)}"

    async def release_running_jobs(self, client: Client | None = None) -> str | None:
        """Releases the running jobs, and checks that they complete."""
        self.context.release.touch()
        ids = self.context.test_jobs.ids["running"]
        status_counts = await submit_and_sample_jobs.wait_for_status(
            client or self.client, ids, FINISHED, 60.0
        )
        self.context.judge(
            pass_criteria.same_counts(
                "running jobs, once released", {"completed": len(ids)}, status_counts
            )
        )
        return None
