"""Tests that no limit is ever exceeded. For a longer search, set `LIMIT_SEEDS=5000`."""

import os
import random
from collections import Counter, defaultdict

import machine_verbs  # noqa: F401
import pytest
from machine_moves import CUSTOMERS, KINDS, apart, batch_of
from machine_replicas import book
from machine_story import VERBS, Args, Story
from machine_values import NUMBER_MAX, Move

from cluster.machine import commands as c
from cluster.machine import invariants
from cluster.machine.feature_level_support import HIGHEST_LEVEL, LEVEL_7
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.limits.rows import DEBT_MAX_NS, MS_NS, Limit, LimitSubject, Rate
from cluster.machine.stored.limits.tables.limits import rate_of
from cluster.machine.tables import Job
from tests.machine_driver import apply_batch, reloaded

SEEDS = int(os.environ.get("LIMIT_SEEDS", "16"))
STEPS = 150
HOUR_MS = 3_600_000
MOVES = [  # the moves that start and end jobs, and a few others
    *(n for n, maker in enumerate(KINDS) if maker.__name__ in {
        "_submit", "_assign", "_assign_many", "_complete", "_complete_many", "_fail", "_release",
        "_cancel", "_retry", "_register", "_remove", "_limit", "_set_time_back", "_cost",
    }),
    *[next(n for n, maker in enumerate(KINDS) if maker.__name__ == "_limit")] * 2,
]  # fmt: skip


def subjects_of(state: State, job: Job) -> list[LimitSubject]:
    spec, keys = job.spec_row.spec, state.tables.job_keys.of(job.id)
    return [
        LimitSubject("queue", spec.queue),
        LimitSubject("task", spec.name),
        *(k.subject for k in keys),
    ]


def limits_of(state: State) -> dict[LimitSubject, Limit]:
    """Returns the limits by subject. A limit for all values of a key applies to each value."""
    found: dict[LimitSubject, Limit] = {}
    for limit in state.tables.limits.rows():
        if limit.kind != "key":
            found[limit.subject] = limit
    for name in CUSTOMERS:
        subject = LimitSubject("key", "customer", name)
        if (limit := state.tables.limits.of_key(subject)) is not None:
            found[subject] = limit
    return found


def running(state: State) -> Counter[LimitSubject]:
    """Counts the running jobs from scratch, independently of the state's counters."""
    return Counter(
        subject
        for job in state.tables.jobs.values()
        if job.state == lifecycle.RUNNING
        for subject in subjects_of(state, job)
    )


class Witness:
    """Checks one state's running jobs, and their starts since each rate was set, against limits."""

    def __init__(self) -> None:
        self.state = State()
        self.starts: dict[LimitSubject, list[int]] = defaultdict(list)
        self.limited = 0

    def book(self, commands: list[c.Command], step: int) -> None:
        state, before = self.state, running(self.state)
        limits = limits_of(state)
        names = {job.id: subjects_of(state, job) for job in state.tables.jobs.values()}
        setbacks, now_ms = state.setbacks, batch_of(state, step, []).now_ms
        _, effects = book(state, c.encode_batch(c.Batch(1, now_ms, commands, setbacks)))
        after = running(state)
        for subject, limit in limits_of(state).items():
            count, most = after[subject], limit.concurrency
            assert not most or count <= max(most, before[subject]), limit
            self.limited += bool(most) and count == most
            if limit != limits.get(subject) or state.setbacks != setbacks:
                self.starts[subject].clear()
        for job in effects.jobs_assigned:
            for subject in names.get(job.id) or subjects_of(state, job):
                self.starts[subject].append(state.now_ms)
        for subject, limit in limits_of(state).items():
            self.check_rate(subject, limit)

    def check_rate(self, subject: LimitSubject, limit: Limit) -> None:
        rate, starts = limit.rate, self.starts[subject]
        if rate.count:
            recent = [at for at in starts if at > self.state.now_ms - rate.period_ms]
            assert len(recent) <= rate.count + rate.burst, (limit, recent)
            self.limited += len(recent) == rate.count


@pytest.mark.parametrize("part", range(4))
def test_no_limit_is_ever_exceeded(part: int) -> None:
    limited = 0
    for seed in range(part, SEEDS, 4):
        rng, witness = random.Random(seed), Witness()
        witness.book([c.RaiseLevel(HIGHEST_LEVEL)], 0)
        for _ in range(STEPS):
            move = Move(rng.choice(MOVES), *(rng.randint(0, NUMBER_MAX) for _ in range(4)))
            step = rng.randint(0, 9)
            for commands in apart(batch_of(witness.state, step, [move]).commands):
                witness.book(commands, step)
        invariants.check_invariants(witness.state)
        limited += witness.limited
    assert limited > SEEDS  # Otherwise the limits were hardly reached.


@pytest.mark.parametrize("count", [1, 2, 3, 10, 40, 99, 100, 101, 997, 5_000])
@pytest.mark.parametrize("late_ms", [0, 1, 3])
def test_a_rate_without_a_burst_is_never_exceeded_and_nearly_reached(
    count: int, late_ms: int
) -> None:
    """Starts as many jobs as the limit allows, each time up to `late_ms` late."""
    rng, limit = random.Random(count), Limit("queue", "q", rate=rate_of(count, 1_000, 0))
    free_ns, now_ms, starts = 0, 1, []
    while now_ms < 5_000:
        room = limit.headroom(0, free_ns, now_ms * MS_NS)
        starts += [now_ms] * room
        free_ns = max(free_ns, now_ms * MS_NS) + room * limit.rate.interval_ns
        now_ms = max(-(-limit.opens_ns(free_ns) // MS_NS), now_ms + 1) + rng.randint(0, late_ms)
    at, most = 0, 0
    for last, start in enumerate(starts):
        while starts[at] <= start - 1_000:
            at += 1
        most = max(most, last - at + 1)
    assert most <= count
    if count >= 40 or not late_ms:
        assert len(starts) >= 0.95 * 4 * count


@pytest.mark.parametrize("count", [2, 3, 10, 39])
@pytest.mark.parametrize("period_ms", [1_000, HOUR_MS])
def test_a_low_rate_makes_up_for_late_starts(count: int, period_ms: int) -> None:
    """Each start is up to half an interval late. Without catching up, a fifth would be lost."""
    rng, starter, periods = random.Random(count), Starter("queue", "q"), 50
    starter.limit(rate_of(count, period_ms, 0))
    while starter.now_ms < periods * period_ms:
        starter.start(starter.wait_ms() + rng.randint(0, period_ms // count // 2))
    starts = starter.starts
    later = zip(starts, starts[count:], strict=False)
    assert all(after - before >= period_ms for before, after in later)
    assert len(starts) >= (1 - 0.3 / count - 0.02) * count * periods


def test_a_snapshot_keeps_the_order_in_which_rate_limiters_are_pruned() -> None:
    state = State()
    state.level = HIGHEST_LEVEL
    for name in "abca":
        state.tables.starts.record(LimitSubject("queue", name), rate_of(9, 1_000, 9), 1, MS_NS)
        assert [*reloaded(state).tables.starts.rows()] == [*state.tables.starts.rows()]


def test_an_idle_period_allows_no_burst() -> None:
    starter = Starter("queue", "q")
    starter.limit(rate_of(10, 10_000, 0))
    assert [starter.start(after) for after in (0, 1_000, 1_900, 100, 0)] == [1, 1, 1, 1, 0]
    assert [starter.start(after) for after in (3_000, 0, 999, 1)] == [1, 0, 0, 1]


def test_a_job_that_costs_more_than_the_burst_starts_when_the_bucket_is_full() -> None:
    limit = Limit("key", "api", "x", 0, Rate(60, 60_000, 2, 1_000 * MS_NS, 2_000 * MS_NS))
    assert [limit.headroom(0, 0, 0, cost) for cost in (1, 2, 3, 500)] == [2, 1, 1, 1]
    assert [limit.headroom(0, 1, 0, cost) for cost in (1, 2, 3)] == [1, 0, 0]
    assert limit.opens_ns(5_000 * MS_NS, 3) == 5_000 * MS_NS


def test_a_burst_that_takes_over_a_year_to_refill_is_refused() -> None:
    with pytest.raises(ValueError, match="more than a year"):
        rate_of(1, 86_400_000, 500)
    assert rate_of(1, 30 * 86_400_000, 0).tolerance_ns < DEBT_MAX_NS


class Starter:
    """One rate-limited subject, which starts as many jobs as its limit allows."""

    def __init__(self, *subject: str) -> None:
        self.state, self.subject = State(), LimitSubject(*subject)  # type: ignore[arg-type]
        self.now_ms = 0
        self.starts: list[int] = []
        self.tell(c.RaiseLevel(HIGHEST_LEVEL))

    def tell(self, *commands: c.Command) -> None:
        apply_batch(self.state, *commands, now_ms=self.now_ms, check=False)

    def limit(self, rate: Rate, value: str | None = None) -> None:
        kind, name, own = self.subject
        self.tell(c.SetLimit(kind, name, own if value is None else value, rate=rate))

    def wait_ms(self) -> int:
        """Returns the time until the next job may start."""
        limit = self.state.tables.limits.find(self.subject)
        opens_ns = limit.opens_ns(self.state.tables.starts.free_ns(self.subject, limit.rate))
        return max(-(-opens_ns // MS_NS) - self.now_ms, 0)

    def start(self, after_ms: int = 0) -> int:
        """Advances the time, and starts all jobs that the limit allows. Returns their number."""
        self.now_ms += after_ms
        self.tell()
        tables, now_ns = self.state.tables, self.now_ms * MS_NS
        limit = tables.limits.of_key(self.subject) or tables.limits.find(self.subject)
        count = limit.headroom(0, tables.starts.free_ns(self.subject, limit.rate), now_ns)
        if count:
            tables.starts.record(self.subject, limit.rate, count, now_ns)
            self.starts += [self.now_ms] * count
        return count


@pytest.mark.parametrize(
    "subject", [("queue", "q"), ("task", "t"), ("key", "api"), ("key", "api", "x")]
)
@pytest.mark.parametrize("is_deleted", [False, True])
def test_a_new_rate_counts_from_now_on(subject: tuple[str, ...], is_deleted: bool) -> None:
    starter = Starter(*subject)
    starter.limit(rate_of(1, HOUR_MS, 0))
    if subject == ("key", "api"):
        starter.subject = LimitSubject("key", "api", "any")  # a value that the limit covers
    said = subject[2] if len(subject) > 2 else ""
    assert [starter.start(), starter.start(60_000)] == [1, 0]
    if is_deleted:
        starter.limit(Rate(0), said)
    starter.limit(rate_of(1, HOUR_MS, 0), said)
    assert starter.start() == 0  # it is the same rate
    starter.limit(rate_of(2, HOUR_MS, 0), said)
    assert [starter.start(HOUR_MS // 2 - 60_001), starter.start(1)] == [0, 1]
    starter.limit(rate_of(10, 1_000, 0), said)
    assert [starter.start(99), starter.start(1)] == [0, 1]
    starter.limit(rate_of(1, HOUR_MS, 0), said)
    assert [starter.start(HOUR_MS - 1), starter.start(1)] == [0, 1]


def test_a_keys_default_rate_does_not_affect_a_value_with_its_own_rate() -> None:
    starter = Starter("key", "api", "x")
    starter.limit(rate_of(1, HOUR_MS, 0))
    assert starter.start() == 1
    starter.limit(rate_of(100, 1_000, 0), "")
    assert starter.start(60_000) == 0
    starter.limit(Rate(0))  # From now on the key's default rate applies.
    assert starter.start() > 0


def test_a_burst_is_forgotten_after_a_period_of_the_new_rate() -> None:
    starter = Starter("queue", "q")
    starter.limit(rate_of(1, HOUR_MS, 100))
    assert starter.start() == 100
    starter.limit(rate_of(1, 1_000, 0))
    assert [starter.start(999), starter.start(1)] == [0, 1]


@pytest.mark.parametrize("seed", range(20))
def test_no_period_of_a_raised_rate_sees_more_than_it_allows(seed: int) -> None:
    """The starts under the earlier rate count too."""
    rng, starter = random.Random(seed), Starter("queue", "q")
    count, burst = rng.randint(1, 30), rng.choice([0, 0, 5])
    for _ in range(4):
        rate = rate_of(count, 1_000, burst)
        starter.limit(rate)
        for _ in range(rng.randint(1, 80)):
            starter.start(rng.randint(1, 90))
            recent = [at for at in starter.starts if at > starter.now_ms - 1_000]
            assert len(recent) <= count + burst
        count += rng.randint(1, 60)


def test_level_7_repairs_the_counts_that_corrected_costs_left_wrong() -> None:
    story = Story()
    story.tell(c.RaiseLevel(LEVEL_7 - 1))
    for line in (
        "worker slots=9", "limit key api concurrency=1", "submit_for api=x", "assign w1 1",
        "used 1#1 api=7", "submit_for api=x,x", "complete 1#1",
    ):  # fmt: skip
        verb, *rest = line.split()
        VERBS[verb](story, Args.parse(rest))
    story.tell(c.RaiseLevel(LEVEL_7))
    story.check()
    assert VERBS["assign"](story, Args.parse(["w1", "2", "3"])).startswith("refused 3")
