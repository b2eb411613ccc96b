"""Keeps every backup and archived log file that a cluster wrote, even after it is pruned.

The files are hard links, so later appends show up here too. This module has its own log reader, so
that a bug in the product's reader cannot hide missing entries.
"""

import asyncio
import os
import re
import struct
import zlib
from bisect import bisect_right
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from cluster.backup import open_backup_file
from cluster.backup.restore import load_state
from cluster.machine.apply import apply
from cluster.machine.commands import decode_batch

LOOK_S = 0.1
LOG = re.compile(r"log-(\d{20})(?:-\d{20})?-([0-9a-f]{16})\.kept")  # in a store, the last index too
FULL = re.compile(r"full-(\d{20})-(\d{14})\.tar")
MAGIC = b"QRTKEPT1"
HEAD = struct.Struct("<QIII")  # index, digest after it, length, checksum


class Witness:
    """Links each file that appears in the backup folders `places` into one folder per place."""

    def __init__(self, places: Iterable[Path], folder: Path) -> None:
        self._places = {place: folder / place.name for place in places}
        for own in self._places.values():
            own.mkdir(parents=True)

    def look(self) -> None:
        for place, own in self._places.items():
            for path in [*place.glob("*/log-*.kept"), *place.glob("*/full-*.tar")]:
                # A node may have pruned the file just now.
                with suppress(FileNotFoundError, FileExistsError):
                    os.link(path, own / path.name)

    async def watch(self, stop: asyncio.Event) -> None:
        while not stop.is_set():
            self.look()
            await asyncio.sleep(LOOK_S)
        self.look()


def entries(path: Path) -> Iterator[tuple[int, int, bytes]]:
    """Yields (index, digest after it, entry) for each intact record of an archived log file."""
    data, at = path.read_bytes(), len(MAGIC)
    while data.startswith(MAGIC) and at + HEAD.size <= len(data):
        index, digest, length, checksum = HEAD.unpack_from(data, at)
        entry = data[at + HEAD.size : at + HEAD.size + length]
        at += HEAD.size + length
        if checksum != zlib.crc32(entry, zlib.crc32(struct.pack("<QI", index, digest))):
            return
        if index:  # a record without an index marks how far the file was durable
            yield index, digest, entry


def reach(folder: Path) -> set[int]:
    """Returns all indexes in a folder of archived log. Copies and partial uploads count, because a
    restore reads them too, and each entry is valid by itself."""
    files = [path for path in folder.iterdir() if LOG.match(path.name)]
    return {index for path in files for index, _, _ in entries(path)}


def full_name(index: int, created_ms: int) -> str:
    """Returns the file name of a full backup."""
    return f"full-{index:020d}-{created_ms:014d}.tar"


def fulls(folder: Path) -> list[Path]:
    """Returns the full backups in a folder, oldest first."""
    return sorted(path for path in folder.iterdir() if FULL.fullmatch(path.name))


@dataclass
class Truth:
    """The replayed log of a cluster: the replicated time after each entry. An index in `broken`
    follows a gap, that is, entries that no node archived."""

    times_ms: dict[int, int] = field(default_factory=dict)
    broken: set[int] = field(default_factory=set)
    conflicts: list[str] = field(default_factory=list)  # entries on which two nodes disagree

    def after(self, index: int) -> list[int]:
        """Returns all indexes after `index`, including those in `broken`."""
        return sorted(each for each in {*self.times_ms, *self.broken} if each > index)


def truth(folders: Iterable[Path]) -> Truth:
    """Replays the archived logs of all nodes from the oldest full backup on. After a digest
    mismatch, the replay continues from the next full backup."""
    told = Truth()
    log: dict[int, tuple[int, bytes]] = {}
    backups: list[Path] = []
    for folder in folders:
        backups += fulls(folder)
        for path in folder.glob("log-*.kept"):
            for index, digest, entry in entries(path):
                if log.setdefault(index, (digest, entry)) != (digest, entry):
                    told.conflicts.append(
                        f"two nodes archived different entries at {index}: {path.name}"
                    )
    position, indexes = 0, sorted(log)
    for path in sorted(backups, key=lambda path: path.name):
        with open_backup_file(path) as bundle:
            if position >= bundle.manifest.index:
                continue
            state, position, _ = load_state(bundle)
        told.times_ms[position] = state.now_ms
        for index in indexes[bisect_right(indexes, position) :]:
            digest, entry = log[index]
            apply(state, decode_batch(entry))
            if state.digest != digest:
                told.broken.add(index)
                break
            told.times_ms[index], position = state.now_ms, index
    return told
