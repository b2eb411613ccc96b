"""Creates the data folder of a node whose cluster starts from a restored state.

All initial members get the same snapshot, so any majority of them elects a leader that has it. The
cluster id is new, which keeps out nodes of the old cluster and nodes started empty by mistake.
"""

import contextlib
import hashlib
import os
import shutil
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

from msgspec.structs import replace

from cluster.consensus.log.data_folder_lock_and_checks import UNFINISHED_FILE, DataFolder
from cluster.consensus.log.file_system_interface import OS_FILES, BufferedWriter
from cluster.consensus.log.journal import Journal
from cluster.consensus.log.recovery import read_journal, truncate_and_sync
from cluster.consensus.log.segments import SegmentFiles
from cluster.consensus.members.data_folder_identity import (
    cluster_id_of,
    derive_handshake_key,
    new_identity,
)
from cluster.consensus.members.member_list import MemberList, initial_members
from cluster.consensus.members.regions_and_generations import (
    FailoverRecord,
    RegionLayout,
    generation_of,
)
from cluster.consensus.network.listener import split_address
from cluster.consensus.public_types import ConsensusStartError
from cluster.consensus.pysyncobj_safety_guards import ALL_ON

from .file import write_snapshot_file
from .store import TEMP_SUFFIX, SnapshotStore

SEGMENT_BYTES = 16 << 20


@contextlib.contextmanager
def create_data_folder(data_dir: Path, node_id: str) -> Iterator[DataFolder]:
    """Yield an empty, locked data folder for `bootstrap` and any other restored files.

    No node can start from it until the block ends. If the block fails, its contents are removed.
    Raises ConsensusStartError if the folder is in use or not empty.
    """
    _require_empty(data_dir)
    is_new = not data_dir.exists()
    folder = DataFolder(OS_FILES, data_dir, node_id)
    folder.open()
    try:
        folder.mark_unfinished()
        yield folder
        folder.mark_finished()
    except BaseException:
        _clear(data_dir)
        if is_new:
            data_dir.rmdir()
        raise
    finally:
        folder.close()


def bootstrap(
    folder: DataFolder,
    node_id: str,
    members: Sequence[str],
    secret: str | None,
    *,
    index: int,
    term: int,
    origin: bytes,
    chunks: Iterable[bytes],
) -> None:
    """Write a snapshot at `index`, an empty journal and an identity for `node_id` into a new
    folder.

    `origin` identifies the restored state; members with different origins reject each other. Raises
    ConsensusStartError or OSError.
    """
    names = tuple(sorted({node_id, *members}))
    for name in names:
        split_address(name)
    cluster_id = _bootstrap_id(cluster_id_of(derive_handshake_key(secret), names), origin)
    folder.prepare()
    store = SnapshotStore(OS_FILES, folder.snapshots, cluster_id)
    temporary = folder.snapshots / f"planting-{os.getpid()}{TEMP_SUFFIX}"
    with contextlib.closing(BufferedWriter(OS_FILES, temporary)) as file:
        write_snapshot_file(
            file,
            cluster=cluster_id,
            index=index,
            term=term,
            members=_first_members_at(names, index, term),
            chunks=chunks,
        )
        file.finish()
    store.validate_as(temporary, index, term)
    store.publish(temporary, index, term)
    recovered = read_journal(OS_FILES, folder.journal, cluster_id, ALL_ON)
    truncate_and_sync(OS_FILES, folder.journal, recovered, ALL_ON)
    files = SegmentFiles(OS_FILES, folder.journal, cluster_id, recovered, SEGMENT_BYTES, fsync=True)
    folder.initialize(
        new_identity(cluster_id, node_id, names), files, Journal(recovered, 1).segment_preamble()
    )
    files.close()


def _first_members_at(names: tuple[str, ...], index: int, term: int) -> MemberList:
    """Return the first configuration. If the state comes from a cluster that had failed over, its
    term belongs to a later generation, and the members must be that generation's founders."""
    members = initial_members(names)
    if not generation_of(term):
        return members
    return replace(
        members, layout=RegionLayout(foundings=(FailoverRecord(term, names, index, index),))
    )


def _require_empty(data_dir: Path) -> None:
    if data_dir.exists() and (not data_dir.is_dir() or any(_folder_contents(data_dir))):
        raise ConsensusStartError(
            f"{data_dir} is not an empty folder, and a restore never overwrites data; "
            "choose another folder"
        )


def _folder_contents(data_dir: Path) -> list[Path]:
    """List the folder's contents, ignoring the `lost+found` of a new ext4 file system."""
    return [path for path in data_dir.iterdir() if path.name != "lost+found"]


def _clear(data_dir: Path) -> None:
    """Empty the folder. The `unfinished` marker goes last, in case this process is killed."""
    for path in sorted(_folder_contents(data_dir), key=lambda path: path.name == UNFINISHED_FILE):
        if path.is_dir():
            shutil.rmtree(path)
        else:
            path.unlink()


def _bootstrap_id(base_id: bytes, origin: bytes) -> bytes:
    return hashlib.sha256(b"quorate planted\n" + base_id + origin).digest()[:16]
