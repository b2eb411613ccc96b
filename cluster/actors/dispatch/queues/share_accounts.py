"""The fair-share accounts of tenants, of weighted queues, and of the key values of fair queues."""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Sequence
from itertools import groupby

from cluster.machine.effects import Finished
from cluster.machine.tables import Job
from cluster.policy.dispatch.fair_sharing import FairShares


class ShareAccounts:
    def __init__(self) -> None:
        self.tenants = FairShares()
        self.queues: dict[str, FairShares] = {}  # By tenant.
        self.key_values: dict[str, FairShares] = {}  # By queue.
        self.charged: set[FairShares] = set()  # The accounts with charges that await correction.

    def of_queues(self, tenant: str) -> FairShares:
        return self.queues.get(tenant) or self.queues.setdefault(tenant, FairShares())

    def of_key_values(self, queue: str) -> FairShares:
        return self.key_values.get(queue) or self.key_values.setdefault(queue, FairShares())

    def keep_only(self, tenants: Container[str], is_fair: Callable[[str], object]) -> None:
        """Drop the accounts of deleted tenants, and of queues that are no longer fair."""
        for tenant in [each for each in self.queues if each and each not in tenants]:
            self.charged.discard(self.queues.pop(tenant))
        for queue in [each for each in self.key_values if not is_fair(each)]:
            self.charged.discard(self.key_values.pop(queue))

    def correct(self, finished: Iterable[Finished]) -> None:
        """Replace the estimated run times that these jobs were charged with the actual ones."""
        for (queue, ran_ms), run in groupby(finished, key=_queue_and_run_time):
            self._end(queue, [each.job.id for each in run], ran_ms)

    def refund(self, jobs: Sequence[Job]) -> None:
        """Take back the charges of jobs that did not start after all."""
        for job in jobs if self.charged else ():
            self._end(job.spec_row.spec.queue, [job.id], 0)

    def _end(self, queue: str, job_ids: list[int], ran_ms: int) -> None:
        of_queues = self.queues.get(queue.partition(".")[0]), self.queues.get("")
        for shares in (self.tenants, *of_queues, self.key_values.get(queue)):
            if shares is not None and shares.has_open_charges:
                shares.ended(job_ids, ran_ms)
                if not shares.has_open_charges:
                    self.charged.discard(shares)


def _queue_and_run_time(ended: Finished) -> tuple[str, int]:
    """The timeout caps the run time, because that may include a wait for a retry."""
    job, spec = ended.job, ended.job.spec_row.spec
    return spec.queue, max(min(ended.finished_ms - job.started_ms, spec.timeout_ms), 1)
