"""The handover of unread messages in the state machine: snapshots, splits and failovers."""

import pytest
from machine_failover import copy_of
from machine_undo import begun, tell
from msgspec.structs import replace

from cluster.machine import commands as c
from cluster.machine.base.feature_levels import LEVEL_19
from cluster.machine.base.yielding_generators import run_to_end
from cluster.machine.feature_level_support import level_needed
from cluster.machine.reducers.nodes.ids_after_restore import failover_command
from cluster.machine.reducers.splits.cross_tenant_references import find_split_blockers
from cluster.machine.state import State
from cluster.machine.stored.durable.commands import (
    AdvanceFunctions,
    Await,
    GiveBack,
    Publish,
    Reply,
    Save,
)
from cluster.machine.stored.durable.rows import COMPLETED, Record, Wait
from cluster.machine.stored.jobs.rows import Callback, JobChanges, JobSpec, LinkedGroup
from cluster.machine.stored.mailboxes.commands import SendMessage
from cluster.machine.stored.mailboxes.rows import SendersJob
from cluster.machine.stored.mailboxes.tables import TOPIC_PREFIX
from cluster.recovery.stored_items import import_commands, stored_items
from cluster.recovery.tail import Tail
from tests.machine_driver import reloaded

GROUP = LinkedGroup(
    JobSpec("chat", "red.mail"), [b""], unique_keys=["ann"], on_conflict=c.ON_CONFLICT_REPLACE
)


def send(text: bytes, options: LinkedGroup = GROUP) -> SendMessage:
    """The message and its sender's job have the same payload."""
    groups = [replace(options, payloads=[text])]
    senders_job = SendersJob(options, text)
    return SendMessage(0, "red.mail", "t", text, groups=groups, senders_job=senders_job)


def receive(job_id: int, number: int = 1) -> AdvanceFunctions:
    wait = Wait(number, b'"%d"' % number, 0, (f"{TOPIC_PREFIX}t",))
    return AdvanceFunctions(1, [Await(job_id, 1, number, wait)])


def complete(job_id: int) -> c.CompleteJobs:
    return c.CompleteJobs(1, [job_id], [1])


def live(state: State) -> list[tuple[bytes, list[bytes]]]:
    """Returns the payload and the unread messages of each live job."""
    mailboxes = state.tables.mailboxes.by_job
    return [
        (bytes(job.payload), [bytes(each.payload) for each in mailboxes[job.id].unread.values()])
        for job in state.tables.jobs.values()
    ]


def test_a_senders_job_needs_level_19() -> None:
    assert level_needed(send(b"1")) == LEVEL_19
    assert level_needed(replace(send(b"1"), senders_job=None)) < LEVEL_19


@pytest.mark.parametrize("length", [1, 200_000])
def test_a_node_that_has_loaded_a_snapshot_hands_over(length: int) -> None:
    texts = [digit * length for digit in (b"1", b"2", b"3")]
    state = begun()
    tell(state, *map(send, texts), SendMessage(1, "red.mail", "t", b"0"))
    tell(state, c.AssignJobs(1, [1]), receive(1))
    state = reloaded(state)
    tell(state, complete(1))
    assert live(state) == [(texts[1], texts[1:])]
    assert [each.payload for each in state.tables.mailboxes.by_job[1].unread.values()] == [b"0"]


def test_received_messages_share_one_senders_job() -> None:
    state = begun()
    tell(state, *[send(b"1")] * 5, c.AssignJobs(1, [1]), *(receive(1, n) for n in range(1, 6)))
    assert len(state.tables.mailboxes.by_job[1].senders_jobs()) == 1


def test_the_message_of_a_cancelled_receive_is_handed_over_once() -> None:
    state = begun()
    tell(state, send(b"1"), send(b"2"), c.AssignJobs(1, [1]), receive(1), receive(1, 2))
    tell(state, AdvanceFunctions(1, [GiveBack(1, 1, 3, 3)]), complete(1))
    assert live(state) == [(b"2", [b"2"])]
    tell(state, c.AssignJobs(1, [4]), receive(4), AdvanceFunctions(1, [GiveBack(4, 1, 2, 3)]))
    tell(state, complete(4))
    assert live(state) == []


def test_a_message_does_not_leave_the_tenant_of_its_job() -> None:
    state = begun()
    tell(state, send(b"1"), send(b"2"), c.ChangeJob(1, JobChanges(queue="blue.mail")))
    tell(state, c.AssignJobs(1, [1]), receive(1), complete(1), later_ms=1_000)
    assert live(state) == []
    assert state.tables.mailboxes.by_job[1].unread


def test_a_senders_job_with_a_follow_up_in_another_tenant_blocks_a_split() -> None:
    state = begun()
    tell(state, send(b"1"))
    before = run_to_end(find_split_blockers(state, ["red"]))
    tell(state, send(b"2", replace(GROUP, on_success=Callback(JobSpec("after", "blue.mail")))))
    after = run_to_end(find_split_blockers(state, ["red"]))
    assert {*after} - {*before} == {"the job of a message to job 1"}


@pytest.mark.parametrize(
    ("is_replicated", "meanwhile", "expected"),
    [
        (False, "nothing", (b"2", [b"2", b"3"])),
        (False, "a newer job", (b"9", [b"2", b"3", b"9"])),
        (True, "nothing", (b"1", [b"2", b"3"])),
        (True, "the job completes", (b"2", [b"2", b"3"])),
    ],
)
def test_an_import_delivers_each_moved_message_once(
    is_replicated: bool, meanwhile: str, expected: tuple[bytes, list[bytes]]
) -> None:
    state = begun()
    beginning: list[c.Command] = [send(b"1"), c.AssignJobs(1, [1]), receive(1)]
    tell(state, *(beginning if is_replicated else ()))
    tail = Tail(copy_of(state))
    for command in (*(() if is_replicated else beginning), send(b"2"), complete(1), send(b"3")):
        tail.apply(c.Batch(state.epoch, tail.state.now_ms + 1, [command]))
    assert live(tail.state) == [(b"2", [b"2", b"3"])]
    if meanwhile == "the job completes":
        tell(state, complete(1))
    tell(state, failover_command(state, 0), later_ms=100)
    if meanwhile == "a newer job":
        tell(state, send(b"9"))
    for _ in range(2):
        for part in import_commands(tail, stored_items(tail, with_finished=False)):
            (result,) = tell(state, part)
            assert all(isinstance(each, int) for each in result.outcomes), result
        assert live(state) == [expected]


DECIMAL = '["Decimal"]'


def send_typed(text: bytes, options: LinkedGroup = GROUP) -> SendMessage:
    return replace(send(text, options), payload_types=DECIMAL)


def test_an_import_keeps_the_types_of_steps_messages_replies_and_state() -> None:
    state = begun()
    tail = Tail(copy_of(state))
    moves = [
        Save(1, 1, 2, Record(b'"s"', COMPLETED, b'"1"', types=DECIMAL)),
        Reply(1, 1, 3, 2, b'"1"', types=DECIMAL),
        Publish(1, 1, 4, "price", b'"1"', DECIMAL),
    ]
    commands: list[c.Command] = [send_typed(b'"1"'), send_typed(b'"2"'), c.AssignJobs(1, [1])]
    for command in *commands, receive(1), AdvanceFunctions(1, [*moves]):
        tail.apply(c.Batch(state.epoch, tail.state.now_ms + 1, [command]))
    tell(state, failover_command(state, 0), later_ms=100)
    tell(state, *import_commands(tail, stored_items(tail, with_finished=False)))
    mailbox = state.tables.mailboxes.by_job[1]
    assert [each.types for each in state.tables.functions.by_job[1].records] == [DECIMAL] * 2
    assert mailbox.unread[3].payload_types == DECIMAL
    assert mailbox.received[2].reply_types == DECIMAL
    assert mailbox.published["price"].payload_types == DECIMAL


def test_a_typed_message_is_not_handed_to_a_job_that_runs_on_an_old_worker() -> None:
    other = replace(GROUP, unique_keys=["bob"])
    for_other_key = replace(send_typed(b'"2"'), senders_job=SendersJob(other, b"2"))
    state = begun()
    tell(state, send(b"1"), for_other_key, send(b"3", other), c.AssignJobs(1, [1, 4]))
    tell(state, receive(1), complete(1))
    assert live(state) == [(b"3", [b"3"])]
    assert [*state.tables.mailboxes.by_job[1].unread] == [3]
