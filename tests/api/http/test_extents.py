"""Tests that file extents are sent unchanged, between the other parts of a response."""

import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import BinaryIO

import pytest
from aiohttp import ClientPayloadError, web
from aiohttp.test_utils import TestClient, TestServer

from cluster.api.http import sendfile_responses
from cluster.backup.errors import BackupError
from cluster.backup.tar_format import FileExtent

pytestmark = pytest.mark.real


def _served(
    path: Path, size: int, rest_s: Callable[[int], float] = lambda sent: 0.0
) -> TestClient[web.Request, web.Application]:
    """Serves `size` bytes of the file between two strings, and fails if the file is shorter."""

    def parts(file: BinaryIO) -> Iterator[bytes | FileExtent]:
        yield b"before"
        yield (extent := FileExtent(file, size))
        if extent.sent < size:
            raise BackupError("the file became shorter")
        yield b"after"

    async def answer(request: web.Request) -> web.StreamResponse:
        with path.open("rb") as file:
            return await sendfile_responses.send_file_parts(
                request, web.StreamResponse(), parts(file), size + 11, rest_s
            )

    app = web.Application()
    app.router.add_get("/", answer)
    return TestClient(TestServer(app))


async def test_all_parts_arrive_in_order(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sendfile_responses, "SLICE_BYTES", 300_000)
    content = os.urandom(5_000_000)
    (tmp_path / "file").write_bytes(content + b"more")
    async with _served(tmp_path / "file", len(content)) as client:
        for _ in range(2):  # the connection can be reused
            async with client.get("/") as answer:
                assert await answer.read() == b"before" + content + b"after"


async def test_the_sender_can_pause_after_each_slice(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sendfile_responses, "SLICE_BYTES", 400)
    (tmp_path / "file").write_bytes(bytes(1_000))
    asked = list[int]()
    async with _served(tmp_path / "file", 1_000, lambda sent: asked.append(sent) or 0.0) as client:
        await (await client.get("/")).read()
    assert asked == [400, 400, 200]


async def test_a_truncated_response_is_an_error_for_the_client(tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(b"short")
    async with _served(tmp_path / "file", 1_000) as client:
        with pytest.raises(ClientPayloadError):
            async with client.get("/") as answer:
                await answer.read()
