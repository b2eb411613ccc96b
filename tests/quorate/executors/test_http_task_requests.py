"""Tests that the built-in task `http` sends requests as written and tolerates odd responses."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import msgspec
import pytest
from aiohttp import web

from quorate.application.attempts.exception_reports import retry_after_ms
from quorate.errors import PayloadInvalid
from quorate.executors import Tools
from quorate.executors.http import Http, HttpFailed, HttpRefused
from quorate.testing import ContextStub
from quorate.wire.parsing.nesting_depth import is_too_deep

Ask = Callable[..., Awaitable[Any]]


@pytest.fixture
async def ask() -> AsyncIterator[Ask]:
    """Sends a request to a server that echoes it. At /said, the server returns only the body."""

    async def answer(request: web.Request) -> web.Response:
        body = await request.text()
        if request.path == "/said":
            return web.Response(text=body, content_type="application/json")
        sent = [[name.lower(), value] for name, value in request.headers.items()]
        return web.json_response({"path": request.raw_path, "headers": sent, "body": body})

    app = web.Application()
    app.router.add_route("*", "/{rest:.*}", answer)
    runner = web.AppRunner(app)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    tools = Tools(1)

    async def send(path: str, **payload: Any) -> Any:
        url = f"http://127.0.0.1:{runner.addresses[0][1]}{path}"
        asked = msgspec.json.encode({"url": url, **payload})
        return (await Http(tools).start(asked, lambda: ContextStub("7", attempt=1)))["body"]

    yield send
    await tools.close()
    await runner.cleanup()


@pytest.mark.parametrize(
    ("written", "sent"),
    [
        ("/paid?to=a%2Fb%2Cc&sign=x%2b%3d&t=%7E~", None),  # The exact text may be signed.
        ("/ann%40example.org/a%2fb;v=1//c", None),
        ("?a+b", "/?a+b"),
        ("/a/../b?c=%2F", "/b?c=/"),
        ("/Zoë?q=a b&r=100%", "/Zo%C3%AB?q=a+b&r=100%25"),
    ],
)
async def test_a_legal_address_is_sent_as_it_is_written(
    ask: Ask, written: str, sent: str | None
) -> None:
    assert (await ask(written))["path"] == (sent or written)


async def test_headers_copied_from_another_client_do_no_harm(ask: Ask) -> None:
    """Such headers describe the other client's body and the encodings that it can read."""
    copied = {
        "content-length": "3",
        "Transfer-Encoding": "chunked",
        "accept-encoding": "gzip, deflate, br;q=0.5, zstd",
        "Authorization": "Bearer abc\n",
    }
    answer = await ask("/", method="POST", body="Zoë", headers=copied)
    headers = dict(answer["headers"])
    assert answer["body"] == "Zoë"
    assert (headers["content-length"], headers["authorization"]) == ("4", "Bearer abc")
    assert "br" not in headers["accept-encoding"]
    assert "transfer-encoding" not in headers
    plain = await ask("/", headers={"Accept-Encoding": "identity"})
    assert dict(plain["headers"])["accept-encoding"] == "identity"


@pytest.mark.parametrize(
    ("wrong", "told"),
    [
        (
            {"headers": {"Authorization:": "Bearer abc"}},
            "'Authorization:' is not a valid header name",
        ),
        ({"headers": {"": "x"}}, "'' is not a valid header name"),
        ({"method": ""}, "'' is not an HTTP method"),
        ({"method": "GET /"}, "'GET /' is not an HTTP method"),
    ],
)
async def test_an_invalid_header_name_or_method_is_refused(
    ask: Ask, wrong: dict[str, Any], told: str
) -> None:
    with pytest.raises(PayloadInvalid, match=told):
        await ask("/", **wrong)


@pytest.mark.parametrize("levels", [499, 600, 30_000])
async def test_an_answer_with_too_many_levels_is_kept_as_text(ask: Ask, levels: int) -> None:
    """The receiver has acted: a failure would be wrong, and another attempt would act again."""
    text = "[" * levels + "]" * levels
    body = await ask("/said", method="POST", body=text)
    assert (body if isinstance(body, str) else msgspec.json.encode(body).decode()) == text
    assert not is_too_deep(msgspec.json.encode({"status": 200, "body": body}))


@pytest.mark.parametrize(
    ("seconds", "ms"),
    [
        (1.5, 1_500),
        (604_800, 86_400_000),
        (float("inf"), 86_400_000),
        (float("nan"), None),
        (-1, 0),
    ],
)
def test_retry_after_is_capped_at_one_day(seconds: float, ms: int | None) -> None:
    """Falling back to the normal backoff would use up all attempts within seconds."""
    assert retry_after_ms(HttpFailed("answered 429", seconds)) == ms


ANSWER = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n"


@pytest.mark.parametrize(
    ("answer", "is_final"),
    [
        (
            ANSWER + b"\r\nZo\xc3\xab",
            True,
        ),  # The server counted characters instead of bytes.
        (ANSWER + b"Content-Encoding: gzip\r\n\r\nok", True),
        (ANSWER + b"Content-Encoding: br\r\n\r\nok", True),
        (ANSWER + b"\r\no", False),
        (b"", False),
    ],
)
async def test_a_post_that_was_answered_is_not_retried(answer: bytes, is_final: bool) -> None:
    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(answer)
        writer.close()

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/"
    tools = Tools(1)
    for method, kind in (("POST", HttpRefused if is_final else HttpFailed), ("GET", HttpFailed)):
        payload = msgspec.json.encode({"url": url, "method": method})
        with pytest.raises(kind):
            await Http(tools).start(payload, lambda: ContextStub("7", attempt=1))
    await tools.close()
    server.close()
