"""Tests the rules of adaptive concurrency limits on the bare state machine."""

import pytest
from msgspec.structs import replace

from cluster.machine import commands as c
from cluster.machine.feature_level_support import HIGHEST_LEVEL
from cluster.machine.invariants import check_invariants
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.commands import KeyJobs
from cluster.machine.stored.jobs.rows import JobKey, JobSpec, KeySet
from cluster.machine.stored.limits.rows import LimitSubject
from cluster.machine.stored.limits.tables import lowered_limits
from cluster.machine.stored.tenants.commands import DropTenant
from cluster.machine.stored.workers.rows import WorkerSpec
from tests.machine_driver import reloaded, tell

CALL = JobSpec("call", "default", max_retries=3)


class Scene:
    """A state with one worker, in which the task `call` has an adaptive limit."""

    def __init__(self, concurrency: int = 100) -> None:
        self.state = State()
        self.tell(c.RaiseLevel(HIGHEST_LEVEL))
        self.tell(c.RegisterWorker(WorkerSpec("w", 999, ("*",), (), {})))
        self.tell(c.SetLimit("task", "call", concurrency=concurrency, is_adaptive=True))

    def tell(self, *commands: c.Command) -> None:
        tell(self.state, *commands)
        check_invariants(self.state)

    @property
    def current(self) -> int:
        return self.state.tables.limits.tasks["call"].concurrency

    def start(self, count: int, spec: JobSpec = CALL, host: str = "") -> list[int]:
        """Submits jobs, and returns those that the limits let start."""
        ids = [*range(self.state.next_job_id, self.state.next_job_id + count)]
        submit = c.SubmitJobs([c.JobGroup(spec, [b"1"] * count)])
        if host:
            self.tell(submit, KeyJobs([KeySet((JobKey("host", host),))], [1] * count))
        else:
            self.tell(submit)
        return self.assign(ids)

    def assign(self, ids: list[int]) -> list[int]:
        self.tell(c.AssignJobs(1, ids))
        return [each for each in ids if self.state.tables.jobs[each].state == lifecycle.RUNNING]

    def attempts(self, ids: list[int]) -> list[int]:
        return [self.state.tables.jobs[each].attempt for each in ids]

    def refuse(self, *ids: int) -> None:
        now_ms = self.state.now_ms
        failures = [
            c.JobFailure(job_id, attempt, "ConnectionError", "", now_ms)
            for job_id, attempt in zip(ids, self.attempts([*ids]), strict=True)
        ]
        self.tell(c.FailByOutage(1, failures, free_retries_ms=(now_ms,) * len(ids)))

    def complete(self, ids: list[int]) -> None:
        self.tell(c.CompleteJobs(1, ids, self.attempts(ids), [b"1"] * len(ids)))


def test_one_overload_lowers_the_limit_once_and_uses_no_retries() -> None:
    scene = Scene(concurrency=20)
    ids = scene.start(20)
    scene.refuse(*ids[:5])
    scene.refuse(*ids[5:10])
    assert scene.current == 14
    assert [scene.state.tables.jobs[each].failures for each in ids[:10]] == [0] * 10
    later = scene.assign(ids[:10])
    assert len(later) == 4
    scene.refuse(later[0])
    assert scene.current == 9


def test_only_a_second_error_lowers_the_limit_to_the_running_jobs() -> None:
    scene = Scene()
    first, second, *_ = scene.start(11)
    scene.refuse(first)
    assert scene.current == 70
    scene.refuse(second)
    assert scene.current == 7
    assert [scene.state.tables.jobs[each].failures for each in (first, second)] == [1, 0]


@pytest.mark.parametrize("event", ["none", "snapshot", "clock"])
def test_each_minute_without_an_error_undoes_one_decrease(event: str) -> None:
    scene = Scene(concurrency=10)
    tell(scene.state, after_ms=3_600_000)
    for _ in range(3):
        scene.refuse(*scene.start(1))
        tell(scene.state, after_ms=40_000)
    if event == "clock":
        scene.tell(c.SetTimeBack(scene.state.now_ms - 1_800_000, 0))
    for expected in (1, 2, 3, 4, 6, 8, 10):
        assert scene.current == expected
        if event == "snapshot":
            scene.state = reloaded(scene.state)
        tell(scene.state, after_ms=61_000)
    assert len(scene.state.tables.lowered_limits) == 0


def test_the_limit_stays_at_one_and_errors_then_use_retries() -> None:
    scene = Scene(concurrency=2)
    (job_id,) = scene.start(1)
    for failures in (1, 2, 3):
        scene.refuse(job_id)
        assert (scene.current, scene.state.tables.jobs[job_id].failures) == (1, failures)
        assert scene.assign([job_id])


def test_a_job_has_twenty_free_retries() -> None:
    scene = Scene(concurrency=2)
    job_id, _ = scene.start(2)
    for number in range(1, 23):
        scene.refuse(job_id)
        assert scene.state.tables.jobs[job_id].failures == max(number - 20, 0)
        scene.tell(c.SetLimit("task", "call", is_adaptive=False))
        scene.tell(c.SetLimit("task", "call", is_adaptive=True))
        assert scene.assign([job_id])


@pytest.mark.parametrize("uses_fast_paths", [True, False])
def test_each_round_of_successes_adds_one_up_to_the_declared_number(uses_fast_paths: bool) -> None:
    scene = Scene()
    scene.state.uses_fast_paths = uses_fast_paths
    ids = scene.start(100)
    scene.refuse(*ids)
    for expected in range(70, 103):
        assert scene.current == min(expected, 100)
        scene.complete(scene.start(scene.current))
    assert len(scene.state.tables.lowered_limits) == 0


def test_successes_far_below_the_limit_do_not_raise_it() -> None:
    scene = Scene(concurrency=10)
    scene.refuse(*scene.start(10))
    for _ in range(20):
        scene.complete(scene.start(2))
    assert scene.current == 7


def test_a_snapshot_keeps_the_lowered_limit() -> None:
    scene = Scene(concurrency=10)
    scene.tell(c.SetLimit("key", "host", concurrency=10, is_adaptive=True))
    scene.refuse(*scene.start(10, host="a"))
    scene.state = reloaded(scene.state)
    assert len(scene.start(10, replace(CALL, name="other"), host="a")) == 7
    assert len(scene.start(10, replace(CALL, name="other"), host="b")) == 10
    assert len(scene.start(10)) == 7


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ({"concurrency": 100, "is_adaptive": True}, 7),
        ({"concurrency": 200}, 7),
        ({"breaker": 5}, 7),
        ({"concurrency": 5}, 5),
        ({"is_adaptive": False}, 10),
        ({"concurrency": 0, "breaker": 5}, 0),
    ],
)
def test_a_changed_limit_keeps_what_it_has_learned(change: dict[str, int], expected: int) -> None:
    scene = Scene(concurrency=10)
    scene.refuse(*scene.start(10))
    scene.tell(c.SetLimit("task", "call", **change))
    assert scene.current == expected


def test_a_value_with_a_fixed_limit_of_its_own_does_not_adapt() -> None:
    scene, other = Scene(), replace(CALL, name="other")
    scene.tell(c.SetLimit("key", "host", concurrency=10, is_adaptive=True))
    scene.tell(c.SetLimit("key", "host", "fixed", concurrency=20))
    scene.tell(c.SetLimit("key", "host", "weighted", weight=2))
    for host in ("fixed", "weighted"):
        scene.refuse(*scene.start(10, other, host))
    assert scene.state.tables.limits.lowered == {LimitSubject("key", "host", "weighted"): 7}
    scene.tell(c.SetLimit("key", "host", concurrency=0))
    assert not scene.state.tables.limits.lowered


def test_a_full_table_drops_the_limit_with_the_oldest_error(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(lowered_limits, "LOWERED_MAX", 2)
    monkeypatch.setattr(lowered_limits, "LOWERED_SHARE", 1)
    scene, other = Scene(), replace(CALL, name="other")
    scene.tell(c.SetLimit("key", "host", concurrency=50, is_adaptive=True))
    for host in "abac":
        scene.refuse(*scene.start(1, other, host))
    assert [row.value for row in scene.state.tables.lowered_limits.rows()] == ["a", "c"]


def test_deleting_a_tenant_drops_its_lowered_limits() -> None:
    scene = Scene()
    scene.tell(c.SetLimit("key", "red.host", concurrency=50, is_adaptive=True))
    row = lowered_limits.LoweredLimit("key", "red.host", "a", lowered_limits.ONE_JOB, 1, 1, 1)
    scene.state.tables.lowered_limits.put(row)
    scene.tell(DropTenant("red"))
    assert len(scene.state.tables.lowered_limits) == 0
