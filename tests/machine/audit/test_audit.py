"""Tests the audit trail: a hash chain of who changed what, which is the same on every node."""

from typing import Any

import msgspec
import pytest
from machine_replicas import dump

from cluster.machine import commands as c
from cluster.machine import snapshot
from cluster.machine.base.command_results import DONE, PerJobCodes, Rejected
from cluster.machine.feature_level_support import LEVEL_6, LEVEL_9, LEVEL_10, LEVEL_11
from cluster.machine.state import State
from cluster.machine.stored.access.commands import AddKey
from cluster.machine.stored.access.rows import Key
from cluster.machine.stored.audit import tables as audit_tables
from cluster.machine.stored.audit.commands import NoteAct, Signed
from cluster.machine.stored.audit.rows import Entry
from cluster.machine.stored.audit.tables import Audit, AuditShares, signature_tenant
from cluster.machine.stored.jobs.rows import JobSpec
from tests.machine_driver import tell


def by_ann(command: Any) -> Signed:
    return Signed("ann", msgspec.msgpack.encode(command))


def raised() -> State:
    state = State()
    tell(state, c.RaiseLevel(LEVEL_6))
    return state


def newest(state: State) -> Entry:
    return state.tables.audit.newest(0, 1)[0]


def test_an_entry_says_what_was_before_and_after() -> None:
    state = raised()
    assert tell(state, by_ann(c.SetControl("queue", "q", True, "disk full"))) == [DONE]
    entry = newest(state)
    assert (entry.number, entry.by, entry.action, entry.target) == (1, "ann", "change", "queue q")
    assert (entry.before, entry.at_ms) == (b"null", state.now_ms)
    assert msgspec.json.decode(entry.after)["note"] == "disk full"
    tell(state, by_ann(c.SetControl("queue", "q", False)))
    assert newest(state).before == entry.after
    assert newest(state).after == b"null"


@pytest.mark.parametrize(
    "said",
    [
        {"weight": 2}, {"fair_by": "customer"}, {"paused": True}, {"aging_ms": 5},
        {"by_deadline": True}, {"sticky_by": "customer"}, {"probe_ms": 5},
    ],
)  # fmt: skip
@pytest.mark.parametrize("level", [LEVEL_10, LEVEL_11])
def test_an_entry_shows_every_field_of_a_limit(said: dict[str, Any], level: int) -> None:
    state = raised()
    tell(state, c.RaiseLevel(level), c.SetLimit("key", "customer", concurrency=5))
    tell(state, by_ann(c.SetLimit("key", "customer", **said)))
    assert (newest(state).before != newest(state).after) == (level >= LEVEL_11)


def test_a_schedules_entry_has_its_generated_id_and_omits_its_payload() -> None:
    state = raised()
    tell(state, by_ann(c.PutSchedule("", JobSpec("mail"), b'"secret"', "* * * * *", 0, 99_000)))
    entry = newest(state)
    (schedule_id,) = state.tables.schedules
    assert entry.target == f"schedule {schedule_id}"
    assert b"secret" not in entry.after


def test_rejected_and_unsignable_commands_leave_no_entry() -> None:
    state = raised()
    tell(state, c.SubmitJobs([c.JobGroup(JobSpec("t"), [b"1", b"2"])]))
    refused = [
        c.DeleteCalendar("none"),
        c.CancelJobs([9]),
        c.DrainWorker(4),
        AddKey(Key("k", b"x" * 32, "viewer")),
    ]
    assert tell(state, *map(by_ann, refused)) == [
        Rejected.UNKNOWN_CALENDAR, PerJobCodes([Rejected.UNKNOWN_JOB]), Rejected.UNKNOWN_WORKER,
        Rejected.UNKNOWN_KEY,
    ]  # fmt: skip
    for foreign in (c.CompleteJobs(0, [1], [1]), by_ann(c.CancelJobs([1]))):
        assert tell(state, by_ann(foreign)) == [Rejected.UNDECODABLE]
    assert tell(state, Signed("ann", b"\xc1")) == [Rejected.UNDECODABLE]
    assert len(state.tables.audit) == 0
    tell(state, by_ann(c.CancelJobs([1, 9, 2])))
    assert (newest(state).target, newest(state).after) == ("jobs 1, 2", b'{"jobs":2}')


def test_each_tenant_keeps_its_newest_entries_whatever_others_do(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(audit_tables, "ENTRIES_MAX", 3)
    monkeypatch.setattr(audit_tables, "SHARES_MAX", 4)
    state = State()
    tell(state, c.RaiseLevel(LEVEL_9))
    tell(state, *(NoteAct(by, "act", "") for by in ("ann (k1)", "bob (blue.k2)")))
    tell(state, *(NoteAct("red. (x) (red.k3)", "act", f"{n}") for n in range(9)))
    again = snapshot.load([dump(state)])
    for each in (state, again):
        kept = [(signature_tenant(e.by), e.target) for e in each.tables[AuditShares].rows()]
        assert kept == [("", ""), ("blue", ""), ("red", "4"), ("red", "5")]
        assert [e.target for e in each.tables.audit.rows()] == ["6", "7", "8"]


def test_an_entry_records_how_many_jobs_the_whole_request_named() -> None:
    state = raised()
    tell(state, c.SubmitJobs([c.JobGroup(JobSpec("t"), [b"1", b"2"])]))
    cancel = msgspec.msgpack.encode(c.CancelJobs([1, 2]))
    tell(state, Signed("ann", cancel, 40_000))
    assert newest(state).after == b'{"asked":40000,"jobs":2}'


def test_the_chain_continues_after_trimming_and_reveals_tampering(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(audit_tables, "ENTRIES_MAX", 3)
    state = raised()
    tell(state, *(NoteAct("ann", "hand over", f"n{n}") for n in range(5)))
    again = snapshot.load([dump(state)])
    entries = [*again.tables.audit.rows()]
    assert [entry.number for entry in entries] == [3, 4, 5]
    assert entries == [*state.tables.audit.rows()]
    tell(again, NoteAct("bob", "hand over"))
    assert newest(again).number == 6
    for wrong in (
        [entries[0], entries[2]],
        [entries[0], msgspec.structs.replace(entries[1], by="bob"), entries[2]],
    ):
        table = Audit()
        table.load(wrong)
        with pytest.raises(AssertionError, match="an entry"):
            table.check()
