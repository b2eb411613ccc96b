"""Tests that the history records all finished jobs, and all schedule events except launches."""

import asyncio
from typing import Any, cast
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest
from actor_rig import Rig, virtual

from cluster.actors.history.recorder import HistoryRecorder
from cluster.history import History, HistoryError, ScheduleEventRecord
from cluster.machine import views
from cluster.machine.base.command_results import CreatedId, PerJobCodes
from cluster.machine.base.feature_levels import LEVEL_15
from cluster.machine.commands import (
    CancelJobs,
    JobGroup,
    PauseSchedule,
    PutSchedule,
    SubmitJobs,
    TriggerSchedule,
)
from cluster.machine.effects import UNDONE_ERROR_TYPE, Finished
from cluster.machine.feature_level_support import HIGHEST_LEVEL
from cluster.machine.stored.audit.commands import Signed
from cluster.machine.stored.erasures.rows import Erasure
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.limits.commands import SetLimit
from cluster.machine.stored.tenants.commands import DropTenant
from cluster.machine.stored.undo.commands import BeginUndo, Undo


class Recorder:
    """A history that keeps what it was given."""

    last_known_erasure = 0

    def __init__(self) -> None:
        self.finished: list[Finished] = []
        self.events: list[ScheduleEventRecord] = []
        self.hidden: list[tuple[str, int]] = []
        self.erased: list[tuple[str, int]] = []

    def add(self, index: int, finished: list[Finished]) -> None:
        assert finished, "there is nothing to write"
        self.finished += finished

    def add_schedule_events(self, index: int, events: list[ScheduleEventRecord]) -> None:
        assert events, "there is nothing to write"
        self.events += events

    def hide(self, index: int, tenant: str, until_ms: int) -> None:
        self.hidden.append((tenant, until_ms))

    async def erase(self, index: int, tenant: str, until_ms: int) -> None:
        assert (tenant, until_ms) in self.hidden, "it can be read until it is erased"
        self.erased.append((tenant, until_ms))

    def hide_erased(self, index: int, rows: list[Erasure]) -> list[Erasure]:
        self.hidden += [(row.tenant, row.at_ms) for row in rows]
        return rows

    async def delete_erased(self, index: int, rows: list[Erasure], evicted_to: int) -> None:
        for row in rows:
            await self.erase(index, row.tenant, row.at_ms)

    def skip_to(self, index: int, until_ms: int) -> None: ...

    async def flushed(self, index: int) -> None:
        return None


@pytest.mark.parametrize("peers", [[], ["n2"]])
async def test_jobs_that_were_left_out_are_fetched_if_there_are_peers(peers: list[str]) -> None:
    raft, history = Mock(), Mock(flushed=AsyncMock(side_effect=HistoryError))
    raft.consensus.peers.return_value = peers
    HistoryRecorder(raft, history)
    (gate,) = raft.before_truncation.call_args.args
    with pytest.raises(HistoryError):
        await gate(1)
    assert history.fetch_dropped.called == bool(peers)


@virtual
async def test_jobs_and_events_of_schedules_are_written_once_each() -> None:
    rig, history = Rig(), Recorder()
    HistoryRecorder(rig.raft, cast(History, history))
    await rig.lead([])
    put = PutSchedule("s", JobSpec("work"), b"null", "", 60_000, 1 << 50)
    for command in (
        put,
        TriggerSchedule("s"),
        TriggerSchedule("s", overlap="skip"),
        PauseSchedule("s", "holidays"),
        CancelJobs([1]),
    ):
        await rig.proposer.propose(cast(Any, command))
    assert [each.job.id for each in history.finished] == [1]
    told = [(each.kind, each.reason) for each in history.events]
    assert told == [("skipped", "overlap"), ("paused", "holidays")]
    numbers = [each.seq for each in history.events]
    assert numbers == sorted(set(numbers))


@virtual
async def test_a_job_restored_and_cancelled_in_one_entry_has_every_outcome_recorded() -> None:
    rig, history = Rig(), Recorder()
    HistoryRecorder(rig.raft, cast(History, history))
    await rig.lead([])
    await rig.proposer.propose(SubmitJobs([JobGroup(JobSpec("work"), [b"1", b"2"])]))
    undo = await rig.proposer.propose(BeginUndo("cancel"))
    assert isinstance(undo, CreatedId)
    await rig.proposer.propose(CancelJobs([1, 2], "", undo.number))
    commands = Undo(undo.number, 0), CancelJobs([1])
    _, again = await asyncio.gather(*map(rig.proposer.propose, commands))
    assert again == PerJobCodes([0])
    told = [(each.job.id, each.error_type) for each in history.finished]
    assert told == [
        (1, "cancelled"),
        (2, "cancelled"),
        (1, UNDONE_ERROR_TYPE),
        (1, "cancelled"),
        (2, UNDONE_ERROR_TYPE),
    ]


@pytest.mark.parametrize("level", [LEVEL_15, HIGHEST_LEVEL])
@virtual
async def test_a_deleted_tenant_is_also_erased_on_a_node_that_restores_a_snapshot(
    level: int,
) -> None:
    """A deletion that is replayed at level 15 leaves only an audit entry, and no erasure."""
    rig, history, other = Rig(), Recorder(), Recorder()
    HistoryRecorder(rig.raft, cast(History, history))
    await rig.lead([])
    rig.raft.state.level = level
    for command in (DropTenant("red"), SetLimit("queue", "mail", concurrency=1)):
        signed = Signed("ann (1)", msgspec.msgpack.encode(command))
        await rig.proposer.propose(cast(Any, signed))
    await asyncio.sleep(0)
    (entry,) = [each for each in views.audit(rig.raft.state).rows() if each.action == "delete"]
    assert history.erased == [("red", entry.at_ms)]
    HistoryRecorder(rig.raft, cast(History, other))  # of a node that was away
    rig.raft.restore(list(rig.raft.snapshot()))
    await asyncio.sleep(1)
    assert other.erased == history.erased == [("red", entry.at_ms)]
