"""Tests who may use the files and folders of a `file://` store."""

import os
import stat
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest
from fsspec.implementations.local import LocalFileSystem

from quorate.clients.large_outputs import _write_atomically

OTHER_GROUP = 4321
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root may choose any group")


@pytest.fixture(autouse=True)
def strict_umask() -> Iterator[None]:
    before = os.umask(0o077)
    yield
    os.umask(before)


def store_file(folder: Path) -> Path:
    _write_atomically(LocalFileSystem(), str(folder), "value.json", b"1")
    return folder / "value.json"


def permissions(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode) & 0o777


@pytest.mark.parametrize(
    ("mode", "is_shared"), [(0o2775, True), (0o770, True), (0o2755, False), (0o1777, False)]
)
def test_only_a_group_that_may_write_the_store_may_use_its_content(
    tmp_path: Path, mode: int, is_shared: bool
) -> None:
    tmp_path.chmod(mode)
    nested = store_file(tmp_path / "shop" / "outputs")
    for file in (store_file(tmp_path), nested):
        assert permissions(file) == (0o640 if is_shared else 0o600)
    for folder in nested.parents[:2]:
        assert permissions(folder) == (0o770 if is_shared else 0o700)


@needs_root
def test_files_get_the_group_of_a_store_without_setgid(tmp_path: Path) -> None:
    os.chown(tmp_path, -1, OTHER_GROUP)
    tmp_path.chmod(0o770)
    assert store_file(tmp_path / "outputs").stat().st_gid == OTHER_GROUP


@needs_root
def test_a_writer_outside_the_group_does_not_share_with_its_own_group(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    os.chown(tmp_path, -1, OTHER_GROUP)
    tmp_path.chmod(0o770)
    monkeypatch.setattr(os, "fchown", Mock(side_effect=PermissionError))
    assert permissions(store_file(tmp_path)) == 0o600
