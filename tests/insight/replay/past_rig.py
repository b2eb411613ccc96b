"""The log of a small cluster in which people do things, beside a backup of its beginning."""

from collections.abc import Sequence
from pathlib import Path

import msgspec

from cluster.backup.log_archive import LogArchiveWriter
from cluster.machine.apply import apply
from cluster.machine.commands import (
    Batch,
    JobGroup,
    RegisterWorker,
    SetLimit,
    SubmitJobs,
    encode_batch,
)
from cluster.machine.feature_level_support import LEVEL_10
from cluster.machine.state import State
from cluster.machine.stored.audit.commands import Signed
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.workers.rows import WorkerSpec
from tests.backup.backup_rig import write_backup

START_MS = 1_764_597_600_000  # 2025-12-01T14:00:00Z
SECOND_MS = 1_000


def signed(by: str, command: object) -> Signed:
    return Signed(f"{by} (0123)", msgspec.msgpack.encode(command))


def limited(by: str, concurrency: int) -> Signed:
    return signed(by, SetLimit("queue", "mail", concurrency=concurrency))


def submitted(jobs: int, by: str = "bob") -> SubmitJobs:
    spec = JobSpec("send", "mail", tags=(f"\x1eby={by} (0123)",))
    return SubmitJobs([JobGroup(spec, [b"1"] * jobs)])


def keep(folder: Path, told: Sequence[tuple[int, object]], backups: Sequence[int] = (0,)) -> State:
    """Entries by the second at which each command was given. `backups` are taken before the entries
    at these positions; returns the last state."""
    folder.mkdir(exist_ok=True)
    state, log = State(), LogArchiveWriter(folder)
    state.level = LEVEL_10
    worker = RegisterWorker(WorkerSpec("w", 4, ("mail",), ("send",)))
    apply(state, Batch(1, START_MS, [worker]))
    for position, (second, command) in enumerate(told):
        if position in backups:
            path = folder / f"full-{position + 1:020d}-{state.now_ms:014d}.tar"
            write_backup(path, state, position + 1)
        commands = command if isinstance(command, list) else [command]
        batch = Batch(1, START_MS + second * SECOND_MS, commands)
        apply(state, batch)
        log.append([(position + 2, state.digest, encode_batch(batch))])
    log.close()
    return state
