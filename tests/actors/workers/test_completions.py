"""Tests that queued completions share a command, and that each worker gets its own result."""

import asyncio

import pytest
from actor_rig import Rig, virtual

from cluster.actors.errors import NotLeader, OutcomeUnknown, Overloaded
from cluster.actors.workers import completion_merging as completions_module
from cluster.actors.workers.completion_merging import CompletionReport
from cluster.consensus import Role
from cluster.machine.base.command_results import Rejected
from cluster.machine.commands import CompleteJobs, CompleteMany


async def leading(workers: int, rig: Rig | None = None) -> Rig:
    """Returns a leader on which worker 1 runs job 1, worker 2 runs job 2, and so on."""
    rig = rig or Rig()
    await rig.lead([rig.dispatcher])
    for _ in range(workers):
        await rig.submit()
        await rig.worker(1)
        await asyncio.sleep(0.01)
    return rig


async def busy(workers: int, rig: Rig | None = None) -> Rig:
    """Returns a leader whose in-flight window is full, so that new completions must wait."""
    rig = await leading(workers, rig)
    await rig.stall()
    return rig


def complete(rig: Rig, worker_id: int, *job_ids: int, text: str = "") -> asyncio.Task[list[int]]:
    count = len(job_ids)
    outputs: list[bytes | None] | None = [text.encode()] * count if text else None
    logs: list[str | None] | None = [text] * count if text else None
    work = rig.registry.complete(worker_id, list(job_ids), [1] * count, outputs, logs)
    return asyncio.ensure_future(work)


@virtual
async def test_a_single_completion_uses_the_plain_command() -> None:
    rig = await leading(1)
    assert await complete(rig, 1, 1) == []
    assert rig.log.commands()[-1] == CompleteJobs(1, [1], [1])


@virtual
async def test_waiting_completions_share_a_command_and_get_their_own_results() -> None:
    rig = await busy(3)
    first = complete(rig, 1, 1, 7)
    second = complete(rig, 2, 2, text="2")
    stranger = complete(rig, 3, 2)
    await asyncio.sleep(0)
    rig.log.release()
    await asyncio.sleep(0.1)
    assert [task.result() for task in (first, second, stranger)] == [[7], [], [2]]
    assert rig.log.commands()[-1] == CompleteMany(
        [1, 2, 3], [2, 1, 1], [1, 7, 2, 2], [1] * 4,
        [None, None, b"2", None], [None, None, "2", None],
    )  # fmt: skip
    assert rig.raft.state.totals.completed == 2


@virtual
async def test_a_command_does_not_grow_without_bound(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(completions_module, "MERGED_JOBS_MAX", 2)
    rig = await busy(3)
    tasks = [complete(rig, n, n) for n in (1, 2, 3)]
    await asyncio.sleep(0)
    rig.log.release()
    assert [await task for task in tasks] == [[], [], []]
    assert rig.log.commands()[-2:] == [
        CompleteMany([1, 2], [1, 1], [1, 2], [1, 1]),
        CompleteJobs(3, [3], [1]),
    ]


@virtual
async def test_outputs_that_wait_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(completions_module, "MERGED_BYTES_MAX", 10)
    monkeypatch.setattr(completions_module, "WAITING_BYTES_MAX", 15)
    rig = await busy(3)
    taken = [complete(rig, n, n, text="12345") for n in (1, 2)]
    await asyncio.sleep(0)
    with pytest.raises(Overloaded):
        await complete(rig, 3, 3)
    rig.log.release()
    assert [await task for task in taken] == [[], []]
    assert rig.registry.completions.waiting_bytes == 0
    assert await complete(rig, 3, 3) == []


@virtual
async def test_a_command_that_is_refused_as_a_whole_is_taken_apart(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """This way one bad result does not fail the others."""
    rig = await busy(2)
    tasks = [complete(rig, 1, 1), complete(rig, 2, 2)]
    await asyncio.sleep(0)
    gathered = rig.registry.completions._open_merged
    assert gathered is not None
    rig.log.commit(1)
    await asyncio.sleep(0)
    rig.log.pending.pop()  # as if the entry could not be decoded
    gathered.on_applied(Rejected.UNDECODABLE)
    rig.log.release()
    await asyncio.sleep(0.1)
    assert [await task for task in tasks] == [[], []]
    assert rig.log.commands()[-2:] == [CompleteJobs(1, [1], [1]), CompleteJobs(2, [2], [1])]


@virtual
async def test_all_waiting_completions_fail_when_leadership_ends() -> None:
    rig = await busy(2)
    tasks = [complete(rig, 1, 1), complete(rig, 2, 2)]
    await asyncio.sleep(0)
    rig.log.become(Role.FOLLOWER)
    for task in tasks:
        with pytest.raises(NotLeader):
            await task
    with pytest.raises(NotLeader):
        await complete(rig, 1, 1)


@virtual
async def test_all_merged_completions_get_an_unknown_outcome() -> None:
    rig = await leading(2)
    rig.log.held = True
    tasks = [complete(rig, 1, 1), complete(rig, 2, 2)]
    await asyncio.sleep(0.01)
    rig.log.lose(committed=True)
    for task in tasks:
        with pytest.raises(OutcomeUnknown):
            await task


@virtual
async def test_a_cancelled_caller_does_not_affect_the_others() -> None:
    rig = await busy(2)
    patient, hasty = complete(rig, 1, 1), complete(rig, 2, 2)
    await asyncio.sleep(0)
    hasty.cancel()
    rig.log.release()
    assert await patient == []


@virtual
async def test_a_report_that_cannot_be_applied_gets_an_error() -> None:
    rig = await leading(1)
    told: list[Exception] = []

    class Teller:
        def on_applied(self, refused: list[int]) -> None:
            raise AssertionError(refused)

        def on_failed(self, error: Exception) -> None:
            told.append(error)

    report = CompletionReport(1, [1], [1], None, None, Teller())
    report.deliver_result(Rejected.INTERNAL)
    rig.log.refusing = True
    rig.registry.completions.propose_separately([report])
    await asyncio.sleep(0.01)
    rig.log.become(Role.FOLLOWER)
    rig.registry.completions.propose_separately([report])
    assert [type(error) for error in told] == [Overloaded, NotLeader, NotLeader]
