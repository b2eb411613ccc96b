"""Tests that a log entry which copies one value many times holds only a few copies in memory."""

import tracemalloc
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import accumulate, chain
from pathlib import Path
from typing import Any, cast

import pytest
import snapshot_records
from machine_workflows import WORKER
from msgspec import json, msgpack
from workflow_model import plans

from cluster.clock import SystemClock
from cluster.consensus import ConsensusConfig
from cluster.machine import commands as c
from cluster.machine import invariants, snapshot
from cluster.machine.apply import apply
from cluster.machine.base.cold_values import encode_with_values
from cluster.machine.feature_level_support import HIGHEST_LEVEL, LEVEL_13
from cluster.machine.reducers.jobs.storage.create_delay_discard import payloads_in_parts
from cluster.machine.reducers.workflows import advancing
from cluster.machine.state import State
from cluster.machine.stored.durable.commands import AdvanceFunctions, Await, Call, Publish, Reply
from cluster.machine.stored.durable.rows import Wait
from cluster.machine.stored.hooks.commands import SendEvent
from cluster.machine.stored.jobs.commands import SubmitLinked
from cluster.machine.stored.jobs.rows import Callback, JobSpec, LinkedGroup
from cluster.machine.stored.jobs.storage.blocks import block_boundaries
from cluster.machine.stored.mailboxes.commands import SendMessage
from cluster.machine.stored.mailboxes.tables import TOPIC_PREFIX
from cluster.machine.stored.workflows.commands import CancelWorkflow, RetryWorkflow, SubmitWorkflow
from cluster.raft_state import RaftState

MIB = 1 << 20
COPIES, SIZE = 64, 250_000
PEAK_BYTES_MAX = COPIES * SIZE // 2
LARGE = json.encode("x" * SIZE)
CALLBACK = Callback(JobSpec("follow_up"), b'{"document":%b,' % LARGE)
SMALL_CALLBACK = Callback(JobSpec("follow_up"), b"{")
WAIT = {"id": "a", "wait_for": {"event": "prices"}}
READER = {"id": "b", "name": "b", "after": ["a"], "payload": {"$output": "a"}}
FAN_OUT = READER | {"each": [*range(COPIES)], "payload": [{"$item": True}, {"$output": "a"}]}
FIRST = {"id": "a", "name": "a"}
TIMEOUT_MS = 10_000

# Each list is a log entry. An empty entry comes after every timeout.
Entries = Iterator[list[c.Command]]
Story = Callable[[State], Entries]


def workflow(*steps: dict[str, Any]) -> SubmitWorkflow:
    return SubmitWorkflow("flow", plans([*steps]))


def complete(job_ids: list[int], output: bytes) -> Entries:
    yield [c.AssignJobs(1, job_ids)]
    yield [c.CompleteJobs(1, job_ids, [1] * len(job_ids), [output] * len(job_ids))]


def fail(job_ids: list[int]) -> Entries:
    yield [c.AssignJobs(1, job_ids)]
    yield [c.FailJobs(1, [c.JobFailure(job_id, 1, "E", "broken", 0) for job_id in job_ids])]


def event_for_next_jobs(state: State) -> Entries:
    yield [workflow(WAIT, READER)] * COPIES
    yield [SendEvent("prices", LARGE, 0)]


def event_for_later_jobs(state: State) -> Entries:
    yield [workflow(WAIT, {"id": "c", "name": "c"}, READER | {"after": ["a", "c"]})] * COPIES
    yield [SendEvent("prices", LARGE, 0)]


def event_for_fan_outs(state: State) -> Entries:
    yield [workflow(WAIT, FAN_OUT | {"each": [1, 2], "max_parallel": 1})] * COPIES
    yield [SendEvent("prices", LARGE, 0)]


def event_for_steps_of_one_workflow(state: State) -> Entries:
    yield [workflow(*[WAIT | {"id": f"step{number}"} for number in range(COPIES)])]
    yield [SendEvent("prices", LARGE, 0)]


def event_for_functions(state: State) -> Entries:
    yield [c.SubmitJobs([c.JobGroup(JobSpec("task"), [b"1"] * COPIES)])]
    job_ids, wait = sorted(state.tables.jobs), Wait(1, b'"get"', 0, ("prices",))
    yield [c.AssignJobs(1, job_ids)]
    yield [AdvanceFunctions(1, [Await(job_id, 1, 1, wait) for job_id in job_ids])]
    yield [SendEvent("prices", LARGE, 0)]


def expired_jobs(state: State, callback: Callback = CALLBACK) -> Entries:
    options = {"expires_at_ms": TIMEOUT_MS, "on_failure": callback}
    yield [SubmitLinked([LinkedGroup(JobSpec("task"), [b"1"] * COPIES, **options)])]
    yield []


def cancelled_jobs(state: State) -> Entries:
    yield [SubmitLinked([LinkedGroup(JobSpec("task"), [b"1"] * COPIES, on_failure=CALLBACK)])]
    yield [c.CancelJobs(sorted(state.tables.jobs))]


def nested_follow_ups(state: State) -> Entries:
    yield from expired_jobs(state, Callback(JobSpec("follow_up"), b"{", on_success=CALLBACK))


def result_for_many_callers(state: State) -> Entries:
    yield [c.SubmitJobs([c.JobGroup(JobSpec("task"), [b"1"] * COPIES)])]
    job_ids = sorted(state.tables.jobs)
    child = LinkedGroup(JobSpec("child"), [b"1"], unique_keys=["shared"])
    yield [c.AssignJobs(1, job_ids)]
    yield [AdvanceFunctions(1, [Call(i, 1, 1, Wait(1, b'"call"'), [child]) for i in job_ids])]
    yield from complete([max(state.tables.jobs)], LARGE)


def fan_out(state: State, **options: Any) -> Entries:
    yield [workflow(FIRST, FAN_OUT | options)]
    yield from complete([*state.tables.jobs], LARGE)


def slow_fan_out(state: State) -> Entries:
    yield from fan_out(state, max_parallel=1)


def fan_outs_in_one_entry(state: State) -> Entries:
    yield [workflow(FIRST, FAN_OUT)] * 3
    yield from complete([*state.tables.jobs], LARGE)


def cancelled_and_retried_fan_out(state: State) -> Entries:
    yield from cancelled_fan_out(state)
    yield [RetryWorkflow(1)]


def failed_and_retried_fan_out(state: State) -> Entries:
    yield from fan_out(state)
    yield from fail(sorted(state.tables.jobs))
    yield [RetryWorkflow(1)]


def cancelled_fan_out(state: State) -> Entries:
    yield from fan_out(state)
    yield [CancelWorkflow(1)]


def purged_fan_out(state: State) -> Entries:
    yield from fan_out(state)
    yield from fail(sorted(state.tables.jobs))
    yield [c.PurgeDead([*state.tables.dead])]


def undone_fan_out(state: State) -> Entries:
    undo = {"name": "undo", "payload": {"document": "x" * SIZE}}
    items = FIRST | {"each": [*range(COPIES)], "undo": undo}
    yield [workflow(items, {"id": "b", "name": "b", "after": ["a"]})]
    yield from complete(sorted(state.tables.jobs), b"1")
    yield [CancelWorkflow(1)]


def completed_calls(state: State) -> Entries:
    yield [c.SubmitJobs([c.JobGroup(JobSpec("task"), [b"1"])])]
    yield [c.AssignJobs(1, [1])]
    child = LinkedGroup(JobSpec("child"), [b"1"])
    for number in range(1, COPIES + 1):
        wait = Wait(number, b'"call %d"' % number)
        yield [AdvanceFunctions(1, [Call(1, 1, number, wait, [child], undo=SMALL_CALLBACK)])]
        yield from complete([max(state.tables.jobs)], LARGE)


def undone_calls(state: State) -> Entries:
    yield from completed_calls(state)
    yield [c.FailJobs(1, [c.JobFailure(1, 1, "E", "broken", 0)])]


def full_mailbox(state: State) -> Entries:
    """The mailbox gets unread messages, received messages with replies, and published state."""
    yield [c.SubmitJobs([c.JobGroup(JobSpec("task"), [b"1"])])]
    yield [c.AssignJobs(1, [1])]
    for number in range(1, COPIES, 3):
        yield from [[SendMessage(1, "default", "topic", LARGE, expects_reply=True)]] * 2
        message_id = min(state.tables.mailboxes.by_job[1].unread)
        wait = Wait(number, b'"receive %d"' % number, 0, (f"{TOPIC_PREFIX}topic",))
        yield [AdvanceFunctions(1, [Await(1, 1, number, wait)])]
        yield [AdvanceFunctions(1, [Reply(1, 1, number + 1, message_id, LARGE)])]
        yield [AdvanceFunctions(1, [Publish(1, 1, number + 2, f"state {number}", LARGE)])]


def run(story: Story, level: int, raft: RaftState) -> None:
    """Apply the story's entries. The event loop gets no turn, so nothing spills meanwhile."""
    opening: list[c.Command] = [c.RaiseLevel(level), c.RegisterWorker(WORKER)]
    for index, commands in enumerate(chain([opening], story(raft.state)), 1):
        raft.apply(c.encode_batch(c.Batch(1, 1_000 if commands else TIMEOUT_MS, commands)), index)
    raft.spiller.close()


STORIES = [
    *(event_for_next_jobs, event_for_later_jobs, event_for_fan_outs, event_for_functions),
    *(event_for_steps_of_one_workflow, cancelled_fan_out),
    *(expired_jobs, cancelled_jobs, nested_follow_ups, result_for_many_callers),
    *(fan_out, slow_fan_out, fan_outs_in_one_entry, cancelled_and_retried_fan_out),
    *(failed_and_retried_fan_out, purged_fan_out, undone_fan_out, completed_calls, undone_calls),
    full_mailbox,
]


@contextmanager
def bounded_memory() -> Iterator[None]:
    tracemalloc.start()
    try:
        yield
        assert tracemalloc.get_traced_memory()[1] < PEAK_BYTES_MAX
    finally:
        tracemalloc.stop()


@pytest.fixture
def raft(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> RaftState:
    monkeypatch.setattr(advancing, "READ_AT_ONCE", COPIES)
    config = ConsensusConfig("a:1", "a:1", (), tmp_path)
    raft = RaftState(config, SystemClock(), "a", cast(Any, lambda *_: None))
    raft.spiller.set_budget(MIB)
    return raft


@pytest.mark.in_ci
@pytest.mark.parametrize("story", STORIES)
async def test_copies_fill_neither_the_memory_nor_a_snapshot_record(
    story: Story, raft: RaftState
) -> None:
    with bounded_memory():
        run(story, HIGHEST_LEVEL, raft)
    records = [*snapshot.dump(raft.state)]
    assert (sum(map(len, records)) > COPIES * SIZE) == (story is not slow_fan_out)
    assert max(map(len, records)) < PEAK_BYTES_MAX // 4
    with bounded_memory():
        raft.restore(records)
    raft.spiller.close()
    invariants.check_invariants(raft.state)
    assert [*snapshot.dump(raft.state)] == records


async def test_a_restored_replica_of_level_13_spills_its_waiting_items(raft: RaftState) -> None:
    raft.restore(snapshot.dump(State()))
    with bounded_memory():
        run(slow_fan_out, LEVEL_13, raft)
    waiting = raft.state.tables.workflows.by_id[1].steps[1].items
    assert [json.decode(bytes(each))[0] for each in reversed(waiting)] == [*range(1, COPIES)]


@pytest.mark.parametrize("level", [LEVEL_13, HIGHEST_LEVEL])
async def test_a_large_function_is_split_and_joined(raft: RaftState, level: int) -> None:
    run(completed_calls, level, raft)
    data = b"".join(snapshot.dump(raft.state))
    sections = [section for section, _ in snapshot_records.records(data)]
    for section in ("functions", "callers"):
        assert sections.count(section) > 1
    before, after = raft.state.tables, snapshot.load([data]).tables
    assert encode_with_values(before.functions.find(1)) == msgpack.encode(after.functions.find(1))
    assert encode_with_values(before.callers.find(1)) == msgpack.encode(after.callers.find(1))


@pytest.mark.parametrize("level", [LEVEL_13, HIGHEST_LEVEL])
async def test_a_large_mailbox_is_split_and_joined(raft: RaftState, level: int) -> None:
    run(full_mailbox, level, raft)
    data = b"".join(snapshot.dump(raft.state))
    sections = [section for section, _ in snapshot_records.records(data)]
    assert sections.count("mailboxes") > 1
    mailbox = snapshot.load([data]).tables.mailboxes.by_job[1]
    assert all((mailbox.unread, mailbox.received, mailbox.published))
    assert msgpack.encode(mailbox) == encode_with_values(raft.state.tables.mailboxes.by_job[1])


@pytest.mark.parametrize("lengths", [[1] * 2_001, [0, 300_000, 0, 5], [1 << 17] * 5 + [0, 1]])
def test_follow_up_jobs_are_created_in_the_parts_that_blocks_have(lengths: list[int]) -> None:
    parts = payloads_in_parts(map(bytes, lengths))
    assert [*accumulate(map(len, parts), initial=0)] == block_boundaries(lengths)


def test_a_part_of_a_snapshot_has_a_limited_number_of_steps() -> None:
    """A fork copies the pages of the steps that it reads, and checks its memory after each part."""
    state = State()
    steps = [{"id": f"step{number}", "name": "a"} for number in range(20)]
    apply(state, c.Batch(1, 1_000, [c.RaiseLevel(HIGHEST_LEVEL), *[workflow(*steps)] * 12]))
    records = state.tables.workflows.records_in_parts()
    parts = records.parts(chain.from_iterable(map(dict.items, records.dicts)), 100)
    assert [sum(map(len, part)) for part in parts] == [5, 5, 2]
