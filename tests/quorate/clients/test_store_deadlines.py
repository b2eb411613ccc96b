"""Tests the deadlines of calls to a store. `tests/stores` has the same with real servers."""

from __future__ import annotations

import json
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any, ClassVar

import fsspec
import pytest
from fsspec.implementations.memory import MemoryFileSystem

from cluster.backup.__main__ import _without_secrets
from quorate.clients.large_outputs import LargeOutputStore
from quorate.errors import Unavailable
from quorate.wire.outgoing.timed_file_system import TIMEOUT_VARIABLE, deadline_seconds


class Freezing(MemoryFileSystem):  # type: ignore[misc]
    protocol = "freezing"
    is_awake: ClassVar = threading.Event()

    def pipe_file(self, path: str, value: bytes, **options: Any) -> None:
        self.is_awake.wait()
        super().pipe_file(path, value, **options)


@pytest.fixture
def store() -> Iterator[LargeOutputStore]:
    fsspec.register_implementation("freezing", Freezing, clobber=True)
    yield LargeOutputStore("freezing://outputs")
    Freezing.is_awake.set()


@pytest.mark.real
def test_calls_end_while_the_store_is_frozen_and_work_afterwards(
    store: LargeOutputStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(TIMEOUT_VARIABLE, "0.05")
    with ThreadPoolExecutor(4) as threads:
        for call in [threads.submit(store.put, 1, 1, b"1") for _ in range(4)]:
            with pytest.raises(Unavailable, match=TIMEOUT_VARIABLE):
                call.result()
    monkeypatch.delenv(TIMEOUT_VARIABLE)
    Freezing.is_awake.set()
    assert store.fill(store.put(1, 1, b"2")) == b"2"


def test_the_deadline_grows_with_the_size_and_the_setting(monkeypatch: pytest.MonkeyPatch) -> None:
    assert (deadline_seconds(), deadline_seconds(32 << 20)) == (30, 90)
    monkeypatch.setenv(TIMEOUT_VARIABLE, "60")
    assert deadline_seconds(32 << 20) == 180
    for text in ("0", "nan", "soon"):
        monkeypatch.setenv(TIMEOUT_VARIABLE, text)
        with pytest.raises(ValueError, match="positive number"):
            deadline_seconds()


def test_the_backup_commands_mask_only_secrets() -> None:
    plain = ["abfs://container@account/b", "sftp://ann@host:22/b"]
    output = _without_secrets({"at": plain, "log": {"at": "sftp://ann:hunter2@host/b"}})
    assert output["at"] == plain
    assert "hunter2" not in json.dumps(output)
