"""Tests where clients and workers read their API key from, and which hosts they send it to."""

import os
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from quorate import AccessDenied, Client
from quorate.clients.connection.credentials import Credentials

KEY = "qrt_k1_" + "0" * 64


@pytest.fixture(autouse=True)
def bare(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("QUORATE_KEY", "QUORATE_KEY_FILE"):
        monkeypatch.delenv(name, raising=False)


def test_the_argument_overrides_the_variable_which_overrides_the_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert Credentials().key() is None
    file = tmp_path / "key"
    file.write_text("from-file\n")
    monkeypatch.setenv("QUORATE_KEY_FILE", str(file))
    assert Credentials().key() == "from-file"
    monkeypatch.setenv("QUORATE_KEY", '"from-variable"')
    assert Credentials().key() == "from-variable"
    assert Credentials("from-argument").key() == "from-argument"


def test_a_file_is_read_again_when_it_changes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "key"
    file.write_text("old")
    monkeypatch.setenv("QUORATE_KEY_FILE", str(file))
    monkeypatch.setattr("quorate.clients.connection.credentials.POLL_SECONDS", -1.0)
    credentials = Credentials()
    file.write_text("")
    assert credentials.key() == "old"  # half written
    file.write_text("newer")
    os.utime(file, (1, 1))
    assert credentials.key() == "newer"
    file.unlink()
    assert credentials.key() == "newer"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_file_is_read_however_it_was_saved(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, encoding: str
) -> None:
    file = tmp_path / "key"
    file.write_bytes('"qrt_1_ab"\r\n'.encode(encoding))
    monkeypatch.setenv("QUORATE_KEY_FILE", str(file))
    assert Credentials().key() == "qrt_1_ab"


@pytest.mark.parametrize("content", [b"", b"two words", "schlüssel".encode(), b"\xff\xfe\x00"])
def test_an_invalid_key_file_is_refused_before_any_request(
    content: bytes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "key"
    monkeypatch.setenv("QUORATE_KEY_FILE", str(file))
    with pytest.raises(ValueError, match="cannot be read"):
        Credentials()
    file.write_bytes(content)
    with pytest.raises(ValueError, match="holds no API key"):
        Credentials()


@pytest.mark.usefixtures("no_pauses")
async def test_the_key_is_sent_to_nodes_but_not_to_a_redirect_target() -> None:
    seen: list[Any] = []

    async def answer(request: web.Request) -> web.Response:
        seen.append((request.headers.get("Authorization"), request.headers.get("X-Quorate-Key")))
        if request.path == "/v1/stats":
            raise web.HTTPFound(f"http://localhost:{request.url.port}/sign-in")
        detail = {"code": "unauthorized", "detail": "this key is not valid here"}
        return web.json_response(detail, status=401)

    app = web.Application()
    app.router.add_get("/{any:.*}", answer)
    async with TestServer(app, host="127.0.0.1") as server:
        url = f"127.0.0.1:{server.port}"
        async with Client(url, key=KEY, retry_seconds=0.1, follow_members=False) as client:
            with pytest.raises(AccessDenied, match="not valid here"):
                await client.jobs.get("1")
            with pytest.raises(Exception, match="would send the API key to another host"):
                await client.stats()
        behind = f"http://ann:pw@{url}"
        async with Client(behind, key=KEY, retry_seconds=0.1, follow_members=False) as client:
            with pytest.raises(AccessDenied):
                await client.jobs.get("1")
    assert set(seen) == {(f"Bearer {KEY}", None), ("Basic YW5uOnB3", KEY)}
