"""Simulates Raft under faults. `SEEDS=1000 pytest tests/sim` runs more seeds."""

import os
from unittest.mock import create_autospec

import pytest
from printed_runs import printed

from chaos.sim.raft.host import SimDisk
from chaos.sim.raft.world import Shape, run_seed
from cluster.consensus.snapshots.interim import InterimSnapshots
from cluster.raft_state import RaftState

SEEDS = int(os.environ.get("SEEDS", "4"))
SECONDS = 8.0


@pytest.mark.oracle
@pytest.mark.parametrize("seed", range(1, SEEDS + 1))
def test_raft_keeps_its_promises(seed: int) -> None:
    report = run_seed(seed, SECONDS)
    assert not report.failures, (
        f"{report.failures[:3]}; replay: python -m chaos.sim --world raft --seed {seed}"
        f" --seconds {SECONDS}"
    )


@pytest.mark.nightly
@pytest.mark.parametrize(
    "seed", [50000559, 50003663, 50004603, 50004733, 60003118, 60003154, 71000739]
)
def test_seeds_that_once_failed_pass(seed: int) -> None:
    assert not run_seed(seed, 6.0).failures


def test_a_stop_that_leaves_its_journal_unwritten_is_noticed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def close(disk: SimDisk) -> None:
        disk.abandon()
        disk.is_flushed = True

    shape = Shape(members=3, scripts=("orderly_end",))
    assert not run_seed(1, 4.0, shape=shape).failures
    monkeypatch.setattr(SimDisk, "close", close)
    reports = (run_seed(seed, 4.0, shape=shape) for seed in range(1, 10))
    assert any("which was durable" in "".join(report.failures) for report in reports)


def test_a_lost_disk_is_detected_and_replaced() -> None:
    """A7: the empty node that starts in its place must not count towards a quorum."""
    shape = Shape(members=3, spares=0, scripts=("lost_disk",))
    reports = [run_seed(seed, 4.0, shape=shape) for seed in range(1, 4)]
    assert [report.failures for report in reports] == [[], [], []]
    assert any("loses its disk" in line for report in reports for line in report.tail)


@pytest.mark.real
def test_a_seed_is_one_history() -> None:
    """This also holds in another process, whose hash seed orders sets differently."""
    first, other = run_seed(7, 4.0), run_seed(8, 4.0)
    assert first.digest != other.digest
    assert first.acknowledged + other.acknowledged > 20
    code = "from chaos.sim.raft.world import run_seed; print(run_seed(7, 4.0).digest)"
    assert printed(code) == first.digest


def test_raft_keeps_its_promises_with_interim_snapshots(monkeypatch: pytest.MonkeyPatch) -> None:
    shape = Shape(settings=(("replay_s", 0.0), ("staggers_snapshots", True)))
    # Applying takes no virtual time, so a snapshot must look free too.
    monkeypatch.setattr(InterimSnapshots, "note_written", lambda self, began_at: None)
    load = create_autospec(RaftState.load_interim, side_effect=RaftState.load_interim)
    monkeypatch.setattr(RaftState, "load_interim", load)
    for seed in range(10, 10 + SEEDS):  # Few of the first seeds restart from such a snapshot.
        assert not run_seed(seed, SECONDS, shape=shape).failures, seed
    assert load.called
