"""Builds backups and archived log of a small state for tests."""

from io import BytesIO
from pathlib import Path

from cluster.backup import Manifest
from cluster.backup.log_archive import LogArchiveWriter, ReplayTarget, replay
from cluster.backup.manifest import STATE
from cluster.backup.tar_format import size_and_checksum, stream_tar
from cluster.consensus.members.member_list import initial_members
from cluster.consensus.snapshots.file import write_snapshot_file
from cluster.machine import snapshot
from cluster.machine.apply import apply
from cluster.machine.commands import (
    AssignJobs,
    Batch,
    JobGroup,
    RegisterWorker,
    SubmitJobs,
    encode_batch,
)
from cluster.machine.state import State
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.workers.rows import WorkerSpec

CLUSTER = b"c" * 16

NODE_A, NODE_B = "a" * 16, "b" * 16
FLAGS = ["--listen", "127.0.0.1:7101", "--http", "127.0.0.1:8101"]


def batches(count: int) -> list[Batch]:
    """Returns one batch per second, each with three jobs. The first also starts two on a worker."""
    worker = WorkerSpec("w", 8, ("default",), ("task",))
    group = JobGroup(JobSpec("task", max_retries=1), [b"x", b"y", b"z"])
    first = [RegisterWorker(worker), SubmitJobs([group]), AssignJobs(1, [1, 2])]
    return [
        Batch(3, 1_000 * n, first if n == 1 else [SubmitJobs([group])]) for n in range(1, count + 1)
    ]


def replayed(count: int) -> State:
    state = State()
    for batch in batches(count):
        apply(state, batch)
    return state


def keep(folder: Path, writer: str, first: int, last: int) -> None:
    """Archives batches `first` to `last`. Batch n has log index 10n, as if others lay between."""
    state, log = State(), LogArchiveWriter(folder, writer)
    for number, batch in enumerate(batches(last), 1):
        apply(state, batch)
        if number >= first:
            log.append([(10 * number, state.digest, encode_batch(batch))])
    log.close()


def write_backup(path: Path, state: State, index: int, term: int = 3) -> None:
    snap = BytesIO()
    write_snapshot_file(
        snap,
        cluster=CLUSTER,
        index=index,
        term=term,
        members=initial_members(["127.0.0.1:7001"]),
        chunks=snapshot.dump(state),
    )
    snap.seek(0)
    manifest = Manifest(
        cluster_id=CLUSTER.hex(), node_id="127.0.0.1:7001", release="1", index=index, term=term,
        created_ms=1_000, jobs=len(state.tables.jobs), dead_letters=0, schedules=0,
        has_history=False, parts={STATE: size_and_checksum(snap)},
    )  # fmt: skip
    path.write_bytes(b"".join(stream_tar(manifest, {STATE: snap})))


def replayed_to(state: State, index: int, target: ReplayTarget) -> tuple[int, int]:
    """Replays the log, and returns the number of applied entries and the index of the last one."""
    steps = [step.position for step in replay(state, index, target)]
    return len(steps), steps[-1] if steps else index
