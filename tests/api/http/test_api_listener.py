"""Tests how the API's port accepts connections, on uvloop and on the loop of asyncio."""

from __future__ import annotations

import asyncio
import os
import resource
import socket
import ssl
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
import uvloop
from yarl import URL

from cluster.api.http.fast_connection_acceptor import Acceptor
from quorate.cli.access.certificates import issue, make_authority
from quorate.testing import local_node

pytestmark = pytest.mark.real

CALLERS = 100
DAY = timedelta(days=1)
LIVEZ = b"GET /livez HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n"
OK = b"HTTP/1.1 200 OK\r\n"

Run = Callable[[Any], None]
on_both_loops = pytest.mark.parametrize("run", [uvloop.run, asyncio.run], ids=["uvloop", "asyncio"])


@pytest.fixture
def accepted(monkeypatch: pytest.MonkeyPatch) -> list[object]:
    """The protocols of the connections that nodes have accepted."""
    protocols: list[object] = []
    new_connection = Acceptor._new_connection

    def record(acceptor: Acceptor) -> object:
        protocols.append(new_connection(acceptor))
        return protocols[-1]

    monkeypatch.setattr(Acceptor, "_new_connection", record)
    return protocols


@contextmanager
def waiting_callers(url: str, count: int) -> Iterator[list[socket.socket]]:
    """Connects without a turn of the loop, so the connections wait in the kernel."""
    address = ("127.0.0.1", URL(url).port)
    with ExitStack() as stack:
        yield [stack.enter_context(socket.create_connection(address)) for _ in range(count)]


async def status_line(caller: socket.socket, tls: ssl.SSLContext | None = None) -> bytes:
    name = None if tls is None else "localhost"
    reader, writer = await asyncio.open_connection(sock=caller, ssl=tls, server_hostname=name)
    writer.write(LIVEZ)
    try:
        return await reader.readline()
    finally:
        writer.close()
        await writer.wait_closed()


async def turns(count: int) -> None:
    for _ in range(count):
        await asyncio.sleep(0)


def tls_settings(folder: Path) -> tuple[dict[str, Path], ssl.SSLContext]:
    authority = make_authority(2 * DAY)
    pair = issue(authority, ["127.0.0.1:7001"], ["localhost"], DAY)
    settings = {"http_tls_cert": folder / "node.crt", "http_tls_key": folder / "node.key"}
    settings["http_tls_cert"].write_bytes(pair.certificate_pem())
    settings["http_tls_key"].write_bytes(pair.key_pem())
    return settings, ssl.create_default_context(cadata=authority.certificate_pem().decode())


@on_both_loops
@pytest.mark.parametrize("fast_paths", [True, False])
@pytest.mark.parametrize("scheme", ["http", "https"])
def test_a_few_turns_of_the_loop_accept_many_callers(
    run: Run, fast_paths: bool, scheme: str, accepted: list[object], tmp_path: Path
) -> None:
    settings, tls = tls_settings(tmp_path) if scheme == "https" else ({}, None)

    async def scenario() -> None:
        async with local_node(fast_paths=fast_paths, **settings) as url:
            with waiting_callers(url, CALLERS) as callers:
                await turns(CALLERS // 5)
                assert len(accepted) == CALLERS
                assert await status_line(callers[-1], tls) == OK

    run(scenario())


@on_both_loops
def test_failed_and_unfinished_handshakes_end_quietly(
    run: Run, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    settings, tls = tls_settings(tmp_path)

    async def scenario() -> None:
        with ExitStack() as stack:
            async with local_node(**settings) as url:
                silent, plain, proper = stack.enter_context(waiting_callers(url, 3))
                plain.sendall(LIVEZ)
                assert await status_line(proper, tls) == OK
            silent.setblocking(False)
            assert await asyncio.get_running_loop().sock_recv(silent, 1) == b""

    run(scenario())
    assert [record for record in caplog.records if record.name == "asyncio"] == []


@contextmanager
def room_for_descriptors(count: int) -> Iterator[None]:
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    free = [os.open(os.devnull, os.O_RDONLY) for _ in range(count)]
    for descriptor in free:
        os.close(descriptor)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(free) + 1, limits[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)


@on_both_loops
def test_callers_wait_rather_than_take_the_last_descriptors(run: Run) -> None:
    async def scenario() -> None:
        async with local_node() as url:
            with waiting_callers(url, CALLERS) as callers:
                with room_for_descriptors(CALLERS // 2):
                    await turns(CALLERS)
                    os.close(os.open(os.devnull, os.O_RDONLY))  # as the journal would
                assert await status_line(callers[-1]) == OK

    run(scenario())
