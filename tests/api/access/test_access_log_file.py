"""The file of the access log under rotation, and on a full or hanging disk."""

import asyncio
import errno
import json
import os
import threading
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from types import SimpleNamespace

import pytest

from cluster.api.access_log import log_file
from cluster.api.access_log.log_file import LogFile

pytestmark = pytest.mark.real


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "access.jsonl"


@pytest.fixture
async def file(path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[LogFile]:
    monkeypatch.setattr(log_file, "WRITE_INTERVAL_S", 0.005)
    monkeypatch.setattr(log_file, "CLOSE_TIMEOUT_S", 60)
    monkeypatch.setattr(log_file, "WAITING_BYTES_MAX", 40)
    monkeypatch.setattr(log_file, "os", SimpleNamespace(**vars(os)))
    opened = LogFile(path)
    yield opened
    await opened.close()


async def until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(60):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.005)


@pytest.mark.parametrize(
    "rotate",
    [lambda path: path.rename(f"{path}.1"), Path.unlink, lambda path: os.truncate(path, 0)],
    ids=["rename", "delete", "truncate"],
)
async def test_a_rotation_needs_no_signal(
    file: LogFile, path: Path, rotate: Callable[[Path], object]
) -> None:
    file.append(b"1\n")
    await until(path.read_bytes)
    rotate(path)
    file.append(b"2\n")
    await file.close()
    assert path.read_bytes() == b"2\n"
    assert not path.stat().st_mode & 0o007


async def test_a_full_disk_tears_no_line_and_the_gap_is_counted(
    file: LogFile, path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    def write_up_to_six_bytes(descriptor: int, data: bytes) -> int:
        room = 6 - os.fstat(descriptor).st_size
        if not room:
            raise OSError(errno.ENOSPC, "No space left on device")
        return os.write(descriptor, data[:room])

    log_file.os.write = write_up_to_six_bytes
    file.append(b"100\n101\n")
    await until(lambda: "No space left" in caplog.text)
    for number in range(102, 120):
        file.append(b"%d\n" % number)
    log_file.os.write = os.write
    await until(lambda: b"dropped" in path.read_bytes())
    await file.close()
    *kept, gap = map(json.loads, path.read_bytes().splitlines())
    assert kept == [*range(100, 111)]
    assert gap["dropped"] == file.dropped_total == 9
    assert caplog.text.count("No space left") == 1


async def test_a_hanging_disk_holds_up_neither_requests_nor_the_shutdown(
    file: LogFile, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    hangs = threading.Event()
    recovers = threading.Event()

    def hang(descriptor: int, data: bytes) -> int:
        hangs.set()
        recovers.wait(60)
        return os.write(descriptor, data)

    log_file.os.write = hang
    file.append(b"100\n")
    await until(hangs.is_set)
    for _ in range(99):
        file.append(b"101\n")
    with monkeypatch.context() as patch:
        patch.setattr(log_file, "CLOSE_TIMEOUT_S", 0.01)
        await file.close()
    recovers.set()
    assert file.dropped_total == 90
    assert "may lack its last 100 lines" in caplog.text
