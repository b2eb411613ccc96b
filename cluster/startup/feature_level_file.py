"""The file `feature-level.json`, which records the feature level of the data in a data folder.

The log and snapshots also contain the level, and a release stops when it meets a level that it does
not support. This file lets the release refuse to start before it reads or changes any data.
"""

import logging
from collections.abc import Mapping
from pathlib import Path
from zlib import crc32

import msgspec

from cluster.consensus.log.data_folder_lock_and_checks import JOURNAL_FOLDER
from cluster.consensus.log.file_system_interface import OS_FILES, write_atomically
from cluster.machine.feature_level_support import (
    OLDEST_SERVED_LEVEL,
    LevelSupport,
    unsupported_level_reason,
)

FILE = "feature-level.json"
ADVICE = "move it away and start the node again, because the log also records the feature level"

log = logging.getLogger("quorate.levels")


class FeatureLevelError(Exception):
    """This release must not use the data folder. The message names the folder and the fix."""


class _Note(msgspec.Struct):
    """The contents of the level file. `born` is the highest level supported by the release that
    created the folder, or 0 if the node joined an existing cluster."""

    level: int = 0
    born: int = 0
    check: int | None = None  # Checksum; None in the oldest release's files.

    def sum(self) -> int:
        return crc32(f"{self.level} {self.born}".encode())


class FeatureLevelFile:
    """Reads and writes one folder's level file, for a release that supports levels up to
    `highest`."""

    def __init__(self, folder: Path, highest: int) -> None:
        self._folder = folder
        self._path = folder / FILE
        self._highest = highest
        self._contents = _Note()

    def read(self, *, joins: bool) -> None:
        """Read and validate the file. Call this before opening anything else in the folder. Raises
        FeatureLevelError."""
        try:
            self._contents = msgspec.json.decode(self._path.read_bytes(), type=_Note)
        except FileNotFoundError:
            is_new = not joins and not (self._folder / JOURNAL_FOLDER).exists()
            self._contents.born = self._highest if is_new else 0
        except (OSError, msgspec.MsgspecError) as error:
            raise FeatureLevelError(
                f"The feature-level file {self._path} cannot be read ({error}): {ADVICE}"
            ) from error
        check = self._contents.check
        if check is not None and check != self._contents.sum():
            raise FeatureLevelError(
                f"The feature-level file {self._path} has a wrong checksum: {ADVICE}"
            )
        if too_new := unsupported_level_reason(self._contents.level, self._highest):
            hint = ""
            if check is None:
                hint = (
                    f". This level comes from {self._path}; if no such release ever ran here, "
                    f"{ADVICE}"
                )
            raise FeatureLevelError(f"cannot start on {self._folder}: {too_new}{hint}")

    def support(self, held: int) -> LevelSupport:
        return LevelSupport(self._highest, held=held, born=self._contents.born)

    def is_peer_too_old(self, meta: Mapping[str, str]) -> bool:
        """Return whether this node must not connect to a peer that announces `meta`. The last
        release is too old only for a folder that it has left below OLDEST_SERVED_LEVEL."""
        support = LevelSupport.read(meta)
        if support is None or support.highest < OLDEST_SERVED_LEVEL:
            return True
        return support.serves_older_levels and 0 < self._contents.level < OLDEST_SERVED_LEVEL

    def missed_cap_reason(self, level: int, held: int) -> str:
        """Return why a founder must stop if the cluster has started above its cap without it, or
        "". An established member may have a cap below the level, which only prevents a raise."""
        if self._contents.level or not self._contents.born or not 0 < held < level <= self._highest:
            return ""
        return (
            f"the cluster has started at feature level {level} without this node, but this node's "
            f"feature_level_max is {held}. Remove that setting and start the node again, because "
            "a cluster never goes back to a lower level"
        )

    def record_level(self, level: int) -> None:
        """Record a level that the node serves. A node that joins a cluster also replays lower
        ones, which would make it refuse peers of the last release."""
        if level >= OLDEST_SERVED_LEVEL and level > self._contents.level:
            self._contents.level = level
            self.write()

    def write(self) -> None:
        """Write the file durably. A failure is only logged, because the log also records the
        level."""
        try:
            self._contents.check = self._contents.sum()
            write_atomically(OS_FILES, self._path, msgspec.json.encode(self._contents) + b"\n")
        except OSError as error:
            log.warning(
                "The feature-level file %s cannot be written: %s", self._path, error.strerror
            )
