"""A node like `node.py`, with clock and disk faults controlled by two files in its data folder.

`clock` holds the offset of the wall clock in milliseconds. `disk` affects Raft's files: `slow S`
adds S seconds to each sync, `stuck` blocks syncs until the file is removed, `full` leaves no space,
and `broken` fails each sync. Without these files, the node behaves normally.

An environment variable can select a mutant: a planted bug that the scenarios must detect (see
mutants.py).
"""

import errno
import os
import sys
import time
from collections.abc import Sequence
from pathlib import Path

import cluster.node
from chaos.live.programs.mutants import MUTANT_VARIABLE, MUTANTS
from cluster.clock import SystemClock
from cluster.consensus.io_interfaces import RealHost
from cluster.consensus.log import segments
from cluster.consensus.log.file_system_interface import FileSystem, OsFileSystem
from cluster.consensus.snapshots import store
from cluster.main import main
from cluster.settings import Settings

LOOK_S = 0.01  # how often a stuck sync checks whether it may continue


def _told(file: Path) -> list[str]:
    try:
        return file.read_text().split()
    except FileNotFoundError:
        return []


def shift_clock(file: Path) -> None:
    """Offsets this process's wall clock by the file's value, and gives it its own host id."""
    right = SystemClock.now_ms

    def now_ms(self: SystemClock) -> int:
        return right(self) + int((_told(file) or ["0"])[0])

    SystemClock.now_ms = now_ms  # type: ignore[method-assign]
    cluster.node.host_id = lambda: str(file)


def bypass_account() -> None:
    """Makes the journal and the snapshots ask their storage for free space. The node's account
    reads the real volume, and would not show the fault `full`."""

    def free_bytes(account: object, files: FileSystem, folder: Path) -> int:
        return files.free_bytes(folder)

    for module in (segments, store):
        vars(module)["free_bytes"] = free_bytes


class HurtStorage(OsFileSystem):
    """File storage that injects the fault named in the control file."""

    def __init__(self, file: Path) -> None:
        self._file = file

    def write_at(self, descriptor: int, parts: Sequence[bytes], offset: int) -> None:
        self._need_space()
        super().write_at(descriptor, parts, offset)

    def allocate(self, descriptor: int, size: int) -> bool:
        self._need_space()
        return super().allocate(descriptor, size)

    def sync(self, descriptor: int) -> None:
        self._wait()
        super().sync(descriptor)

    def sync_data(self, descriptor: int) -> None:
        self._wait()
        super().sync_data(descriptor)

    def sync_folder(self, folder: Path) -> None:
        self._wait()
        super().sync_folder(folder)

    def free_bytes(self, folder: Path) -> int:
        return 0 if _told(self._file)[:1] == ["full"] else super().free_bytes(folder)

    def _need_space(self) -> None:
        if _told(self._file)[:1] == ["full"]:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def _wait(self) -> None:
        match _told(self._file):
            case ["slow", seconds]:
                time.sleep(float(seconds))
            case ["broken"]:
                raise OSError(errno.EIO, os.strerror(errno.EIO))
            case ["stuck"]:
                while _told(self._file) == ["stuck"]:
                    time.sleep(LOOK_S)


if __name__ == "__main__":
    data = Settings.load(sys.argv[1:], os.environ).data
    shift_clock(data / "clock")
    RealHost.storage = HurtStorage(data / "disk")
    bypass_account()
    if mutant := os.environ.get(MUTANT_VARIABLE):
        MUTANTS[mutant]()
    sys.exit(main())
