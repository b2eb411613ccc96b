"""The disaster recovery drill: builds a new cluster from a backup and, optionally, the archived
log."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from datetime import timedelta

from . import criteria, submit_and_sample_jobs
from .background_load import Ack, Load
from .drill_context import DrillContext
from .restored_cluster import freeze
from .shared_restore_steps import RestoreDrill
from .step import Step

LOAD_SECONDS = 5.0
KEPT_LOG_GOAL_SECONDS = 5.0  # The log is archived once a second.


class DisasterRecovery(RestoreDrill):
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
        self.load = Load(
            self.client, context.queue, delay=timedelta(minutes=context.options.minutes)
        )

    def steps(self) -> Sequence[Step]:
        own_backup = (Step("baseline", "take a backup", self.take),)
        return (
            Step("baseline", "start two workers on the drill's queue", self.start_workers),
            Step("baseline", "submit jobs of every kind", self.fill),
            Step("baseline", "record counts and a random sample of jobs", self.record_baseline),
            *(own_backup if self.kept is None else ()),
            Step("baseline", "keep submitting jobs", self.continue_load),
            Step("fault", "treat the live cluster as lost", self.lose),
            Step("recovery", "restore three local nodes", self.restore),
            Step("recovery", "start them", self.start),
            Step("recovery", "start workers there, run a job", self.begin_work),
            Step("validation", "read the live jobs again", self.resample),
            Step("validation", "compare the restored jobs and counts", self.compare_restored),
            Step("validation", "check which acknowledged jobs are lost", self.check_acknowledged),
            Step("validation", "check that the live cluster is unchanged", self.compare),
            Step("validation", "run the test jobs in the restored cluster", self.test_restored),
            Step("failback", "stop the restored cluster", self.give_up),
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
            await asyncio.to_thread(freeze, self.kept, frozen)
            self.kept = frozen
        self.lost_at = time.monotonic()
        await self.load.stop()
        return f"{len(self.accepted)} jobs were accepted in the last {LOAD_SECONDS:g} s"

    @property
    def accepted(self) -> list[Ack]:
        """The submissions that were acknowledged before the loss."""
        return [ack for ack in self.load.acks if ack.at <= self.lost_at]

    async def check_acknowledged(self) -> str | None:
        judge, report, acks = self.context.judge, self.context.report, self.accepted
        own = [i for i in self.expected_jobs if i in self.before]
        known = await submit_and_sample_jobs.statuses(
            self.away, [*own, *(ack.job_id for ack in acks)]
        )
        judge(criteria.nothing_lost("RPO: before the recovery point", own, known))
        in_order = sorted((ack.job_id for ack in acks), key=int)
        judge(criteria.no_gaps("RPO: no gap among the restored jobs", in_order, known))
        lost = [ack.at for ack in acks if ack.job_id not in known]
        report.rpo_jobs = len(lost) + len(set(own) - set(known))
        report.rpo_seconds = self.lost_at - min(lost) if lost else 0.0
        judge(criteria.within("RPO", report.rpo_seconds, self._rpo_goal()))
        return None

    def _rpo_goal(self) -> float:
        if self.kept is None:
            self.context.report.notes.append(
                "Without --kept-log the recovery point is the backup that the drill "
                "took. In a real disaster, everything since the newest backup is lost "
                "(backup_every_seconds)."
            )
        asked = self.context.options.rpo_seconds
        if asked is not None:
            return asked
        return KEPT_LOG_GOAL_SECONDS if self.kept is not None else self.lost_at - self.asked_at
