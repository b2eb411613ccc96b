"""How long the state machine keeps a mailbox, and from which feature level on."""

import pytest
from machine_undo import begun, tell

from cluster.machine import commands as c
from cluster.machine import snapshot
from cluster.machine.base.command_results import Rejected
from cluster.machine.feature_level_support import LEVEL_12
from cluster.machine.state import State
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.mailboxes.commands import SendMessage
from cluster.machine.stored.mailboxes.tables import ENDED_KEPT_MS

SUBMIT = c.SubmitJobs([c.JobGroup(JobSpec("chat"), [b"{}"] * 3)])
SEND = SendMessage(2, "default", "topic", b"1")


def test_a_message_is_refused_below_level_12() -> None:
    state = State()
    assert tell(state, c.RaiseLevel(LEVEL_12 - 1), SUBMIT, SEND)[-1] == Rejected.UNDECODABLE


@pytest.mark.parametrize("fails", [False, True])
def test_a_mailbox_is_deleted_three_days_after_its_job(fails: bool) -> None:
    state = begun()
    tell(state, SUBMIT, SEND)
    if fails:
        tell(state, c.AssignJobs(1, [2]), c.FailJobs(1, [c.JobFailure(2, 1, "E", "broke", 0)]))
        tell(state, later_ms=2 * ENDED_KEPT_MS)
        assert state.tables.mailboxes.by_job[2].unread, "a dead letter keeps its messages"
    tell(state, c.PurgeDead([2]) if fails else c.CancelJobs([1, 2, 3], "no more"))
    state = snapshot.load([b"".join(snapshot.dump(state))])
    assert tell(state, SEND, later_ms=ENDED_KEPT_MS - 1) == [Rejected.FINISHED]
    assert state.tables.mailboxes.by_job[2].unread
    tell(state, later_ms=2_000)
    assert not state.tables.mailboxes
    assert not state.tables.watched
