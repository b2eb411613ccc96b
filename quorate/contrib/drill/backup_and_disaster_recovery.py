"""The `backup` and `dr` drills, which restore a backup and compare it with the cluster."""

import asyncio
import shutil
import time
from collections.abc import Sequence
from datetime import timedelta
from pathlib import Path

from ...clients.client import Client
from . import job_comparison as compare
from . import pass_criteria, submit_and_sample_jobs
from .background_load import AckedSubmission, BackgroundLoad
from .base import Drill
from .drill_context import DrillContext
from .pass_criteria import Criterion
from .restored_cluster import RestoredCluster, capture_backup, newest_backup, run_backup_tool
from .step import DrillError, DrillStep
from .submit_and_sample_jobs import ClusterJobCounts, Jobs
from .worker_pool import WorkerPool

REGION_RETRY_SECONDS = 60.0


def check_space(folder: Path, size: int) -> None:
    """Raises DrillError unless twice `size` is free. A full disk would also stop a live node on the
    same machine."""
    free = shutil.disk_usage(folder).free
    if free < 2 * size:
        raise DrillError(
            f"{folder.parent} has {free >> 20} MiB free, but the drill's restored nodes may need "
            f"{2 * size >> 20} MiB: set TMPDIR to a folder with more space"
        )


class RestoreDrill(Drill):
    """A drill that restores `nodes` local nodes. Apart from its own jobs, it only reads the live
    cluster."""

    nodes = 1

    def __init__(self, context: DrillContext) -> None:
        super().__init__(context)
        self.region = RestoredCluster(context.folder, self.nodes)
        self.away = Client(self.region.urls, retry_seconds=REGION_RETRY_SECONDS)
        # Without this, a restored cell would forward the drill's requests to the live `home`.
        self.away.transport.credentials.choose_cell(context.cell)
        self.restored_workers = WorkerPool(
            context.folder, self.region.urls, context.queue, context.cell
        )
        self.backup: Path = context.folder / "backup.tar"
        self.kept = context.options.kept_log  # a folder of backups and log
        self.asked_at = 0.0  # Monotonic time of the backup request.
        self.lost_at = 0.0  # Monotonic time of the simulated loss.
        self.restored: Jobs = {}  # The sampled jobs in the restored cluster.
        self.later: Jobs = {}  # The sampled jobs in the live cluster, after the backup.
        self.later_counts: ClusterJobCounts | None = None
        self.away_counts: ClusterJobCounts | None = None

    async def leave(self) -> None:
        await self.restored_workers.stop()
        await self.away.close()
        await self.region.stop()

    @property
    def live_only(self) -> bool:
        return not self.context.options.history

    @property
    def expected_jobs(self) -> Jobs:
        """The jobs that the backup must contain. Without history, these are live jobs and dead
        letters."""
        ids_by_kind = self.context.test_jobs.ids
        kinds = [k for k in ids_by_kind if k != "completed" or self.context.options.history]
        drill_jobs = {
            i: self.before[i] for kind in kinds for i in ids_by_kind[kind] if i in self.before
        }
        return {**self.others, **drill_jobs}

    async def take(self) -> str | None:
        """Takes a backup through the API, as an operator would."""
        self.asked_at = time.monotonic()
        history = self.context.options.history
        manifest = await self.client.backups.save(self.backup, history=history)
        took = pass_criteria.seconds_text(time.monotonic() - self.asked_at)
        size = self.backup.stat().st_size
        return f"log index {manifest['index']}, {manifest['jobs']} jobs, {size} bytes in {took}"

    async def check_file(self) -> str | None:
        """Verifies the whole file, which must reach the log index of the baseline. Its job counts
        are from a different time, so they are not checked."""
        details = await run_backup_tool("verify", str(self.backup))
        assert self.counts
        criterion = pass_criteria.at_least(
            "log index of the file", self.counts.log_index, details["index"]
        )
        self.context.judge(criterion)
        names = ("jobs", "dead_letters", "schedules")
        return ", ".join(f"{details[name]} {name.replace('_', ' ')}" for name in names)

    async def resample(self) -> str | None:
        """Reads the sampled jobs from the restored cluster, and again from the live cluster.

        A job that is equal in both live readings must be equal in the backup. The restored cluster
        is read first, so that a change caused by time, such as expiry, also shows in the live
        reading.
        """
        self.restored = await submit_and_sample_jobs.fetch(self.away, self.expected_jobs)
        self.later = await submit_and_sample_jobs.fetch(self.client, self.expected_jobs)
        self.later_counts = await submit_and_sample_jobs.counts(self.client)
        return None

    async def restore(self) -> str | None:
        if self.kept is not None:
            self.backup = newest_backup(self.kept)
        check_space(self.context.folder, self.nodes * self.backup.stat().st_size)
        details = await self.region.restore(self.backup, self.kept)
        return (
            f"{self.backup.name}: log index {details['index']}, "
            f"{details['replayed_entries']} entries replayed, "
            f"{details['running_jobs']} jobs were running"
        )

    async def start(self) -> str | None:
        await self.region.start()
        if self.context.cell:  # The live cells do not accept this copy, so it would wait forever.
            await self.away.cells.confirm()
        self.away_counts = await submit_and_sample_jobs.counts(self.away)
        return None

    async def begin_work(self) -> str | None:
        """Starts workers and runs a first job, which ends the recovery time."""
        await self.restored_workers.start_workers(2)
        handle = await self.away.submit("drill.quick", queue=self.context.queue)
        await handle.result(timeout=REGION_RETRY_SECONDS)
        report = self.context.report
        report.rto_seconds = time.monotonic() - self.lost_at
        report.rto_of = "from the loss until a job had run in the restored cluster"
        self.context.judge(pass_criteria.duration_within("RTO", report.rto_seconds, self.rto_goal))
        return None

    async def compare_restored(self) -> str | None:
        """Compares the restored jobs field by field, and checks the cluster's counts."""
        judge, expected = self.context.judge, self.expected_jobs
        drill_jobs = {i: job for i, job in expected.items() if i in self.before}
        others: compare.Jobs = {i: job for i, job in expected.items() if i not in self.before}
        if not self.context.options.history:
            others = compare.without_ended_before_backup(others, self.later, self.restored)
        for name, sample in (("the drill's jobs", drill_jobs), ("random jobs", others)):
            differences = compare.restore_differences(sample, self.later, self.restored)
            judge(pass_criteria.no_differences(f"{name}, restored", len(sample), differences))
        assert self.counts and self.later_counts and self.away_counts
        for criterion in count_criteria(self.counts, self.later_counts, self.away_counts):
            judge(criterion)
        schedule = await self.away.schedules.get(self.context.queue)
        judge(
            pass_criteria.values_equal(
                "the drill's schedule, restored", "drill.quick", schedule.name
            )
        )
        return None

    async def test_restored(self) -> str | None:
        """Runs the test jobs in the restored cluster, and lets the restored running jobs finish."""
        text = await self.run_test_jobs(self.away)
        await self.release_running_jobs(self.away)
        ids = self.context.test_jobs.ids["running"]
        timelines = await submit_and_sample_jobs.timelines(self.away, ids)
        self.context.judge(
            pass_criteria.ended_once(
                "jobs that were running, after the restore", timelines, restored=True
            )
        )
        return text

    async def give_up(self) -> str | None:
        """Stops the restored cluster and its workers."""
        await self.leave()
        return None


def count_criteria(
    before: ClusterJobCounts, later: ClusterJobCounts, restored: ClusterJobCounts
) -> list[Criterion]:
    """Returns the criteria for live jobs and dead letters. `before` and `later` are the live
    cluster's counts before and after the restore point.

    A backup includes the totals of submitted and ended jobs. The restored cluster is compared with
    its own totals, so counts from different times are never compared.
    """
    # `unaccounted` should be 0. If the totals were already off, the restored ones are equally off.
    live = restored.unended - before.unaccounted
    dead = restored.buried
    return [
        pass_criteria.between("live jobs of the cluster, restored", live, live, restored.present),
        # Dead letters purged between the two readings may or may not be in the backup.
        pass_criteria.between(
            "dead letters of the cluster, restored",
            dead - later.purged,
            dead - before.purged,
            restored.dead_letters,
        ),
    ]


# -- backup ----------------------------------------------------------------------------------------
# The backup drill: takes a backup, verifies it and restores it into one local node.


class BackupDrill(RestoreDrill):
    """Checks that every job acknowledged before the backup is restored unchanged."""

    name = "backup"
    summary = "A backup of the live cluster, restored into one node on the drill's machine."

    def steps(self) -> Sequence[DrillStep]:
        return (
            DrillStep("baseline", "start two workers on the drill's queue", self.start_workers),
            DrillStep("baseline", "submit jobs of every kind", self.fill),
            DrillStep(
                "baseline", "record counts and a random sample of jobs", self.record_baseline
            ),
            DrillStep("fault", "take a backup, then treat the cluster as lost", self.take_and_lose),
            DrillStep("recovery", "verify the backup file", self.check_file),
            DrillStep("recovery", "restore it into one local node", self.restore),
            DrillStep("recovery", "start the node", self.start),
            DrillStep("recovery", "start workers there, run a job", self.begin_work),
            DrillStep("validation", "read the live jobs again", self.resample),
            DrillStep("validation", "compare the restored jobs and counts", self.compare_restored),
            DrillStep(
                "validation", "check that no acknowledged job is lost", self.check_acknowledged
            ),
            DrillStep("validation", "check that the live cluster is unchanged", self.compare),
            DrillStep(
                "validation", "run the test jobs in the restored cluster", self.test_restored
            ),
            DrillStep("failback", "stop the restored node", self.give_up),
        )

    async def take_and_lose(self) -> str | None:
        text = await self.take()
        self.lost_at = time.monotonic()
        return text

    async def check_acknowledged(self) -> str | None:
        drill_job_ids = [i for i in self.expected_jobs if i in self.before]
        statuses = await submit_and_sample_jobs.statuses(self.away, drill_job_ids)
        self.context.report.rpo_jobs = len(set(drill_job_ids) - set(statuses))
        self.context.judge(pass_criteria.nothing_lost("RPO", drill_job_ids, statuses))
        return None


# -- disaster recovery -----------------------------------------------------------------------------
# The disaster recovery drill: builds a new cluster from a backup and, optionally, the archived
# log.

LOAD_SECONDS = 5.0
KEPT_LOG_GOAL_SECONDS = 5.0  # The log is archived once a second.


class DisasterRecoveryDrill(RestoreDrill):
    """Checks that only jobs submitted after the recovery point are lost."""

    name = "dr"
    summary = (
        "The live cluster is treated as lost, and three local nodes take over from its backup."
    )
    rto_goal_seconds = 900.0
    nodes = 3

    def __init__(self, context: DrillContext) -> None:
        super().__init__(context)
        # Delayed, so that the jobs stay pending: a backup without history has no finished jobs.
        self.load = BackgroundLoad(
            self.client, context.queue, delay=timedelta(minutes=context.options.minutes)
        )

    def steps(self) -> Sequence[DrillStep]:
        own_backup = (DrillStep("baseline", "take a backup", self.take),)
        return (
            DrillStep("baseline", "start two workers on the drill's queue", self.start_workers),
            DrillStep("baseline", "submit jobs of every kind", self.fill),
            DrillStep(
                "baseline", "record counts and a random sample of jobs", self.record_baseline
            ),
            *(own_backup if self.kept is None else ()),
            DrillStep("baseline", "keep submitting jobs", self.continue_load),
            DrillStep("fault", "treat the live cluster as lost", self.lose),
            DrillStep("recovery", "restore three local nodes", self.restore),
            DrillStep("recovery", "start them", self.start),
            DrillStep("recovery", "start workers there, run a job", self.begin_work),
            DrillStep("validation", "read the live jobs again", self.resample),
            DrillStep("validation", "compare the restored jobs and counts", self.compare_restored),
            DrillStep(
                "validation", "check which acknowledged jobs are lost", self.check_acknowledged
            ),
            DrillStep("validation", "check that the live cluster is unchanged", self.compare),
            DrillStep(
                "validation", "run the test jobs in the restored cluster", self.test_restored
            ),
            DrillStep("failback", "stop the restored cluster", self.give_up),
        )

    async def leave(self) -> None:
        await self.load.stop()
        await super().leave()

    async def continue_load(self) -> str | None:
        self.load.start()
        await asyncio.sleep(LOAD_SECONDS)
        return None

    async def lose(self) -> str | None:
        """Simulates the loss without touching the live cluster. The loss is timed after the
        archived log is frozen, because freezing is not part of a recovery. Jobs accepted later do
        not count."""
        if self.kept is not None:
            frozen = self.context.folder / "kept"
            await asyncio.to_thread(capture_backup, self.kept, frozen)
            self.kept = frozen
        self.lost_at = time.monotonic()
        await self.load.stop()
        return f"{len(self.accepted)} jobs were accepted in the last {LOAD_SECONDS:g} s"

    @property
    def accepted(self) -> list[AckedSubmission]:
        """The submissions that were acknowledged before the loss."""
        return [ack for ack in self.load.acks if ack.at <= self.lost_at]

    async def check_acknowledged(self) -> str | None:
        judge, report, acks = self.context.judge, self.context.report, self.accepted
        drill_job_ids = [i for i in self.expected_jobs if i in self.before]
        statuses = await submit_and_sample_jobs.statuses(
            self.away, [*drill_job_ids, *(ack.job_id for ack in acks)]
        )
        judge(pass_criteria.nothing_lost("RPO: before the recovery point", drill_job_ids, statuses))
        in_order = sorted((ack.job_id for ack in acks), key=int)
        judge(pass_criteria.no_gaps("RPO: no gap among the restored jobs", in_order, statuses))
        lost_ack_times = [ack.at for ack in acks if ack.job_id not in statuses]
        report.rpo_jobs = len(lost_ack_times) + len(set(drill_job_ids) - set(statuses))
        report.rpo_seconds = self.lost_at - min(lost_ack_times) if lost_ack_times else 0.0
        judge(pass_criteria.duration_within("RPO", report.rpo_seconds, self._rpo_goal()))
        return None

    def _rpo_goal(self) -> float:
        if self.kept is None:
            self.context.report.notes.append(
                "Without --kept-log the recovery point is the backup that the drill "
                "took. In a real disaster, everything since the newest backup is lost "
                "(backup_every_seconds)."
            )
        configured = self.context.options.rpo_seconds
        if configured is not None:
            return configured
        return KEPT_LOG_GOAL_SECONDS if self.kept is not None else self.lost_at - self.asked_at
