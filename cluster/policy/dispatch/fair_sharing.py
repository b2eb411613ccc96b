"""Weighted fair sharing of workers, by start-time fair queueing.

Each participant has a virtual time, and the lowest goes next. Starting a job advances it by the
expected run time divided by the weight, which is corrected when the job ends. So a burst is charged
at once, and long jobs cost more than short ones. A participant that was idle catches up with the
others at its first start, so it saves up no credit. Only jobs of one priority compete, so each
priority has its own accounts and its own clock.

Other workers may advance the clock faster than these participants get slots. If every start caught
up, they would alternate. So a participant catches up at most once in as many starts as its weight.
"""

from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import groupby, islice
from typing import NamedTuple

INITIAL_RUN_TIME_MS = 1_000.0  # the assumed run time until a first job has ended
EWMA_WEIGHT = 0.2  # weight of the latest run time in the moving average
PRUNE_THRESHOLD_MIN = 10_000
REFUNDED_JOBS_MAX = 16  # Refunds let a participant start at most this many jobs in a row.
ROUNDING_MS = 1e-4
FREE_START_MS = 2**-10
REFUNDS_KEPT = 10_000

Participant = tuple[str, float]  # A name and a priority.


@dataclass(slots=True, eq=False)
class Account:
    participant: Participant
    time_ms: float = 0.0
    expected_ms: float = INITIAL_RUN_TIME_MS
    refund_ms: float = 0.0  # How far refunds allow `time_ms` to lag behind the others.
    exempt_starts: int = 0  # How many jobs it may start before it must catch up again.


class FairShareCharge(NamedTuple):
    account: Account
    charged_ms: float
    weight: int


class FairShares:
    """The accounts of competing tenants, queues or key values. Times are virtual, in milliseconds
    of one slot."""

    def __init__(self) -> None:
        self._accounts: dict[Participant, Account] = {}
        self._clocks_ms: dict[float, float] = {}  # by priority, the latest virtual time of a start
        self._charges: dict[int, FairShareCharge] = {}  # by job
        self._prune_threshold = PRUNE_THRESHOLD_MIN
        self._refunded: deque[str] = deque(maxlen=REFUNDS_KEPT)
        self.refund_count = 0

    def virtual_time(self, participant: Participant) -> float:
        """Return a participant's virtual time. The lowest is served first."""
        account = self._accounts.get(participant)
        return account.time_ms if account is not None else 0.0

    def last_refunded(self, count: int) -> Iterable[str]:
        """Return the names whose time the last `count` refunds have lowered. At most
        REFUNDS_KEPT refunds are known."""
        return islice(reversed(self._refunded), count)

    def burst_size(self, participant: Participant, competitor_time: float, weight: int) -> int:
        """Return how many jobs a participant may start in a row before its virtual time passes
        `competitor_time`, that of its next competitor."""
        account = self._accounts.get(participant) or Account(participant)
        ahead_ms = competitor_time - self._start_ms(account, weight)
        count = max(int(ahead_ms * weight / account.expected_ms), 0) + 1
        return min(count, account.exempt_starts or count)

    def _start_ms(self, account: Account, weight: int) -> float:
        if account.exempt_starts:
            return account.time_ms
        lag_ms = min(account.refund_ms, REFUNDED_JOBS_MAX * account.expected_ms / weight)
        return max(account.time_ms, self._now_ms(account) - lag_ms)

    def _now_ms(self, account: Account) -> float:
        return self._clocks_ms.get(account.participant[1], 0.0)

    def charge(self, participant: Participant, job_ids: list[int], weight: int) -> None:
        """Charge a participant for the expected run time of jobs that start, until `ended`."""
        account = self._account_of(participant)
        charge = FairShareCharge(account, account.expected_ms, weight)
        self._charges.update(dict.fromkeys(job_ids, charge))
        exempt_count = min(account.exempt_starts, len(job_ids))
        for count in filter(None, (exempt_count, len(job_ids) - exempt_count)):
            self._advance(account, count, weight)

    def _account_of(self, participant: Participant) -> Account:
        account = self._accounts.get(participant)
        if account is None:
            if len(self._accounts) >= self._prune_threshold:
                self._prune_idle()
            account = self._accounts[participant] = Account(participant)
        return account

    def note_free_starts(self, participant: Participant, count: int) -> None:
        """Put a participant that has had no rival behind newcomers, without any debt."""
        account = self._account_of(participant)
        now_ms = self._now_ms(account) + count * FREE_START_MS
        self._clocks_ms[participant[1]] = now_ms
        account.time_ms = max(account.time_ms, now_ms)

    def charge_idle(self, participant: Participant, idle_ms: int, weight: int) -> None:
        """Charge a participant for a slot that has stayed idle for its sake."""
        account = self._account_of(participant)
        account.time_ms = self._start_ms(account, weight) + idle_ms / weight

    def _advance(self, account: Account, count: int, weight: int) -> None:
        cost_ms, start_ms = account.expected_ms / weight, self._start_ms(account, weight)
        if start_ms > account.time_ms + ROUNDING_MS:
            account.exempt_starts = weight
        account.exempt_starts = max(account.exempt_starts - count, 0)
        account.time_ms = start_ms + cost_ms * count
        now_ms = max(self._now_ms(account), account.time_ms - cost_ms)
        self._clocks_ms[account.participant[1]] = now_ms
        account.refund_ms = min(account.refund_ms, max(now_ms - account.time_ms, 0.0))

    def ended(self, job_ids: Iterable[int], ran_ms: int) -> None:
        """Correct the charges of jobs that each ran for `ran_ms`. 0 means they never started."""
        charges = self._charges
        for charge, run in groupby([charges.pop(job_id, None) for job_id in job_ids]):
            if charge is None:
                continue
            account, count = charge.account, len(list(run))
            refund_ms = (charge.charged_ms - ran_ms) * count / charge.weight
            account.time_ms -= refund_ms
            if refund_ms > 0:
                account.refund_ms += refund_ms
                self._refunded.append(account.participant[0])
                self.refund_count += 1
            if ran_ms:
                error_ms = (account.expected_ms - ran_ms) * (1 - EWMA_WEIGHT) ** count
                account.expected_ms = ran_ms + error_ms

    def _prune_idle(self) -> None:
        """Drop the participants that lag behind the virtual time. They are idle, and return as
        new."""
        self._accounts = {
            participant: account
            for participant, account in self._accounts.items()
            if account.time_ms >= self._now_ms(account)
        }
        self._prune_threshold = max(2 * len(self._accounts), PRUNE_THRESHOLD_MIN)
