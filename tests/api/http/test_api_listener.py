"""Tests how the API's port accepts connections, on uvloop and on the loop of asyncio."""

import asyncio
import os
import resource
import select
import socket
import ssl
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
import uvloop
from yarl import URL

from cluster.api.fast_connections.fast_connection_acceptor import Acceptor
from cluster.api.http.listener import BATCH_MAX, ApiListener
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


def client_hello(tls: ssl.SSLContext) -> bytes:
    outgoing = ssl.MemoryBIO()
    with suppress(ssl.SSLWantReadError):
        tls.wrap_bio(ssl.MemoryBIO(), outgoing, server_hostname="localhost").do_handshake()
    return outgoing.read()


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
                if tls is not None:
                    for caller in callers:
                        caller.sendall(client_hello(tls))
                await turns(CALLERS // 5)
                assert len(accepted) == CALLERS
                with waiting_callers(url, 1) as (caller,):
                    assert await status_line(caller, tls) == OK

    run(scenario())


async def requests_served(requests: list[bytes], *, callers_leave: bool) -> list[bytes]:
    """Returns the requests of waiting callers, in the order in which they got a protocol."""
    served: list[bytearray] = []

    class Recorder(asyncio.Protocol):
        def connection_made(self, transport) -> None:
            self.transport = transport
            self.request = bytearray()
            served.append(self.request)

        def data_received(self, data: bytes) -> None:
            self.request += data
            self.transport.close()

    listener = ApiListener(Recorder, None)
    port = await listener.open("127.0.0.1", 0)
    with waiting_callers(f"http://127.0.0.1:{port}", len(requests)) as callers:
        for caller, request in zip(callers, requests, strict=True):
            caller.sendall(request)
            if callers_leave:
                caller.shutdown(socket.SHUT_WR)
        await turns(CALLERS)
        await listener.close()
    return [bytes(each) for each in served]


@on_both_loops
def test_the_newest_of_a_crowd_go_first_but_the_oldest_are_not_forgotten(run: Run) -> None:
    requests = [b"GET /%d" % number for number in range(CALLERS)]
    served = run(requests_served(requests, callers_leave=False))
    assert sorted(served) == sorted(requests)
    assert {requests[0], *requests[-20:]} <= {*served[:BATCH_MAX]}


@on_both_loops
@pytest.mark.skipif(not hasattr(select, "POLLRDHUP"), reason="needs Linux")
def test_reads_of_callers_that_have_left_are_dropped_only_in_a_crowd(run: Run) -> None:
    few = [b"GET /", b"POST /"]
    assert run(requests_served(few, callers_leave=True)) == few
    crowd = [*few, *[b"GET /"] * CALLERS]
    assert run(requests_served(crowd, callers_leave=True)) == [b"POST /"]


@on_both_loops
@pytest.mark.parametrize("turns_before_close", range(6))
def test_a_request_that_arrives_while_the_port_closes_can_be_answered(
    run: Run, turns_before_close: int
) -> None:
    asking: list[asyncio.Transport] = []

    class Recorder(asyncio.Protocol):
        def connection_made(self, transport) -> None:
            self.transport = transport

        def data_received(self, data: bytes) -> None:
            asking.append(self.transport)

    async def scenario() -> None:
        listener = ApiListener(Recorder, None)
        port = await listener.open("127.0.0.1", 0)
        with waiting_callers(f"http://127.0.0.1:{port}", 1) as (caller,):
            caller.sendall(b"POST /")
            caller.setblocking(False)
            await turns(turns_before_close)
            await listener.close()
            await turns(5)
            for transport in asking:
                transport.write(b"answer")
                transport.close()
                assert await asyncio.get_running_loop().sock_recv(caller, 6) == b"answer"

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


@on_both_loops
@pytest.mark.parametrize("early_bytes", [0, 1, 50])
def test_silent_callers_block_nobody_and_get_their_handshakes_in_batches(
    run: Run, tmp_path: Path, early_bytes: int
) -> None:
    settings, tls = tls_settings(tmp_path)
    hello = client_hello(tls)

    async def scenario() -> None:
        async with local_node(**settings) as url:
            with waiting_callers(url, 2 * CALLERS) as (*callers, prompt):
                answers = select.poll()
                for caller in callers:
                    answers.register(caller, select.POLLIN)
                    caller.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    caller.sendall(hello[:early_bytes])
                await turns(CALLERS)
                assert await status_line(prompt, tls) == OK
                for caller in callers:
                    caller.sendall(hello[early_bytes:])
                answered = 0
                while answered < len(callers):
                    before = answered
                    await turns(1)
                    answered = len(answers.poll(0))
                    assert answered - before <= 2 * BATCH_MAX  # uvloop has two turns per poll.

    run(scenario())


@on_both_loops
@pytest.mark.parametrize("leaves", [True, False])
def test_a_caller_that_never_completes_its_hello_is_disconnected(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, leaves: bool
) -> None:
    monkeypatch.setattr("cluster.api.http.tls_hellos.TIMEOUT_S", 3_600 if leaves else 0.01)
    settings, tls = tls_settings(tmp_path)

    async def scenario() -> None:
        async with local_node(**settings) as url:
            with waiting_callers(url, 1) as (caller,), suppress(ConnectionResetError):
                if leaves:
                    caller.sendall(client_hello(tls)[:50])
                    caller.shutdown(socket.SHUT_WR)
                caller.setblocking(False)
                assert await asyncio.get_running_loop().sock_recv(caller, 1) == b""

    run(scenario())
