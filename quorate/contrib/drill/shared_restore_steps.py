"""The steps shared by the `backup` and `dr` drills, which restore a backup and compare it."""

from __future__ import annotations

import shutil
import time
from pathlib import Path

from ...clients.client import Client
from . import criteria, submit_and_sample_jobs
from . import job_comparison as compare
from .base import Drill
from .criteria import Criterion
from .drill_context import DrillContext
from .restored_cluster import Region, newest_backup, offline
from .step import DrillError
from .submit_and_sample_jobs import Counts, Jobs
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
        self.region = Region(context.folder, self.nodes)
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
        self.later_counts: Counts | None = None
        self.away_counts: Counts | None = None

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
        own = self.context.test_jobs.ids
        kinds = [k for k in own if k != "completed" or self.context.options.history]
        mine = {i: self.before[i] for kind in kinds for i in own[kind] if i in self.before}
        return {**self.others, **mine}

    async def take(self) -> str | None:
        """Takes a backup through the API, as an operator would."""
        self.asked_at = time.monotonic()
        history = self.context.options.history
        manifest = await self.client.backups.save(self.backup, history=history)
        took = criteria.seconds_text(time.monotonic() - self.asked_at)
        size = self.backup.stat().st_size
        return f"log index {manifest['index']}, {manifest['jobs']} jobs, {size} bytes in {took}"

    async def check_file(self) -> str | None:
        """Verifies the whole file, which must reach the log index of the baseline. Its job counts
        are from a different time, so they are not checked."""
        details = await offline("verify", str(self.backup))
        assert self.counts
        judge = criteria.at_least("log index of the file", self.counts.log_index, details["index"])
        self.context.judge(judge)
        names = ("jobs", "dead_letters", "schedules")
        return ", ".join(f"{details[name]} {name.replace('_', ' ')}" for name in names)

    async def resample(self) -> str | None:
        """Reads the sampled jobs again. A job that is equal in both live readings must be equal in
        the backup. The restored cluster is read first, so that a change caused by time, such as
        expiry, also shows in the live reading."""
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
        self.context.judge(criteria.within("RTO", report.rto_seconds, self.rto_goal))
        return None

    async def compare_restored(self) -> str | None:
        """Compares the restored jobs field by field, and checks the cluster's counts."""
        judge, first = self.context.judge, self.expected_jobs
        own = {i: job for i, job in first.items() if i in self.before}
        others: compare.Jobs = {i: job for i, job in first.items() if i not in self.before}
        if not self.context.options.history:
            others = compare.without_ended_before_backup(others, self.later, self.restored)
        for name, sample in (("the drill's jobs", own), ("random jobs", others)):
            found = compare.restore_differences(sample, self.later, self.restored)
            judge(criteria.no_differences(f"{name}, restored", len(sample), found))
        assert self.counts and self.later_counts and self.away_counts
        for criterion in count_criteria(self.counts, self.later_counts, self.away_counts):
            judge(criterion)
        schedule = await self.away.schedules.get(self.context.queue)
        judge(criteria.holds("the drill's schedule, restored", "drill.quick", schedule.name))
        return None

    async def test_restored(self) -> str | None:
        """Runs the test jobs in the restored cluster, and lets the restored running jobs finish."""
        text = await self.run_test_jobs(self.away)
        await self.release_running_jobs(self.away)
        ids = self.context.test_jobs.ids["running"]
        timelines = await submit_and_sample_jobs.timelines(self.away, ids)
        self.context.judge(
            criteria.ended_once(
                "jobs that were running, after the restore", timelines, restored=True
            )
        )
        return text

    async def give_up(self) -> str | None:
        """Stops the restored cluster and its workers."""
        await self.leave()
        return None


def count_criteria(before: Counts, later: Counts, restored: Counts) -> list[Criterion]:
    """Returns the criteria for live jobs and dead letters. `before` and `later` are the live
    cluster's counts before and after the restore point.

    A backup includes the totals of submitted and ended jobs. The restored cluster is compared with
    its own totals, so counts from different times are never compared.
    """
    # `unaccounted` should be 0. If the totals were already off, the restored ones are equally off.
    live = restored.unended - before.unaccounted
    dead = restored.buried
    return [
        criteria.between("live jobs of the cluster, restored", live, live, restored.present),
        # Dead letters purged between the two readings may or may not be in the backup.
        criteria.between(
            "dead letters of the cluster, restored",
            dead - later.purged,
            dead - before.purged,
            restored.dead_letters,
        ),
    ]
