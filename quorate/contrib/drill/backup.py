"""The backup drill: takes a backup, verifies it and restores it into one local node."""

from __future__ import annotations

import time
from collections.abc import Sequence

from . import criteria, submit_and_sample_jobs
from .shared_restore_steps import RestoreDrill
from .step import Step


class BackupDrill(RestoreDrill):
    """Checks that every job acknowledged before the backup is restored unchanged."""

    name = "backup"
    summary = "A backup of the live cluster, restored into one node on the drill's machine."

    def steps(self) -> Sequence[Step]:
        return (
            Step("baseline", "start two workers on the drill's queue", self.start_workers),
            Step("baseline", "submit jobs of every kind", self.fill),
            Step("baseline", "record counts and a random sample of jobs", self.record_baseline),
            Step("fault", "take a backup, then treat the cluster as lost", self.take_and_lose),
            Step("recovery", "verify the backup file", self.check_file),
            Step("recovery", "restore it into one local node", self.restore),
            Step("recovery", "start the node", self.start),
            Step("recovery", "start workers there, run a job", self.begin_work),
            Step("validation", "read the live jobs again", self.resample),
            Step("validation", "compare the restored jobs and counts", self.compare_restored),
            Step("validation", "check that no acknowledged job is lost", self.check_acknowledged),
            Step("validation", "check that the live cluster is unchanged", self.compare),
            Step("validation", "run the test jobs in the restored cluster", self.test_restored),
            Step("failback", "stop the restored node", self.give_up),
        )

    async def take_and_lose(self) -> str | None:
        text = await self.take()
        self.lost_at = time.monotonic()
        return text

    async def check_acknowledged(self) -> str | None:
        own = [i for i in self.expected_jobs if i in self.before]
        known = await submit_and_sample_jobs.statuses(self.away, own)
        self.context.report.rpo_jobs = len(set(own) - set(known))
        self.context.judge(criteria.nothing_lost("RPO", own, known))
        return None
