"""Tests the deadlines of calls to a store. `tests/stores` has the same with real servers."""

import asyncio
import json
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path
from typing import Any, ClassVar

import fsspec
import pytest
from fsspec.asyn import AsyncFileSystem
from fsspec.implementations.memory import MemoryFileSystem

from cluster.backup.__main__ import _without_secrets
from quorate.clients import upload_file_to_url
from quorate.clients.large_outputs import LargeOutputStore
from quorate.errors import Unavailable
from quorate.system.file_stores.timed_file_system import (
    TIMEOUT_VARIABLE,
    StoreTimeoutError,
    deadline_seconds,
    open_file_system,
)


class Freezing(MemoryFileSystem):  # type: ignore[misc]
    protocol = "freezing"
    is_awake: ClassVar = threading.Event()

    def pipe_file(self, path: str, value: bytes, **options: Any) -> None:
        self.is_awake.wait()
        super().pipe_file(path, value, **options)

    def info(self, path: str, **options: Any) -> Any:
        self.is_awake.wait()
        return super().info(path, **options)


class Busy(AsyncFileSystem):  # type: ignore[misc]
    """Responds to small requests at once, and takes as many seconds to read a file as it says."""

    protocol = "busy"

    async def _cat_file(self, path: str) -> bytes:
        await asyncio.sleep(float(path))
        return b"1"

    async def _info(self, path: str) -> None:
        raise FileNotFoundError(path)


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


@pytest.mark.real
def test_a_late_call_continues_while_the_store_responds(monkeypatch: pytest.MonkeyPatch) -> None:
    fsspec.register_implementation("busy", Busy, clobber=True)
    files, _ = open_file_system("busy://outputs")
    monkeypatch.setenv(TIMEOUT_VARIABLE, "0.5")
    with ThreadPoolExecutor(4) as threads:
        assert [*threads.map(files.cat_file, ["1.5"] * 4)] == [b"1"] * 4
    monkeypatch.setenv(TIMEOUT_VARIABLE, "0.01")
    with pytest.raises(StoreTimeoutError):
        files.cat_file("inf")


@pytest.mark.real
def test_a_late_call_logs_one_warning_and_counts_until_it_ends(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    fsspec.register_implementation("busy", Busy, clobber=True)
    files, _ = open_file_system("busy://outputs")
    monkeypatch.setenv(TIMEOUT_VARIABLE, "0.3")
    with ThreadPoolExecutor(1) as threads:
        call = threads.submit(files.cat_file, "1.5")
        seen = set()
        while not wait([call], 0.05).done:
            seen.add(files.late_seconds() > 0)
    assert True in seen
    assert files.late_seconds() == 0
    assert sum(TIMEOUT_VARIABLE in each for each in caplog.messages) == 1


@pytest.mark.real
async def test_an_http_upload_ends_only_without_progress(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def send_and_freeze(session: Any, file: Any, url: str) -> None:
        while byte := file.read(1):
            sent.append(byte)
            await asyncio.sleep(0.01)
        await asyncio.Event().wait()

    sent: list[bytes] = []
    (tmp_path / "backup").write_bytes(bytes(50))
    monkeypatch.setattr(upload_file_to_url, "_send", send_and_freeze)
    monkeypatch.setattr(upload_file_to_url, "ANSWER_SECONDS", 0)
    monkeypatch.setenv(TIMEOUT_VARIABLE, "0.2")
    with pytest.raises(Unavailable, match=TIMEOUT_VARIABLE):
        await upload_file_to_url.upload(None, tmp_path / "backup", "http://127.0.0.1:1/backup")
    assert len(sent) == 50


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
