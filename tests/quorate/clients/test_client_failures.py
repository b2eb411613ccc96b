"""What both clients report after lost answers, frozen nodes, signals and cancellations."""

import asyncio
import json
import signal
import socket
import sys
import threading
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from quorate import (
    Client,
    OutcomeUnknown,
    QuorateError,
    Scheduler,
    SyncClient,
    Unavailable,
    ValidationError,
)
from quorate.clients import transport
from quorate.clients.connection import sync_async_bridge
from quorate.clients.connection.host_rotation import HostRotation
from quorate.clients.connection.per_loop_connections import LoopConnections
from quorate.clients.resources import locks
from quorate.testing import local_node
from tests.quorate.clients.client_runs import BOTH, call

LOST, FROZEN, SLOW, CREATED = (0, "lost"), (0, "frozen"), (0, ""), (201, "")


@asynccontextmanager
async def answering(*answers: tuple[int, str], **address: Any) -> AsyncIterator[RawTestServer]:
    """Sends each (status, error code) in turn, and repeats the last one."""
    remaining = list(answers)

    async def answer(request: web.BaseRequest) -> web.Response:
        await request.read()
        status, code = current = remaining.pop(0) if len(remaining) > 1 else remaining[0]
        if current == FROZEN:
            await asyncio.Event().wait()
        if current == SLOW:
            await asyncio.sleep(3)
        if current == LOST and request.transport is not None:
            request.transport.abort()
        problem = {"code": code, "detail": "refused; nothing was stored"}
        body = json.dumps(problem if code else {"ids": ["1"], "errors": []})
        return web.Response(status=status or 200, text=body)

    async with RawTestServer(answer, **address) as server:
        yield server


@pytest.mark.parametrize(
    "is_blocking",
    [False, pytest.param(True, marks=[pytest.mark.real, pytest.mark.counts_work])],
    ids=["async", "blocking"],
)
@pytest.mark.parametrize(
    "refusal",
    [LOST, (503, "no_quorum"), (429, "queue_full"), (401, "unauthorized"), (422, "validation"),
     (404, ""), (409, ""), (413, ""), (429, "")],
    ids=str,
)  # fmt: skip
async def test_a_write_stays_unknown_after_its_last_retry(
    refusal: tuple[int, str], is_blocking: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(transport, "_pause_seconds", lambda tries, *_: 0 if tries < 3 else 99)
    async with (
        answering(LOST, refusal) as server,
        Client(f"127.0.0.1:{server.port}", retry_seconds=30, follow_members=False) as client,
    ):
        with pytest.raises(OutcomeUnknown) as raised:
            await call(client, client.transport.request("POST", "/v1/jobs", b"{}"), is_blocking)
        assert "nothing was stored" not in str(raised.value)
        with pytest.raises(QuorateError) as of_read:
            await call(client, client.transport.request("GET", "/v1/jobs"), is_blocking)
        assert not isinstance(of_read.value, OutcomeUnknown)


async def test_a_write_is_retried_until_the_cluster_resolves_it() -> None:
    async with (
        answering((524, ""), (404, ""), (429, ""), CREATED) as server,
        Client(f"127.0.0.1:{server.port}", retry_seconds=30, follow_members=False) as client,
    ):
        assert (await client.submit("t")).id == "1"


async def test_closing_the_client_leaves_a_write_unknown() -> None:
    async with answering(LOST) as server:
        sender = transport.Transport(
            f"127.0.0.1:{server.port}",
            retry_seconds=30,
            on_trouble=lambda _: sender.close_sockets(),
        )
        with pytest.raises(OutcomeUnknown, match="closed"):
            await sender.request("POST", "/v1/jobs", b"{}")
        await sender.close()


@pytest.mark.real
@BOTH
@pytest.mark.skipif(sys.platform != "linux", reason="needs a second loopback address")
@pytest.mark.parametrize("healthy_calls", [0, 2])
@pytest.mark.parametrize("trouble", [FROZEN, (503, "no_quorum")], ids=str)
async def test_the_next_address_of_a_host_is_tried(
    trouble: tuple[int, str], healthy_calls: int, is_blocking: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with (
        answering(*[CREATED] * healthy_calls, trouble) as first,
        answering(CREATED, host="127.0.0.2", port=first.port),
        Client(f"localhost:{first.port}", retry_seconds=30, follow_members=False) as client,
    ):
        found = [
            (socket.AF_INET, socket.SOCK_STREAM, 6, "", (f"127.0.0.{n}", first.port))
            for n in (1, 2)
        ]
        monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: found)
        for _ in range(4):
            request = client.transport.request("POST", "/v1/jobs/batch", b"[]", answer_seconds=0.3)
            assert (await call(client, request, is_blocking)).status == 201


@pytest.mark.parametrize("nodes", [1, 3])
@pytest.mark.parametrize("method", ["GET", "POST"])
async def test_frozen_nodes_cost_a_web_request_a_limited_time(
    nodes: int, method: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    waits: list[float] = []

    async def time_out(*_: Any, timeout: Any, **__: Any) -> None:
        waits.append(timeout.total)
        raise TimeoutError

    monkeypatch.setattr(transport, "default_seconds", lambda: 2.0)
    monkeypatch.setattr(LoopConnections, "ask", time_out)
    monkeypatch.setattr(sync_async_bridge, "now", lambda: sum(waits))
    async with Client([f"127.0.0.1:{n + 1}" for n in range(nodes)], follow_members=False) as client:
        with pytest.raises(Unavailable):
            await client.transport.request(method, "/v1/jobs")
    assert sum(waits) == 2.0


@pytest.mark.parametrize("refusals", [0, 1])
async def test_a_web_request_does_not_wait_for_a_slow_answer(
    refusals: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(transport, "default_seconds", lambda: 2.0)
    async with answering(*[(503, "not_leader")] * refusals, SLOW) as server:
        app = Scheduler(f"127.0.0.1:{server.port}", name="shop")
        app.client.transport._follow_members = False
        with pytest.raises(OutcomeUnknown):
            await app.submit("t")
        await app.close()


async def test_a_web_request_gives_up_on_refusals_after_two_seconds(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(transport, "default_seconds", lambda: 2.0)
    async with answering((503, "no_quorum")) as server:
        for node in (f"127.0.0.1:{server.port}", "127.0.0.1:1"):
            async with Client(node, follow_members=False) as client, asyncio.timeout(2.1):
                with pytest.raises(Unavailable):
                    await client.submit("t")


@pytest.mark.real
@pytest.mark.parametrize("scheme", ["http", "https"])
@pytest.mark.parametrize("kind", [TimeoutError, ConnectionError, ValueError])
@pytest.mark.parametrize("wrap", [lambda handler: handler, partial], ids=["plain", "wrapped"])
def test_the_exception_of_a_signal_handler_reaches_the_caller(
    scheme: str, kind: type[Exception], wrap: Callable[[Any], Any]
) -> None:
    def handler(*_: object) -> None:
        raise kind("from the handler")

    def interrupt() -> None:
        with listener.accept()[0] as accepted:
            accepted.recv(1)
            signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGUSR1)

    previous = signal.signal(signal.SIGUSR1, wrap(handler))
    try:
        with (
            socket.create_server(("127.0.0.1", 0)) as listener,
            SyncClient(
                f"{scheme}://127.0.0.1:{listener.getsockname()[1]}", follow_members=False
            ) as client,
            pytest.raises(kind, match="from the handler"),
        ):
            threading.Thread(target=interrupt).start()
            client.handle("1").result()
    finally:
        signal.signal(signal.SIGUSR1, previous)


@pytest.mark.parametrize("is_contended", [False, True])
async def test_a_lock_is_released_wherever_its_user_is_cancelled(is_contended: bool) -> None:
    async def use(name: str) -> None:
        async with app.lock(name, ttl=600):
            await asyncio.sleep(0)

    async with local_node() as url:
        app = Scheduler(url, name="shop", retry_seconds=30)
        for turns in range(1, 60, 2):
            if is_contended:
                await app.client.locks.acquire(str(turns), "other")
            user = asyncio.create_task(use(str(turns)))
            for _ in range(turns):
                await asyncio.sleep(0)
            user.cancel()
            await asyncio.wait([user])
            await asyncio.gather(*(t for t in locks._releases if t.get_loop() is user.get_loop()))
            if is_contended:
                await app.client.locks.release(str(turns), "other")
        assert await app.client.locks.list() == []
        await app.close()


@pytest.mark.real
def test_an_interrupt_just_after_the_grant_releases_the_lock(
    quorate_node: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupt(future: Any) -> None:
        future.result()
        monkeypatch.undo()
        raise KeyboardInterrupt

    app = Scheduler(quorate_node, name="shop", retry_seconds=30)
    monkeypatch.setattr("quorate.clients.sync._result_of", interrupt)
    with pytest.raises(KeyboardInterrupt), app.lock("interrupted"):
        pytest.fail("the block ran")
    with app.lock("interrupted", wait=0) as lock:
        assert lock.fence
    app.sync_parts()[1].stop()


@pytest.mark.counts_work
@pytest.mark.real
def test_one_key_for_different_items_is_refused(quorate_node: str) -> None:
    app = Scheduler(quorate_node, name="shop", retry_seconds=30)

    @app.task(queue="one-key")
    def double(number: int) -> int:
        return 2 * number

    with pytest.raises(ValidationError, match="its own key"):
        double.submit_many_sync([1, 2, 3], key="import")
    with pytest.raises(ValidationError, match="its own key"):
        double.with_options(key="import").submit_many_sync([1, 2])
    assert [job.is_new for job in double.submit_many_sync([1, 1], key="import")] == [True, False]
    assert (
        len({job.id for job in double.submit_many_sync([1, 2], key="a", on_conflict="in_order")})
        == 2
    )
    app.sync_parts()[1].stop()


@pytest.mark.parametrize("page", ["proxy page", '{"ids": []}'])
async def test_an_unreadable_success_leaves_a_write_unknown(page: str) -> None:
    async def answer(request: web.BaseRequest) -> web.Response:
        return web.Response(text=page)

    async with (
        RawTestServer(answer) as server,
        Client(f"127.0.0.1:{server.port}", follow_members=False) as client,
    ):
        for write in (client.submit, client.jobs.clone):
            with pytest.raises(OutcomeUnknown):
                await write("1")
        with pytest.raises(QuorateError) as of_read:
            await client.jobs.get("1")
        assert not isinstance(of_read.value, OutcomeUnknown)
        if page == "proxy page":
            with pytest.raises(OutcomeUnknown):
                await client.transport.json("POST", "/v1/jobs")
            with pytest.raises(OutcomeUnknown):
                await client.templates.submit("t")


@pytest.mark.parametrize(
    "trouble", [FROZEN, LOST, (502, ""), (503, "no_quorum"), (504, "")], ids=str
)
async def test_a_failing_address_of_a_host_is_asked_only_once(
    trouble: tuple[int, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first address would answer a second request with 404."""

    async def resolve(host: str, port: int, **options: Any) -> list[Any]:
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (f"127.0.0.{n}", port)) for n in (1, 2)]

    monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", resolve)
    async with (
        answering(trouble, (404, "not_found")) as first,
        answering(CREATED, host="127.0.0.2", port=first.port),
        Client(f"localhost:{first.port}", retry_seconds=30, follow_members=False) as client,
    ):
        for _ in range(3):
            response = await client.transport.request("POST", "/v1/jobs/batch", b"[]")
            assert response.status == 201


def test_a_host_keeps_the_order_of_its_addresses_across_lookups() -> None:
    rotation, host = HostRotation(), ("cluster", 80)
    assert rotation.in_turn(host, "abc") == [*"abc"]
    rotation.failed(host, "a")
    assert rotation.in_turn(host, "abc") == [*"bca"]
    rotation.connected(host, "c")
    assert rotation.current(host) == "c"
    assert rotation.in_turn(host, "bcd") == [*"dcb"]
    assert (rotation.in_turn(host, "b"), rotation.current(host)) == (["b"], None)
