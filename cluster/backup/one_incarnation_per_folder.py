"""Ensures that a backup folder is used by only one incarnation of a cluster.

The cluster id comes from the addresses and the secret. A cluster restarted with empty data folders
therefore has the same id and backup folder as the lost one. It would mix its files with those
needed for a restore, and its retention would delete them. To prevent that, an owner file (the
"mark") lists the data folder ids of the cluster that uses the folder. A cluster knows the folder
ids of all its current and former members, so it can recognize its own mark.
"""

from __future__ import annotations

from typing import Protocol

import msgspec

from .errors import BackupError

MARK = "life.json"


class FolderOwner(msgspec.Struct, frozen=True):
    """The data folder ids of a cluster's current and former members, at membership `epoch`."""

    epoch: int
    folders: tuple[str, ...]

    def knows(self, mark: FolderOwner) -> bool:
        """Return whether this is the cluster that wrote `mark`. A cluster remembers only 64 removed
        members, but the mark is updated long before that matters."""
        return set(mark.folders) <= set(self.folders)

    def has_news_for(self, mark: FolderOwner | None) -> bool:
        return mark is None or (mark.epoch < self.epoch and mark.folders != self.folders)


class MarkedFolder(Protocol):
    """A backup folder with an owner file, on disk or in an object store. All methods block."""

    @property
    def where(self) -> str: ...
    def mark(self) -> bytes | None: ...
    def put_mark(self, data: bytes) -> None: ...
    def reach(self, *, exact: bool) -> int: ...


def encode_owner(owner: FolderOwner) -> bytes:
    return msgspec.json.encode(owner) + b"\n"


def decode_owner(data: bytes, where: str) -> FolderOwner:
    """Parse an owner file. Raises BackupError if it is unreadable, as the owner is then unknown."""
    try:
        return msgspec.json.decode(data, type=FolderOwner)
    except msgspec.DecodeError as error:
        raise BackupError(
            f"the backup folder's owner file {MARK} in {where} is unreadable: {error}"
        ) from error


def refusal(mark: FolderOwner | None, reach: int, own: FolderOwner, applied: int) -> str:
    """Return why a backup folder cannot belong to the cluster `own`, or "" if it can.

    `mark` is the folder's owner, if any, and `reach` is its highest log index. `applied` is the
    cluster's applied index.
    """
    if mark is not None and not own.knows(mark):
        return "they were written by nodes with other data folders"
    if reach > applied:
        return f"they reach log index {reach}, but this cluster is only at {applied}"
    return ""
