"""Lets a member leave its cluster and start a new one from its state, in the same data folder.

The new log is written into a subfolder first. Renaming that subfolder is the decision. Before it, a
restarted node is still a member of its old cluster. After it, every start completes the exchange.
The history and the other files of the data folder stay as they are.
"""

import shutil
from collections.abc import Iterable, Sequence
from pathlib import Path

from cluster.consensus.log.compacted_log_archive import ARCHIVE_FOLDER
from cluster.consensus.log.data_folder_lock_and_checks import (
    IDENTITY_FILE,
    JOURNAL_FOLDER,
    LOCK_FILE,
    SNAPSHOT_FOLDER,
)
from cluster.consensus.log.file_system_interface import OS_FILES
from cluster.consensus.public_types import ConsensusStartError

from .restored_data_folder import bootstrap, create_data_folder

DRAFT_FOLDER, SUCCESSOR_FOLDER = "successor.new", "successor"


def write_successor(
    data: Path,
    node_id: str,
    members: Sequence[str],
    secret: str | None,
    *,
    index: int,
    term: int,
    origin: bytes,
    chunks: Iterable[bytes],
) -> None:
    """Write the snapshot and empty journal of a new cluster into a subfolder, for the node to
    switch to at its next start. The arguments are those of `bootstrap`. Raises ConsensusStartError
    or OSError.
    """
    draft = data / DRAFT_FOLDER
    _remove(draft)
    with create_data_folder(draft, node_id) as folder:
        bootstrap(
            folder, node_id, members, secret, index=index, term=term, origin=origin, chunks=chunks
        )
    draft.rename(data / SUCCESSOR_FOLDER)
    OS_FILES.sync_folder(data)


def adopt_successor(data: Path) -> None:
    """Replace the node's log with the new cluster's, if `write_successor` has written one. Call
    this before the node opens its log. Raises ConsensusStartError or OSError.
    """
    successor = data / SUCCESSOR_FOLDER
    if not successor.is_dir():
        return
    try:
        lock = OS_FILES.lock(data / LOCK_FILE)
    except BlockingIOError:
        raise ConsensusStartError(
            f"data folder {data} is in use by another process; stop that node or choose another "
            "folder"
        ) from None
    try:
        _remove(data / ARCHIVE_FOLDER)  # It holds the old cluster's log.
        for name in (JOURNAL_FOLDER, SNAPSHOT_FOLDER, IDENTITY_FILE):
            if (successor / name).exists():
                _remove(data / name)
                (successor / name).rename(data / name)
                OS_FILES.sync_folder(data)
                OS_FILES.sync_folder(successor)
        _remove(successor)
        OS_FILES.sync_folder(data)
    finally:
        OS_FILES.unlock(lock)


def _remove(path: Path) -> None:
    if path.is_dir():
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)
