"""Tests the address rules and the limits for outgoing requests to URLs that users supply.

All requests go to servers on loopback, because the tests resolve names from their own table."""

import asyncio
import socket
from base64 import b64encode
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

import msgspec
import pytest
from aiohttp import web
from aiohttp.abc import AbstractResolver, ResolveResult

from quorate import Worker
from quorate.clients.payloads import PayloadWithSecrets
from quorate.executors import Tools
from quorate.executors.http import Http, HttpRefused
from quorate.system.outgoing import AddressRules, NotAllowed, NotAnswered, Outgoing
from quorate.testing import ContextStub

Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]


class Table(AbstractResolver):
    """A resolver that returns a name's next address on each lookup, and then repeats the last."""

    def __init__(self, **names: list[str]) -> None:
        self._names = names

    async def resolve(
        self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_INET
    ) -> list[ResolveResult]:
        left = self._names.get(host.partition(".")[0], ["127.0.0.1"])
        address = left.pop(0) if len(left) > 1 else left[0]
        return [
            ResolveResult(hostname=host, host=address, port=port, family=family, proto=0, flags=0)
        ]

    async def close(self) -> None:
        return


class Site:
    """A server that counts who connects."""

    def __init__(self, port: int, met: Counter[str]) -> None:
        self.port, self.met = port, met


@asynccontextmanager
async def serving(handler: Handler, *addresses: str) -> AsyncIterator[Site]:
    met: Counter[str] = Counter()

    async def count(request: web.Request) -> web.StreamResponse:
        assert request.transport is not None
        met[request.transport.get_extra_info("sockname")[0]] += 1
        return await handler(request)

    app = web.Application()
    app.router.add_route("*", "/{rest:.*}", count)
    runner = web.AppRunner(app)
    await runner.setup()
    port = 0
    for address in addresses or ("127.0.0.1",):
        await web.TCPSite(runner, address, port).start()
        port = port or runner.addresses[0][1]
    try:
        yield Site(port, met)
    finally:
        await runner.cleanup()


@asynccontextmanager
async def door(rules: str = "any", **names: list[str]) -> AsyncIterator[Outgoing]:
    outgoing = Outgoing(AddressRules.parse(rules), resolver=Table(**names))
    try:
        yield outgoing
    finally:
        await outgoing.close()


async def hello(request: web.Request) -> web.Response:
    return web.Response(text="hello")


@pytest.mark.parametrize(
    ("address", "scopes"),
    [
        ("93.184.216.34", "any public"),
        ("2606:2800:220:1::1", "any public"),
        ("::ffff:93.184.216.34", "any public"),
        ("127.0.0.1", "any"),
        ("::1", "any"),
        ("::", "any"),
        ("0.0.0.0", "any"),
        ("10.1.2.3", "any"),
        ("100.64.0.1", "any"),
        ("172.16.0.1", "any"),
        ("192.168.1.1", "any"),
        ("fd12::1", "any"),
        ("224.0.0.1", "any"),
        ("ff0e::1", "any"),
        ("::ffff:10.0.0.1", "any"),
        ("64:ff9b::a00:1", "any"),
        ("2002:a00:1::1", "any"),
        ("::127.0.0.1", "any"),
        ("169.254.169.254", ""),
        ("::ffff:169.254.169.254", ""),
        ("64:ff9b::a9fe:a9fe", ""),
        ("fe80::1", ""),
        ("fe80::1%2", ""),
        ("fd00:ec2::254", ""),
        ("100.100.100.200", ""),
        ("168.63.129.16", ""),
    ],
)
def test_addresses_have_a_scope(address: str, scopes: str) -> None:
    """Only the rules are evaluated. Nothing is sent."""
    allowed = [scope for scope in ("any", "public") if AddressRules(scope).allow(address)]
    assert allowed == scopes.split()


def test_networks_are_allowed_besides() -> None:
    rules = AddressRules.parse("public, 10.2.0.0/16,fe80::/10")
    assert [rules.allow(at) for at in ("10.2.0.1", "::ffff:10.2.0.1", "10.3.0.1")] == [1, 1, 0]
    assert rules.allow("fe80::1")
    assert str(rules) == "public,10.2.0.0/16,fe80::/10"


@pytest.mark.parametrize("text", ["", " , ", "private", "10.2.0.1/16", "any;public"])
def test_a_wrong_rule_is_refused_before_anything_runs(text: str) -> None:
    with pytest.raises(ValueError, match="any, public, or networks like"):
        Worker(http_to=text)


WAYS = [
    "127.0.0.1", "127.1", "127.0.1", "2130706433", "0x7f000001", "0x7f.1", "0177.0.0.1",
    "017700000001", "127.000.000.001", "[::1]", "[::ffff:127.0.0.1]", "[::ffff:7f00:1]",
    "[0:0:0:0:0:0:0:1]", "localhost", "LOCALHOST", "localhost.", "a.localhost", "me@127.0.0.1",
    "127.0.0.1.", "\uff11\uff12\uff17.0.0.1", "127\u30020.0.1", "own.example", "own.example.",
    "127.0.0.2", "127.255.255.254", "0", "0.0.0.0", "0x0", "[::]", "0x7F000001", "0x7f.0.0.1",
    "127.0x0.0.1", "0177.1", "00000177.0.0.1", "%31%32%37.0.0.1", "\u2460\u2461\u2466.0.0.1",
    "[::ffff:0:0]", "[::FFFF:127.0.0.1]", "[0000:0000:0000:0000:0000:0000:0000:0001]",
    "me:word@[::1]", "public.example@127.0.0.1", "LocalHost.",
]  # fmt: skip


@pytest.mark.real
async def test_every_spelling_of_localhost_is_refused() -> None:
    async with serving(hello, "127.0.0.1", "::1") as site, door("public") as outgoing:
        for way in WAYS:
            with pytest.raises(NotAllowed):
                await outgoing.send("GET", f"http://{way}:{site.port}/")
        assert not site.met


@pytest.mark.real
async def test_no_redirect_leads_to_this_machine() -> None:
    """The first server is allowed, and redirects to each spelling in `WAYS`."""

    async def away(request: web.Request) -> web.Response:
        way = WAYS[int(request.query["way"])]
        return web.Response(status=302, headers={"Location": f"http://{way}:{site.port}/"})

    async with (
        serving(hello, "127.0.0.1", "::1") as site,
        serving(away, "127.0.0.3") as first,
        door("127.0.0.3/32") as outgoing,
    ):
        for number in range(len(WAYS)):
            with pytest.raises(NotAllowed):
                await outgoing.send("GET", f"http://127.0.0.3:{first.port}/?way={number}")
        assert first.met == {"127.0.0.3": len(WAYS)}
        assert not site.met


async def test_a_name_is_checked_each_time_it_is_resolved() -> None:
    """The first look-up is fine, the next one leads elsewhere."""
    turning = ["127.0.0.1", "127.0.0.2"]
    async with serving(hello, *turning) as site:
        url = f"http://turning.example:{site.port}/"
        async with door("127.0.0.1/32", turning=turning) as outgoing:
            assert (await outgoing.send("GET", url)).status == 200
        async with door("127.0.0.1/32", turning=turning) as outgoing:
            with pytest.raises(NotAllowed, match=r"goes to turning\.example, .*: 127.0.0.1/32"):
                await outgoing.send("GET", url)
        assert site.met == {"127.0.0.1": 1}


async def test_a_redirect_is_checked_like_the_request() -> None:
    async def away(request: web.Request) -> web.Response:
        return web.Response(status=307, headers={"Location": f"http://127.0.0.2:{site.port}/"})

    async with (
        serving(away, "127.0.0.1", "127.0.0.2") as site,
        door("127.0.0.1/32") as outgoing,
    ):
        with pytest.raises(NotAllowed, match=r"goes to 127\.0\.0\.2"):
            await outgoing.send("POST", f"http://127.0.0.1:{site.port}/", data=b"x")
        assert site.met == {"127.0.0.1": 1}


async def test_a_proxy_is_asked_for_others_and_not_for_this_machine(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def tell(request: web.Request) -> web.Response:
        return web.Response(text=f"{request.raw_path} {request.headers.get('Proxy-Authorization')}")

    async def asked(url: str, rules: str = "public") -> str:
        async with door(rules) as outgoing:
            return (await outgoing.send("GET", url)).body.decode()

    async with serving(tell) as proxy:
        at = f"127.0.0.1:{proxy.port}"
        monkeypatch.setenv("http_proxy", f"http://me:word@{at}")
        monkeypatch.setenv("no_proxy", "near.example")
        far = f"http://far.example:{proxy.port}/a?b"
        assert await asked(far) == f"{far} Basic bWU6d29yZA=="
        assert await asked(f"http://{at}/own", "any") == "/own None"
        assert await asked(f"http://near.example:{proxy.port}/own", "any") == "/own None"
        with pytest.raises(NotAllowed, match=r"goes to 127\.0\.0\.1"):
            await asked(f"http://{at}/own")
        monkeypatch.setenv("http_proxy", at)
        assert await asked(far) == f"{far} None"
        monkeypatch.setenv("http_proxy", "socks5://127.0.0.1:1")
        assert await asked(f"http://far.example:{proxy.port}/own", "any") == "/own None"


@pytest.mark.real
async def test_size_and_time_are_bounded() -> None:
    given_up = asyncio.Event()

    async def endless(request: web.Request) -> web.StreamResponse:
        answer = web.StreamResponse()
        await answer.prepare(request)
        if request.path == "/silent":
            await given_up.wait()  # the site waits for its handlers when it ends
            return answer
        while True:
            await answer.write(b"x" * 1000)

    async with serving(endless) as site, door() as outgoing:
        url = f"http://127.0.0.1:{site.port}/"
        answer = await outgoing.send("GET", url, bytes_max=5_000)
        assert (answer.body, answer.is_cut) == (b"x" * 5_000, True)
        with pytest.raises(NotAnswered):
            await outgoing.send("GET", f"{url}silent", seconds=0.05)
        given_up.set()


@pytest.mark.parametrize("url", ["file:///etc/passwd", "http://", "http://[", "http://a:99999/"])
async def test_an_invalid_url_is_refused(url: str) -> None:
    async with door() as outgoing:
        with pytest.raises(NotAllowed):
            await outgoing.send("GET", url)


async def test_the_error_of_a_refused_request_hides_credentials() -> None:
    async with serving(hello) as site:
        tools = Tools(1)
        tools.http_to = AddressRules("public")
        payload = b'{"url": "http://me:word@127.0.0.1:%d/?token=abc"}' % site.port
        with pytest.raises(HttpRefused) as caught:
            await Http(tools).start(payload, lambda: ContextStub("7", attempt=1))
        await tools.close()
        assert "word" not in str(caught.value)
        assert "abc" not in str(caught.value)
        assert not site.met


async def test_the_error_for_a_malformed_response_hides_the_url() -> None:
    """The whole URL of a chat webhook is a secret."""

    async def babble(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HELLO\r\n\r\n")
        writer.close()

    async with await asyncio.start_server(babble, "127.0.0.1", 0) as server, door() as outgoing:
        port = server.sockets[0].getsockname()[1]
        for place in (f"127.0.0.1:{port}/word", f"127.0.0.1:{port}word", "me:word/x@127.0.0.1"):
            with pytest.raises((NotAnswered, NotAllowed)) as refused:
                await outgoing.send("POST", f"http://{place}", data=b"x")
            assert "word" not in str(refused.value)


async def test_a_secret_in_an_address_may_have_any_character() -> None:
    async def back(request: web.Request) -> web.Response:
        return web.json_response([request.headers.get("Authorization"), dict(request.query)])

    word = "a/b#c?d&e"
    async with serving(back) as site:
        url = f"http://me:secret://key@127.0.0.1:{site.port}/?t=secret://key"
        stored = msgspec.json.encode({"url": url})
        payload = PayloadWithSecrets(
            stored.replace(b"secret://key", word.encode()), stored, {"key": word}
        )
        output = await Http(tools := Tools(1)).start(payload, lambda: ContextStub("7", attempt=1))
        await tools.close()
    person = b64encode(f"me:{word}".encode()).decode()
    assert output["body"] == [f"Basic {person}", {"t": word}]


async def test_outgoing_can_be_used_again_after_close() -> None:
    async with serving(hello) as site:
        outgoing = Outgoing()
        for _ in range(2):
            assert (await outgoing.send("GET", f"http://127.0.0.1:{site.port}/")).status == 200
            await outgoing.close()
