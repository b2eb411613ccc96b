"""The fair-share accounts of tenants, of weighted queues, and of the key values of fair queues.

Tenants and queues have separate accounts in each *fleet*, which is a set of workers with queues in
common. With one account, a large fleet would decide the shares of a small one.

Running time is charged only while another account waits for the same worker, or another key value
for the same limit. Queues and key values have a separate count for each priority.
"""

from collections.abc import Callable, Container, Iterable
from itertools import groupby

from cluster.machine.effects import Finished
from cluster.machine.reducers.jobs.cost_totals import slotless_ms
from cluster.policy.dispatch.fair_sharing import FairShares, Participant

Payer = tuple[FairShares, Participant, int]  # The accounts, the participant, and its weight.


class ShareAccounts:
    def __init__(self) -> None:
        # By fleet: the accounts of its tenants (None), and those of each tenant's queues.
        self.fleets: dict[str, dict[str | None, FairShares]] = {}
        self.key_values: dict[str, FairShares] = {}  # By queue.
        self.charged: dict[int, list[FairShares]] = {}  # By job id, until the attempt ends.

    def of_fleet(self, fleet: str, tenant: str | None = None) -> FairShares:
        by_tenant = self.fleets.setdefault(fleet, {})
        return by_tenant.get(tenant) or by_tenant.setdefault(tenant, FairShares())

    def of_key_values(self, queue: str) -> FairShares:
        return self.key_values.get(queue) or self.key_values.setdefault(queue, FairShares())

    def keep_fleets(self, fleets: Container[str]) -> None:
        self.fleets = {name: each for name, each in self.fleets.items() if name in fleets}

    def keep_queues(self, is_fair: Callable[[str], object]) -> None:
        self.key_values = {name: each for name, each in self.key_values.items() if is_fair(name)}

    def charge(self, payers: Iterable[Payer], job_ids: list[int]) -> None:
        charged = []
        for shares, participant, weight in payers:
            shares.charge(participant, job_ids, weight)
            charged.append(shares)
        self.charged.update(dict.fromkeys(job_ids, charged))

    def settle(self, job_ids: Iterable[int], ran_ms: int) -> None:
        """Replace the estimated run time that these jobs were charged with the actual one. 0 means
        that they did not start."""
        for charged, run in groupby(job_ids, key=lambda job_id: self.charged.pop(job_id, ())):
            run_ids = [*run]
            for shares in charged:
                shares.ended(run_ids, ran_ms)

    def settle_finished(self, finished: Iterable[Finished]) -> None:
        for ran_ms, run in groupby(finished, key=_ran_ms):
            self.settle([each.job.id for each in run], ran_ms)


def _ran_ms(ended: Finished) -> int:
    job = ended.job
    ran_ms = min(ended.finished_ms - job.started_ms, job.spec_row.spec.timeout_ms)
    if ended.uses:
        ran_ms -= slotless_ms(ended.uses, job.attempt)
    return max(ran_ms, 1) if job.started_ms else 0
