"""Keeps data that a node derives from the log in a file beside its newest snapshot.

A start does not replay the entries that the snapshot covers, and reads this file instead. The file
has the format of a snapshot, stays on its node, and is optional: no failure here fails a snapshot.
"""

import contextlib
import logging
from collections.abc import Callable

from cluster.consensus.io_interfaces import RaftHost
from cluster.consensus.members.member_list import MemberList
from cluster.consensus.public_types import DerivesFromLog, ReplicatedMachine

from .file import SnapshotFile
from .store import SnapshotStore

logger = logging.getLogger("quorate.consensus.snapshotter")

PREFIX = "derived-"


def _file_beside(store: SnapshotStore, snapshot: SnapshotFile) -> SnapshotFile:
    return SnapshotFile(store.folder / f"{PREFIX}{snapshot.index}", snapshot.index, snapshot.term)


def write_with_derived_data(
    machine: ReplicatedMachine,
    store: SnapshotStore,
    target: SnapshotFile,
    members: MemberList,
    keep_going: Callable[[], bool],
) -> None:
    """Write both files in the snapshot's child process, so that they describe the same entry."""
    data = machine.lasting_data() if isinstance(machine, DerivesFromLog) else b""
    store.write(target, members, machine.snapshot, keep_going)
    if data:
        with contextlib.suppress(OSError):  # The next start reports an incomplete file.
            store.write(_file_beside(store, target), members, lambda: iter([data]), keep_going)


def remove_derived_data(store: SnapshotStore, *, but: SnapshotFile | None) -> None:
    kept = "" if but is None else _file_beside(store, but).path.name
    with contextlib.suppress(OSError):
        for name in store.storage.list_names(store.folder):
            if name.startswith(PREFIX) and name != kept:
                store.storage.remove(store.folder / name)


async def restore_derived_data(
    machine: ReplicatedMachine, store: SnapshotStore, host: RaftHost, snapshot: SnapshotFile
) -> None:
    file = _file_beside(store, snapshot)
    if not isinstance(machine, DerivesFromLog):
        return
    try:
        if file.path.name in store.storage.list_names(store.folder):
            machine.restore_lasting_data(await host.offload(lambda: b"".join(store.read(file))))
    except (ValueError, OSError) as error:
        logger.warning("alerts count from zero again, because %s is unusable: %s", file.path, error)
