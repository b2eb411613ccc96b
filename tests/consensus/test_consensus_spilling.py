"""Tests that followers and restarts work when old log entries are spilled to scratch files."""

import random
import threading
from pathlib import Path

import pytest
from consensus_helpers import ListMachine, TestNode, running, until

from cluster.consensus.log import journal as spill_to_disk
from cluster.consensus.log.journal import Journal
from cluster.consensus.log.recovery import RecoveredLog
from cluster.consensus.read_only_views import applied_entries
from cluster.utils.scratch_files import ScratchFiles, SpilledBytes

ENTRIES = [random.Random(number).randbytes(1_000) for number in range(60)]


def spilled(node: TestNode) -> int:
    journal = node.consensus._journal
    assert journal is not None
    return sum(isinstance(entry[0], SpilledBytes) for entry in journal[:])


@pytest.mark.counts_work
@pytest.mark.real
async def test_a_slow_follower_and_a_restart_get_the_spilled_entries(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ListMachine, "has_state_on_disk", lambda _: True, raising=False)
    monkeypatch.setattr(spill_to_disk, "RESIDENT_BYTES", 3_000)
    monkeypatch.setattr(spill_to_disk, "STEP_BYTES", 1)
    monkeypatch.setattr(spill_to_disk, "READ_BYTES", 5_000)
    async with running(tmp_path, 3) as cluster:
        await cluster.commit(ENTRIES[0])
        await cluster.all_equal()
        for node in cluster.nodes:
            await node.consensus.snapshot_now()
        leader = await cluster.leader()
        slow = cluster.followers(leader)[0]
        await slow.consensus.stop()
        before = leader.consensus.applied_index
        await cluster.commit(*ENTRIES[1:])
        await until(lambda: spilled(leader) > 50)
        assert [bytes(e) for _, e in applied_entries(leader.consensus, before) or ()] == ENTRIES[1:]
        read = SpilledBytes.__bytes__

        def read_aside(command: SpilledBytes) -> bytes:
            assert threading.current_thread() is not threading.main_thread()
            return read(command)

        monkeypatch.setattr(SpilledBytes, "__bytes__", read_aside)
        await cluster.restart(cluster.nodes.index(slow))
        assert await cluster.all_equal() == ENTRIES
        leader.consensus.abort()
        again = await cluster.restart(cluster.nodes.index(leader), snapshot_journal_bytes=1_000)
        assert spilled(again) > 50
        assert await cluster.all_equal() == ENTRIES


def test_an_entry_that_was_replaced_during_the_write_is_not_brought_back(tmp_path: Path) -> None:
    journal = Journal(RecoveredLog(), 1)
    for index in (2, 3):
        journal.add(b"\0" + ENTRIES[index], index, 1)
    old = journal.old_entries(0)
    journal.deleteEntriesFrom(2)
    journal.add(b"\0" + ENTRIES[9], 3, 2)
    journal.note_spilled(old, ScratchFiles(tmp_path).write([entry[0] for entry in old]))
    assert [entry[0][1:] for entry in journal.entries(2, 1 << 20, 9)] == [ENTRIES[2], ENTRIES[9]]
    assert [entry[1] for entry in journal.old_entries(0)] == [3]
