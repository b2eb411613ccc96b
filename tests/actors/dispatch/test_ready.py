"""Tests the order and contents of the ready queues, fed by the effects of a real state machine."""

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from ready_rig import Taker

from cluster.actors.dispatch.queues.lanes import STALE_ROWS_MIN
from cluster.actors.dispatch.queues.newly_ready_buffer import (
    MIXED_AT_ONCE,
    PLACED_AT_ONCE,
    PLAIN_AT_ONCE,
    NewlyReadyBuffer,
)
from cluster.actors.dispatch.queues.ready_queues import PRUNE_THRESHOLD_MIN, Lane, ReadyQueues
from cluster.machine import commands as c
from cluster.machine.base.command_results import Settled
from cluster.machine.effects import Effects
from cluster.machine.feature_level_support import HIGHEST_LEVEL
from cluster.machine.reducers.jobs.storage.waiting_job_ranges import BlockSpan, QueueEntry
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.commands import KeyJobs
from cluster.machine.stored.jobs.requirements import Wants
from cluster.machine.stored.jobs.rows import JobSpec, KeySet
from cluster.machine.stored.jobs.storage import blocks
from cluster.machine.stored.jobs.tables.limit_keys import JobKeys, KeyUsage
from cluster.machine.stored.queues.commands import SetControl
from cluster.machine.stored.workers.commands import RemoveWorker
from cluster.machine.stored.workers.rows import WorkerSpec
from cluster.machine.tables import Job
from tests.machine_driver import apply_batch

NAMES = ("mail", "report")
QUEUES = ("default", "slow")
EVERYTHING = (QUEUES, NAMES)


class Node:
    """A state machine with its ready queues and one registered worker."""

    def __init__(self) -> None:
        self.state, self.ready, self.now_ms = State(), ReadyQueues(), 1_000
        self.taker = Taker(self.ready, self.state)
        self.tell(c.RegisterWorker(WorkerSpec("host", 4, QUEUES, NAMES)))

    def tell(self, *commands: c.Command, after_ms: int = 0) -> Effects:
        self.now_ms += after_ms
        results, effects = apply_batch(self.state, *commands, now_ms=self.now_ms, check=False)
        self.last_results = results
        self.ready.feed(effects)
        return effects

    def submit(
        self, count: int = 1, name: str = "mail", queue: str = "default", priority: int = 5,
        at_ms: int = 0,
    ) -> None:  # fmt: skip
        spec = JobSpec(name, queue, priority)
        self.tell(c.SubmitJobs([c.JobGroup(spec, [b""] * count, at_ms)]))

    def lanes(self) -> list[Lane]:
        return [*self.ready.lanes()]

    def take(
        self, count: int = 1_000, queues: tuple[str, ...] = QUEUES, names: tuple[str, ...] = NAMES
    ) -> list[Job]:
        return self.taker.take(count, queues, names)

    def take_ids(self, count: int = 1_000) -> list[int]:
        return [job.id for job in self.take(count)]

    def assign(self, jobs: list[Job], worker_id: int = 1) -> None:
        self.tell(c.AssignJobs(worker_id, [job.id for job in jobs]))

    def ready_ids(self) -> set[int]:
        return {j.id for j in self.state.tables.jobs.values() if j.state == lifecycle.READY}

    def running(self) -> list[Job]:
        return [j for j in self.state.tables.jobs.values() if j.state == lifecycle.RUNNING]


@pytest.fixture(params=[blocks.BLOCK_JOBS_MIN, 2], ids=["as it is", "smaller blocks"])
def node(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Node:
    monkeypatch.setattr(blocks, "BLOCK_JOBS_MIN", request.param)
    return Node()


def key(job: Job) -> tuple[int, int]:
    return job.spec_row.spec.priority, job.run_at_ms


def test_priority_comes_first_then_the_due_time_then_the_id_over_all_lanes(node: Node) -> None:
    node.submit(2, "mail", "default", 5)  # 1 2
    node.submit(1, "report", "default", 1)  # 3
    node.submit(1, "report", "default", 5)  # 4
    node.submit(1, "mail", "default", 5, at_ms=2_000)  # 5
    node.submit(1, "report", "default", 5, at_ms=1_500)  # 6
    node.submit(1, "mail", "default", 1, at_ms=2_000)  # 7
    node.tell(after_ms=1_000)
    node.submit(1, "mail", "slow", 10)  # 8
    node.submit(1, "mail", "slow", 2)  # 9
    assert node.take_ids() == [3, 7, 9, 1, 2, 4, 6, 5, 8]
    assert node.take_ids() == []


def test_a_late_job_goes_before_one_that_came_due_after_it(node: Node) -> None:
    node.submit(1, at_ms=5_000)  # 1
    node.submit(1, at_ms=3_000)  # 2
    node.submit(1, "report", at_ms=4_000)  # 3
    node.tell(after_ms=9_000)
    node.submit(1, "report")  # 4
    assert node.take_ids() == [2, 3, 1, 4]


def test_a_run_of_one_lane_stops_where_another_lane_comes_first(node: Node) -> None:
    for _ in range(4):
        node.submit(2, "mail")
        node.submit(2, "report")
    assert node.take_ids(5) == [1, 2, 3, 4, 5]
    assert node.take_ids() == list(range(6, 17))


def test_only_offered_lanes_are_served(node: Node) -> None:
    node.submit(1, "mail", "default")
    node.submit(1, "mail", "slow")
    node.submit(1, "report", "slow")

    def served(queues: list[str], tasks: list[str]) -> list[tuple[str, str]]:
        jobs = node.taker.take(9, queues, tasks)
        node.ready.requeue(jobs)
        return sorted(job.spec_row.lane for job in jobs)

    assert served(["slow"], ["mail"]) == [("slow", "mail")]
    assert served(["*"], ["mail"]) == [("default", "mail"), ("slow", "mail")]
    assert served(["default"], ["report"]) == []
    assert served([], ["mail"]) == served(["*"], []) == []


def test_paused_queues_and_tasks_are_not_served_until_resumed(node: Node) -> None:
    node.tell(c.RaiseLevel(HIGHEST_LEVEL))
    node.submit(2, "mail")  # 1 2
    node.submit(2, "mail", "slow")  # 3 4
    node.submit(2, "report")  # 5 6
    assert node.take_ids(1) == [1]
    for kind, name, left in (("queue", "slow", [2, 5, 6]), ("task", "report", [2])):
        node.tell(SetControl(kind, name, paused=True))
        assert node.take_ids() == left
        node.ready.requeue([node.state.tables.jobs[job_id] for job_id in left])
    node.tell(SetControl("queue", "slow", paused=False))
    assert node.take_ids() == [3, 4, 2]  # It is the turn of the queue `slow`.
    node.tell(SetControl("task", "report", paused=False))
    assert node.take_ids() == [5, 6]


def test_the_order_follows_new_lanes_and_a_rebuild(node: Node) -> None:
    node.submit(1, "mail")
    assert node.take_ids() == [1]
    node.submit(5, "mail", priority=1)
    node.submit(1, "report", "slow", priority=1)
    assert node.take_ids() == [2, 3, 4, 5, 6, 7]
    node.ready.rebuild(node.state)
    assert node.take_ids() == [2, 3, 4, 5, 6, 7, 1]


def test_cancelled_and_assigned_jobs_are_skipped(node: Node) -> None:
    node.submit(6)
    node.tell(c.CancelJobs([1, 3]))
    node.tell(c.AssignJobs(1, [4]))
    assert node.take_ids(2) == [2, 5]
    node.tell(c.CancelJobs([6]))
    assert node.take_ids() == []


def test_requeued_jobs_go_to_the_front_in_order(node: Node) -> None:
    node.submit(3, "mail")
    node.submit(2, "report")
    node.submit(2, "mail", priority=1)
    taken = node.take(5)
    node.tell(c.CancelJobs([2]))
    node.ready.requeue(taken)
    assert [job.id for job in taken] == [6, 7, 1, 2, 3]
    assert node.take_ids() == [6, 7, 1, 3, 4, 5]


def test_jobs_keep_their_order_when_requeued_in_the_order_taken(node: Node) -> None:
    node.submit(3, "mail")
    node.submit(3, "report")
    node.submit(3, "mail", priority=1)
    node.submit(3, "mail")
    taken = [node.take(count) for count in (4, 3, 2)]
    for jobs in taken:
        node.ready.requeue(jobs)
    assert node.take_ids() == [7, 8, 9, 1, 2, 3, 4, 5, 6, 10, 11, 12]


def test_requeued_jobs_stay_ahead_of_jobs_that_were_never_taken(node: Node) -> None:
    """A block precedes older rows with the same due time. Its requeued jobs came from the front,
    and must not be sorted in behind those rows, of which there may be a million."""
    for _ in range(3):
        node.submit(1, at_ms=2_000)  # 1 2 3: rows
    node.submit(blocks.BLOCK_JOBS_MIN, at_ms=2_000)
    node.tell(after_ms=1_000)
    taken = node.take(2)
    node.ready.requeue(taken)
    assert node.take_ids(2) == [job.id for job in taken]


def test_a_follower_holds_no_row_that_the_leader_assigned(node: Node) -> None:
    """A follower never takes jobs, so stale rows would keep their payloads in memory."""
    node.submit(50, "mail", priority=1)
    node.submit(50, "report", "slow")
    jobs = list(node.state.tables.jobs.values())
    for mail, report in zip(jobs[:50], jobs[50:], strict=True):
        node.assign([mail, report])
    assert sum(map(len, node.lanes())) == 0


def test_a_lane_that_nobody_serves_holds_no_cancelled_rows(node: Node) -> None:
    for _ in range(20):
        node.submit(5)
        node.tell(c.CancelJobs(sorted(node.ready_ids())))
    assert sum(map(len, node.lanes())) == 0


def test_cancelled_rows_behind_a_waiting_head_are_not_kept(node: Node) -> None:
    node.submit(1)
    for _ in range(5):
        node.submit(1_000)
        node.tell(c.CancelJobs(sorted(node.ready_ids())[1:]))
    assert sum(map(len, node.lanes())) < 3_000
    assert node.take_ids() == [1]


def test_empty_lanes_are_pruned_when_there_are_many(node: Node) -> None:
    for number in range(1_500):
        node.submit(1, name=f"once-{number}")
        node.tell(c.CancelJobs(sorted(node.ready_ids())))
    names = [f"once-{number}" for number in range(1_500)]
    assert len(node.lanes()) < 1_000
    node.submit(1, name="once-0")
    assert [job.id for job in node.taker.take(10, QUEUES, names)] == [1_501]


def test_a_job_that_becomes_ready_again_is_queued_only_once(node: Node) -> None:
    """A follower may still hold a stale entry of a job that the leader assigned and that is ready
    again. If the follower became leader with both entries, it would assign the job twice."""
    node.submit(2)
    for attempt in range(1, 4):
        node.tell(c.AssignJobs(1, [2]))
        node.tell(c.ReleaseJobs(1, [2], [attempt]), after_ms=1)
    node.tell(c.AssignJobs(1, [2]))
    node.tell(c.FailJobs(1, [c.JobFailure(2, 4, "E", "", 1)]), after_ms=1)
    assert node.take_ids() == [1, 2]


def test_an_expired_job_that_was_replayed_is_there_once(node: Node) -> None:
    node.submit(1)
    expiring = c.JobGroup(JobSpec("mail"), [b""], 0, 2_000)
    node.tell(c.SubmitJobs([expiring]))
    node.tell(after_ms=1_000)
    node.tell(c.RetryJobs([2]))
    assert node.take_ids() == [1, 2]


steps = st.lists(
    st.tuples(
        st.sampled_from(
            ["submit", "submit", "later", "take", "take", "refuse", "release", "fail", "complete",
             "cancel", "lost", "time", "replay", "follow"]
        ),
        st.integers(0, 7),
        st.integers(0, 7),
    ),
    max_size=40,
)  # fmt: skip


@pytest.mark.parametrize("block_jobs_min", [blocks.BLOCK_JOBS_MIN, 2])
@settings(
    max_examples=200,
    deadline=None,
    derandomize=True,
    suppress_health_check=[HealthCheck.too_slow, HealthCheck.function_scoped_fixture],
)
@given(script=steps)
def test_leader_and_follower_agree_with_the_state(
    monkeypatch: pytest.MonkeyPatch, block_jobs_min: int, script: list[tuple[str, int, int]]
) -> None:
    """The leader takes and requeues jobs, and a follower only applies effects. Both must hold every
    ready job exactly once."""
    monkeypatch.setattr(blocks, "BLOCK_JOBS_MIN", block_jobs_min)
    leader = Node()
    follower = ReadyQueues()
    for kind, a, b in script:
        effects = play(leader, kind, a, b)
        for each in effects:
            follower.feed(each)
        if kind == "follow":
            follower = ReadyQueues()
            follower.rebuild(leader.state)
        assert taken_apart(follower) == sorted(leader.ready_ids())
        assert taken_apart(leader.ready) == sorted(leader.ready_ids())
    in_order = leader.take()
    priorities = [key(job)[0] for job in in_order]
    assert priorities == sorted(priorities)
    assert keys_by_queue(in_order) == keys_by_queue(sorted(in_order, key=key))
    rebuilt = ReadyQueues()
    rebuilt.rebuild(leader.state)
    for other in (follower, rebuilt):
        found = Taker(other, leader.state).take(1_000, *EVERYTHING)
        # Jobs of the same millisecond may be ordered by arrival or by id.
        assert keys_by_queue(found) == keys_by_queue(in_order)
        assert [key(job)[0] for job in found] == priorities
        assert {job.id for job in found} == {job.id for job in in_order}


def keys_by_queue(jobs: list[Job]) -> list[list[tuple[int, int]]]:
    """Queues take turns within a priority, so the due time orders only the jobs of one queue."""
    return [[key(job) for job in jobs if job.spec_row.spec.queue == queue] for queue in QUEUES]


def taken_apart(ready: ReadyQueues) -> list[int]:
    """Ids of all entries that are not stale, without changing anything."""
    return sorted(
        job_id
        for lane in ready.lanes()
        for _, entries in lane.levels
        for entry in entries
        for job_id in ids_of(entry)
    )


def ids_of(entry: QueueEntry) -> list[int]:
    if isinstance(entry, Job):
        return [entry.id] * (entry.state == lifecycle.READY)
    return [job_id for job_id in entry.block.ids() if job_id >= entry.id]


def play(node: Node, kind: str, a: int, b: int) -> list[Effects]:  # noqa: PLR0912 - one per step
    """Performs one step on the leader and returns the effects that a follower would see."""
    told: list[Effects] = []

    def tell(*commands: c.Command, after_ms: int = 0) -> None:
        told.append(node.tell(*commands, after_ms=after_ms))

    running = node.running()
    job = running[a % len(running)] if running else None
    spec = JobSpec(NAMES[a % 2], QUEUES[b % 2], 1 + a % 3, max_retries=1)
    match kind:
        case "submit":
            tell(c.SubmitJobs([c.JobGroup(spec, [b""] * (1 + b % 3))]))
        case "later":
            expires_ms = node.now_ms + 9 if a % 4 == 0 else 0
            tell(c.SubmitJobs([c.JobGroup(spec, [b""] * 2, node.now_ms + b, expires_ms)]))
        case "take":
            jobs = node.take(1 + b, (QUEUES[b % 2],) if a % 2 else ("*",))
            assert len({job.id for job in jobs}) == len(jobs)
            tell(c.AssignJobs(1, [job.id for job in jobs]))
            if jobs:
                assert node.last_results == [Settled([])]
        case "refuse":
            jobs = node.take(1 + b)
            tell(c.AssignJobs(99, [job.id for job in jobs]))
            if a % 2:
                tell(c.CancelJobs([job.id for job in jobs[:1]]))
            node.ready.requeue(jobs)
        case "release" if job is not None:
            tell(c.ReleaseJobs(1, [job.id], [job.attempt]))
        case "fail" if job is not None:
            retry_at_ms = (0, 1, node.now_ms + b)[b % 3]
            tell(c.FailJobs(1, [c.JobFailure(job.id, job.attempt, "E", "", retry_at_ms)]))
        case "complete" if job is not None:
            tell(c.CompleteJobs(1, [job.id], [job.attempt]))
        case "cancel":
            tell(c.CancelJobs(sorted(node.state.tables.jobs)[a : a + 2]))
        case "lost":
            tell(c.UpdateWorker(1, WorkerSpec("host", 4, QUEUES, NAMES)))
            tell(c.ReleaseJobs(1, [j.id for j in running], [j.attempt for j in running]))
        case "time":
            tell(after_ms=1 + b * 3)
        case "replay":
            tell(c.RetryJobs(list(node.state.tables.dead), node.now_ms + b if a % 2 else 0))
        case _:
            pass
    return told


def test_moving_part_of_a_block_with_gaps_keeps_the_lane_count_right() -> None:
    """A lane that undercounts would look empty, and its last jobs would never be assigned."""
    node = Node()
    node.submit(2 * blocks.BLOCK_JOBS_MIN)
    first, *gone, last = node.ready_ids()
    node.tell(c.CancelJobs(gone))
    block, lane = node.state.tables.jobs.block_of(first), Lane("default", "mail")
    assert block is not None
    lane.add(BlockSpan(block, range(first, last + 1), 2))
    part = lane.move_first(5, last)
    assert isinstance(part, BlockSpan) and part.head() == first
    assert lane.head() is not None and len(lane) == 1
    assert [job.id for job in lane.take(5, None, 9)] == [last]
    assert len(lane) == 0


def test_jobs_ahead_counts_only_jobs_that_still_wait(node: Node) -> None:
    """Jobs that were cancelled or assigned by another leader do not count."""
    node.submit(30)
    last = node.state.tables.jobs[30]
    assert node.ready.jobs_ahead(last) == 29
    node.tell(c.CancelJobs([*range(1, 11), 15, 20]))
    assert node.ready.jobs_ahead(last) == 17
    node.assign([node.state.tables.jobs[job_id] for job_id in range(11, 15)])  # as on a follower
    assert node.ready.jobs_ahead(last) == 13
    node.submit(30)
    newest = node.state.tables.jobs[60]
    node.tell(c.CancelJobs([41, 59]))
    assert node.ready.jobs_ahead(newest) == 14 + 27
    node.take(5)
    assert node.ready.jobs_ahead(newest) == 9 + 27
    node.ready.rebuild(node.state)
    assert node.ready.jobs_ahead(newest) == 14 + 27


def test_thousands_of_jobs_of_different_queues_are_enqueued_over_several_rounds() -> None:
    node, count = Node(), 7 * MIXED_AT_ONCE
    groups = [c.JobGroup(JobSpec("mail", f"q{n}"), [b""]) for n in range(count)]
    ready = node.ready
    node.tell(c.SubmitJobs(groups))
    assert ready.opens_ms == 1 and not ready.room_for_new(JobSpec("mail", "new"))
    node.submit(1, queue=f"q{count - 1}")  # waits behind the first of its queue
    node.tell(c.CancelJobs([count - 1]))
    rounds, taken = 0, list[int]()
    while rounds == 0 or ready.opens_ms:
        ready.begin_pass(node.now_ms)
        taken += [job.id for job in node.taker.take(count + 1)]
        rounds += 1
    assert sorted(taken) == [*range(1, count - 1), count, count + 1]
    assert taken.index(count) < taken.index(count + 1)
    assert rounds > 1 and ready.room_for_new(JobSpec("mail", "new"))


def test_the_jobs_of_a_removed_worker_are_requeued_in_portions() -> None:
    node, count = Node(), 2 * PLAIN_AT_ONCE + 1
    node.submit(count)
    node.assign(node.take(count))
    node.tell(RemoveWorker(1))
    rounds = list[list[int]]()
    while not rounds or node.ready.opens_ms:
        node.ready.begin_pass(node.now_ms)
        rounds.append(node.take_ids(count))
    assert [job_id for some in rounds for job_id in some] == [*range(1, count + 1)]
    assert len(rounds) > 1 and max(map(len, rounds)) <= 2 * PLAIN_AT_ONCE


def submit_placed(node: Node, zones: int) -> None:
    """One job for each zone, and all of them in one block."""
    wants = [KeySet((), Wants(requires=(("zone", f"z{n}"),))) for n in range(zones)]
    keys = KeyJobs(wants, [*range(1, zones + 1)])
    jobs = c.SubmitJobs([c.JobGroup(JobSpec("mail"), [b""] * zones)])
    node.tell(c.RaiseLevel(HIGHEST_LEVEL))
    node.tell(jobs, keys)
    while node.ready.opens_ms:
        node.ready.begin_pass(node.now_ms)


def test_jobs_with_many_different_requirements_are_all_found() -> None:
    node, zones = Node(), 3 * PRUNE_THRESHOLD_MIN
    submit_placed(node, zones)
    waiting = [lane.fifo.head() for lane in node.ready.all_placed()]
    assert [head[2] for head in waiting if head is not None] == [*range(1, zones + 1)]


def test_lanes_of_cancelled_jobs_with_requirements_are_cleaned_in_batches() -> None:
    node, zones = Node(), 2 * STALE_ROWS_MIN
    submit_placed(node, zones)
    lanes = list(node.ready.all_placed())
    node.tell(c.CancelJobs([*range(2, 1 + STALE_ROWS_MIN)]))
    assert not any(lane.is_empty for lane in lanes)  # the lanes have not been scanned yet
    node.tell(c.CancelJobs([1 + STALE_ROWS_MIN, 2 + STALE_ROWS_MIN]))
    assert any(lane.is_empty for lane in lanes)
    node.tell(c.CancelJobs([zones]))  # triggers the next portion of the scan
    gone = [number for number, lane in enumerate(lanes, 1) if lane.is_empty]
    assert gone == [*range(2, 3 + STALE_ROWS_MIN)]


def test_mixed_jobs_and_blocks_with_keys_are_enqueued_in_small_portions() -> None:
    node, count = Node(), 3 * MIXED_AT_ONCE
    groups = [c.JobGroup(JobSpec("mail", QUEUES[n % 2]), [b""]) for n in range(count)]
    turning = node.tell(c.SubmitJobs(groups)).jobs_ready
    keys = JobKeys()
    assert len(NewlyReadyBuffer().pass_on(turning, keys)) == MIXED_AT_ONCE
    large = node.tell(c.SubmitJobs([c.JobGroup(JobSpec("mail"), [b""] * 50_000)])).jobs_ready
    assert len(NewlyReadyBuffer().pass_on(large, keys)) == len(large) == 50
    keys.jobs[large[0].id] = KeyUsage("customer", "c1")
    assert len(NewlyReadyBuffer().pass_on(large, keys)) == 9
    keys.sets_with_requirements = 1
    arrivals = NewlyReadyBuffer()
    (part,) = arrivals.pass_on(large, keys)
    assert [*part.ids()] == [*large[0].ids()][:PLACED_AT_ONCE]  # type: ignore[union-attr]
    while arrivals:
        assert arrivals.next_batch(keys)
