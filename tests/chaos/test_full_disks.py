"""Tests that the full-disk fault fills the disk although other processes write to it."""

import errno
import os
import shutil
from pathlib import Path

import pytest

from chaos.live.faults import disk


def test_fill_reports_concurrent_writes_until_the_disk_is_full(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    free = [disk.LEFT_BYTES + 9, disk.LEFT_BYTES + 5, disk.LEFT_BYTES]
    usage = shutil.disk_usage(tmp_path)
    asked: list[int] = []

    def allocate(descriptor: int, offset: int, size: int) -> None:
        asked.append(size)
        raise OSError(errno.ENOSPC, "full")

    monkeypatch.setattr(shutil, "disk_usage", lambda path: usage._replace(free=free.pop(0)))
    monkeypatch.setattr(os, "posix_fallocate", allocate)
    outcomes = [disk.fill(tmp_path / "filler") for _ in range(3)]
    assert (outcomes, asked) == ([False, False, True], [9, 5, 1])
