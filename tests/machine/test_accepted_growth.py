"""Tests that large values which a full node cannot refuse leave its memory."""

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from machine_workflows import WORKER
from msgspec import json
from workflow_model import plans

from cluster.actors.storage.state_sizes import measure_state
from cluster.machine import commands as c
from cluster.machine import invariants, snapshot
from cluster.machine.apply import apply
from cluster.machine.base.yielding_generators import run_to_end
from cluster.machine.feature_level_support import HIGHEST_LEVEL
from cluster.machine.reducers.workflows import advancing, views
from cluster.machine.state import State
from cluster.machine.stored.durable.commands import (
    AdvanceFunctions,
    AnswerQuestion,
    Await,
    Publish,
    Renew,
    Reply,
)
from cluster.machine.stored.durable.rows import Question, Wait
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.mailboxes.commands import SendMessage
from cluster.machine.stored.mailboxes.tables import TOPIC_PREFIX
from cluster.machine.stored.workflows.commands import (
    CancelWorkflow,
    MarkStep,
    RerunSteps,
    RetryWorkflow,
    SubmitWorkflow,
)
from cluster.machine.stored.workflows.tables import workflows
from cluster.state_memory.spilling import Spiller
from quorate.wire.parsing.encoded_attributes import CACHE_KEY_SUFFIX

SIZE = 60_000
LARGE = json.encode("x" * SIZE)
LARGE_ITEMS = json.encode([letter * SIZE for letter in "abcde"])
Commands = Iterator[c.Command]


def workflow(*steps: dict[str, Any]) -> SubmitWorkflow:
    named = [{"name": step["id"], "max_retries": 0, **step} for step in steps]
    return SubmitWorkflow("flow", plans(named))


def complete_next(state: State, output: bytes) -> Commands:
    job_id = min(state.tables.jobs)
    yield c.AssignJobs(1, [job_id])
    yield c.CompleteJobs(1, [job_id], [state.tables.jobs[job_id].attempt], [output])


def start_job(**group: Any) -> Commands:
    yield c.SubmitJobs([c.JobGroup(JobSpec("task"), [b"1"], **group)])
    yield c.AssignJobs(1, [1])


def step_result(state: State) -> Commands:
    reader = {"id": "c", "after": ["b"], "payload": {"$output": "a"}}
    yield workflow({"id": "a"}, {"id": "b", "after": ["a"]}, reader)
    yield from complete_next(state, LARGE)


def marked_step(state: State) -> Commands:
    yield workflow({"id": "a"}, {"id": "b", "after": ["a"], "payload": {"$output": "a"}})
    yield MarkStep(1, "a", output=LARGE)


def waiting_items(state: State, max_parallel: int = 1) -> Commands:
    yield workflow({"id": "a"}, {"id": "b", "each": "a", "max_parallel": max_parallel})
    yield from complete_next(state, LARGE_ITEMS)


def cancelled_items(state: State) -> Commands:
    yield from waiting_items(state, 3)
    yield CancelWorkflow(1)


def retried_items(state: State) -> Commands:
    yield from cancelled_items(state)
    yield RetryWorkflow(1)


def purged_items(state: State) -> Commands:
    yield from waiting_items(state)
    job_id = min(state.tables.jobs)
    yield c.AssignJobs(1, [job_id])
    yield c.FailJobs(1, [c.JobFailure(job_id, 1, "E", "broken", 0)])
    yield c.PurgeDead([job_id])


def results_for_undo(state: State) -> Commands:
    undo = {"name": "undo"}
    yield workflow({"id": "a", "undo": undo}, {"id": "b", "each": [1, 2], "undo": undo})
    for _ in range(2):
        yield from complete_next(state, LARGE)


def started_undo(state: State) -> Commands:
    yield from results_for_undo(state)
    yield CancelWorkflow(1)


def owed_teardown(state: State) -> Commands:
    teardown = {"id": "c", "after": ["b"], "teardown_of": ["a"], "payload": {"$output": "a"}}
    yield workflow({"id": "a"}, {"id": "b", "after": ["a"]}, teardown)
    yield from complete_next(state, LARGE)
    yield RerunSteps((1,), ("a",))


def cached_result(state: State) -> Commands:
    yield from start_job(unique_keys=["key" + CACHE_KEY_SUFFIX], unique_ttl_ms=3_600_000)
    yield c.CompleteJobs(1, [1], [1], [LARGE])


def answer(state: State) -> Commands:
    yield from start_job()
    yield AdvanceFunctions(1, [Await(1, 1, 1, Wait(1, b'"ask"'), Question("Why?", b"{}"))])
    yield AnswerQuestion(2, LARGE, "ann")


def published_state(state: State) -> Commands:
    yield from start_job()
    yield AdvanceFunctions(1, [Publish(1, 1, 1, "report", LARGE)])


def reply(state: State) -> Commands:
    yield from start_job()
    yield SendMessage(1, "default", "topic", b"1", expects_reply=True)
    yield AdvanceFunctions(1, [Await(1, 1, 1, Wait(1, b'"get"', 0, (TOPIC_PREFIX + "topic",)))])
    yield AdvanceFunctions(1, [Reply(1, 1, 2, 2, LARGE)])


def unread_message(state: State) -> Commands:
    yield from start_job()
    yield SendMessage(1, "default", "topic", LARGE)


def received_message(state: State) -> Commands:
    yield from unread_message(state)
    yield AdvanceFunctions(1, [Await(1, 1, 1, Wait(1, b'"get"', 0, (TOPIC_PREFIX + "topic",)))])


def message_received_at_once(state: State) -> Commands:
    yield from start_job()
    yield AdvanceFunctions(1, [Await(1, 1, 1, Wait(1, b'"get"', 0, (TOPIC_PREFIX + "topic",)))])
    yield SendMessage(1, "default", "topic", LARGE)


def message_of_ended_job(state: State) -> Commands:
    yield from unread_message(state)
    yield c.CompleteJobs(1, [1], [1], [b"1"])


def restarted_function(state: State) -> Commands:
    yield from start_job()
    yield AdvanceFunctions(1, [Renew(1, 1, 1, LARGE)])


class Replicas:
    """`state` spills after each entry, and `plain` never does."""

    def __init__(self, folder: Path) -> None:
        self.state, self.plain, self.spiller = State(), State(), Spiller(folder)
        self.spiller.set_budget(0)
        self.tell(iter((c.RaiseLevel(HIGHEST_LEVEL), c.RegisterWorker(WORKER))))

    def tell(self, commands: Commands) -> None:
        for command in commands:
            entry = c.encode_batch(c.Batch(1, 1_000, [command]))
            for state in (self.state, self.plain):
                apply(state, c.decode_batch(entry))
            self.spiller.spill_now(self.state, len(entry))
            invariants.check_invariants(self.state)
            assert [*snapshot.dump(self.state)] == [*snapshot.dump(self.plain)]


def memory_of(state: State) -> float:
    return sum(size.memory for size in run_to_end(measure_state(state)).by_kind.values())


@pytest.mark.in_ci
@pytest.mark.parametrize(
    "story",
    [
        *(step_result, marked_step, waiting_items, cancelled_items, retried_items, purged_items),
        *(results_for_undo, started_undo, owed_teardown, cached_result),
        *(answer, published_state, reply, restarted_function),
        *(unread_message, received_message, message_received_at_once, message_of_ended_job),
    ],
)
def test_a_large_value_leaves_the_memory(
    tmp_path: Path, story: Callable[[State], Commands]
) -> None:
    replicas = Replicas(tmp_path)
    allowed = memory_of(replicas.state) + SIZE / 2
    replicas.tell(story(replicas.plain))
    assert (memory_of(replicas.plain) > allowed) == (story is not cached_result)
    assert memory_of(replicas.state) < allowed
    loaded = snapshot.load(snapshot.dump(replicas.state), spill=replicas.spiller.spill_now)
    assert memory_of(loaded) < allowed
    while replicas.plain.tables.jobs and replicas.plain.tables.workflows:
        replicas.tell(complete_next(replicas.plain, b"1"))
    assert views.workflow(replicas.state, 1) == views.workflow(replicas.plain, 1)


@pytest.mark.parametrize(
    "story", [step_result, cancelled_items, retried_items, results_for_undo, owed_teardown]
)
def test_a_snapshot_restores_a_workflow_from_its_parts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, story: Callable[[State], Commands]
) -> None:
    monkeypatch.setattr(workflows, "RECORD_BYTES_TARGET", 0)
    replicas = Replicas(tmp_path)
    replicas.tell(story(replicas.plain))
    loaded = snapshot.load(snapshot.dump(replicas.state))
    invariants.check_invariants(loaded)
    assert loaded.tables.workflows.by_id == replicas.plain.tables.workflows.by_id


@pytest.mark.parametrize("items_bytes_max", [advancing.ITEMS_BYTES_MAX, 4_000])
def test_a_fan_out_reads_its_list_from_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, items_bytes_max: int
) -> None:
    monkeypatch.setattr(advancing, "READ_AT_ONCE", 2)
    monkeypatch.setattr(advancing, "ITEMS_BYTES_MAX", items_bytes_max)
    replicas, items = Replicas(tmp_path), [letter * 200 for letter in "abcde"]
    payload = {"item": {"$item": True}, "all": {"$output": "a"}}
    fan_out = {"id": "b", "each": "a", "after": ["first"], "max_parallel": 1, "payload": payload}
    replicas.tell(iter([workflow({"id": "a"}, {"id": "first"}, fan_out)]))
    for output in (json.encode(items), b"1"):
        replicas.tell(complete_next(replicas.plain, output))
    for item in items:
        (job_id,) = replicas.state.tables.jobs
        received = json.decode(bytes(replicas.state.tables.jobs[job_id].payload))
        assert received == {"item": item, "all": items}
        replicas.tell(complete_next(replicas.plain, b"1"))
