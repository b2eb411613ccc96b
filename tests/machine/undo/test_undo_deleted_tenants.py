"""An undo brings back nothing of a deleted tenant, whoever owns the entry."""

import pytest
from machine_replicas import dump
from machine_undo import begun, opened, tell, undo_all

from cluster.machine import commands as c
from cluster.machine.base.command_results import Rejected
from cluster.machine.feature_level_support import LEVEL_11
from cluster.machine.state import State
from cluster.machine.stored.jobs.rows import Callback, JobSpec, LinkedGroup
from cluster.machine.stored.tenants.commands import DropTenant

GREEN, OTHERS = JobSpec("work", "green.mail"), JobSpec("work", "greenhouse.mail")
PRIVATE = b'"private"'


def submit(state: State, spec: JobSpec, count: int) -> list[int]:
    payload, first = PRIVATE if spec is GREEN else b"1", state.next_job_id
    tell(state, c.SubmitJobs([c.JobGroup(spec, [payload] * count)]))
    return [*range(first, first + count)]


def fail(state: State, ids: list[int]) -> None:
    failures = [c.JobFailure(job_id, 1, "E", "broke", 0) for job_id in ids]
    tell(state, c.AssignJobs(1, ids), c.FailJobs(1, failures))


def not_restored(state: State, undo_id: int) -> dict[int, int]:
    pages = state.tables.undo_log.pages[undo_id].values()
    return {i: code for page in pages if page.kind == "left" for i, code in page.codes().items()}


@pytest.mark.parametrize("count", [1, 40])
@pytest.mark.parametrize("others_count", [0, 1, 40])
@pytest.mark.parametrize("action", ["cancel", "purge", "replay"])
def test_only_the_jobs_of_other_tenants_come_back(
    action: str, count: int, others_count: int
) -> None:
    state = begun()
    green = submit(state, GREEN, count)
    others = submit(state, OTHERS, others_count) if others_count else []
    if action != "cancel":
        fail(state, green + others)
    undo_id = opened(state)
    if action == "cancel":
        tell(state, c.CancelJobs(green + others, "", undo_id))
    elif action == "purge":
        tell(state, c.PurgeDead(green + others, undo_id))
    else:
        tell(state, c.RetryJobs(green + others, undo_id=undo_id), c.CancelJobs(green))
    assert PRIVATE in dump(state)
    tell(state, DropTenant("green"))
    assert PRIVATE not in dump(state)
    assert undo_all(state, undo_id) == dict.fromkeys(others, 0)
    assert not_restored(state, undo_id) == dict.fromkeys(green, Rejected.TENANT_DELETED)
    table = state.tables.jobs if action == "cancel" else state.tables.dead
    assert [i for i in green + others if i in table] == others
    entry = state.tables.undo_log.entries[undo_id]
    assert (entry.undone, entry.left) == (others_count, count)


def test_a_mixed_page_keeps_the_follow_ups_of_others_only() -> None:
    state = begun()
    groups = [
        LinkedGroup(spec, [b"1"], on_success=Callback(spec, b'{"to":%b,' % text))
        for spec, text in ((GREEN, PRIVATE), (OTHERS, b'"public"'))
    ]
    tell(state, c.SubmitLinked(groups))
    undo_id = opened(state)
    tell(state, c.CancelJobs([1, 2], "", undo_id), DropTenant("green"))
    assert PRIVATE not in dump(state)
    assert undo_all(state, undo_id) == {2: 0}
    assert state.tables.callbacks.find(2) is not None


def test_a_follow_up_stays_if_the_job_that_caused_it_cannot_come_back() -> None:
    state = begun()
    tell(state, c.SubmitLinked([LinkedGroup(GREEN, [b"1"], on_failure=Callback(OTHERS))]))
    undo_id = opened(state)
    tell(state, c.CancelJobs([1], "", undo_id), DropTenant("green"))
    assert undo_all(state, undo_id) == {}
    assert len(state.tables.jobs) == 1


@pytest.mark.parametrize("names", [["green.s"], ["green.s", "greenhouse.s"]])
def test_a_schedule_stays_deleted(names: list[str]) -> None:
    state = begun()
    undo_id = opened(state)
    for name, spec in zip(names, (GREEN, OTHERS), strict=False):
        tell(state, c.PutSchedule(name, spec, b"1", "", 60_000, 1 << 40))
        tell(state, c.DeleteSchedule(name, 0, undo_id))
    tell(state, DropTenant("green"))
    undo_all(state, undo_id)
    assert [*state.tables.schedules] == names[1:]
    assert (undo_id in state.tables.undo_log.entries) == (len(names) > 1)


def test_logs_of_earlier_releases_replay_as_before() -> None:
    state = State()
    tell(state, c.RaiseLevel(LEVEL_11))
    (job_id,), undo_id = submit(state, GREEN, 1), opened(state)
    tell(state, c.CancelJobs([job_id], "", undo_id), DropTenant("green"))
    assert undo_all(state, undo_id) == {job_id: 0}
