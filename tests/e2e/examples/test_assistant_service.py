"""Runs `examples/assistant` as the deploy guide says, and causes faults while a browser watches.

The judges are outside the cluster: the page, the provider's ledger and the service's database.
"""

import asyncio
import shutil
import sys
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from aiohttp.test_utils import TestServer

from chaos.live.databases import Database
from chaos.live.processes import ROOT, Child, LocalCluster, free_ports
from examples.assistant.provider import CALLS_MAX, Call, Provider
from quorate import Client
from tests.api.dashboard.browser import browsing, expect, needs_chromium
from tests.e2e.conftest import FLAGS, output_of, quorate
from tests.e2e.tcp_proxy import FailingProxy

pytestmark = [
    pytest.mark.real,
    pytest.mark.counts_work,
    pytest.mark.needs_program("chromium"),
    needs_chromium,
    pytest.mark.timeout(400),
]
psycopg = pytest.importorskip("psycopg")

APP = "assistant.agent:app"
FREE_BUDGET = 400
TOPIC = "watched <img src=x onerror=alert(1)>"
RECORD_TEXTS = """
window.shown = [];
new MutationObserver(() => {
  for (const id of ["outline", "draft"]) shown.push(document.getElementById(id).textContent);
}).observe(document.body, { childList: true, subtree: true });
"""


class HeldProvider(Provider):
    """Holds the answers about TOPIC, so that each fault hits in mid-stream."""

    def __init__(self) -> None:
        super().__init__()
        self.allowed = Counter[int]()  # The number of tokens, by the index in `watched`.

    def is_held(self, call: Call) -> bool:
        watched = self.watched()
        return call in watched and len(call.answer) >= self.allowed[watched.index(call)]

    async def think(self, call: Call) -> None:
        await super().think(call)
        while self.is_held(call):  # noqa: ASYNC110
            await asyncio.sleep(0.05)

    def watched(self) -> list[Call]:
        return [call for call in self.calls if TOPIC in call.prompt and not call.refusal]


class Service:
    """The example's processes on a cluster that has the keys of the deploy guide."""

    def __init__(self, cluster: LocalCluster, database: Database, provider_url: str) -> None:
        self.cluster = cluster
        self.database = database
        self.folder = cluster.folder
        self.web_address, self.proxy_address = (f"127.0.0.1:{port}" for port in free_ports(2))
        self.proxy = FailingProxy(self.proxy_address, self.web_address)
        self.tokens: dict[str, str] = {}
        self.env = {
            "DATABASE_URL": database.url.replace("postgresql:", "postgresql+psycopg:"),
            "PROVIDER_URL": provider_url,
            "QUORATE_NODES": cluster.urls,
            "QUORATE_KEY": "",
        }

    def environment(self, release: str, key: str) -> dict[str, str]:
        path = f"{ROOT}:{self.folder / release}"
        return {**self.env, "PYTHONPATH": path, "QUORATE_KEY_FILE": str(self.folder / key)}

    async def run(self, release: str, *argv: str) -> str:
        """Runs a Python module with the code of a release, and with the administrator's key."""
        variables = [f"{k}={v}" for k, v in self.environment(release, "admin.key").items()]
        return await output_of("env", *variables, sys.executable, "-m", *argv)

    async def admit(self, release: str) -> None:
        """Each release names itself in the outcome of a sent mail."""
        code = shutil.copytree(ROOT / "examples/assistant", self.folder / release / "assistant")
        agent = code / "agent.py"
        agent.write_text(agent.read_text().replace('"sent"', f'"sent by {release}"'))
        await self.run(release, "quorate", "apps", "deploy", APP, "--release", release, "--canary")

    async def promote(self, release: str) -> None:
        await self.run(release, "quorate", "apps", "promote", "assistant", release)

    async def worker(self, name: str, release: str) -> Child:
        flags = ["--release", release, "--outbox", self.env["DATABASE_URL"]]
        return await self.cluster.worker(
            name, APP, 8, flags, self.environment(release, "worker.key")
        )

    async def start(self) -> None:
        await self.admit("v1")
        for line in (await self.run("v1", "assistant.database")).splitlines():
            self.tokens[line.split()[0]] = line.partition("token=")[2]
        create = ("access", "create", "shop-web", "--role", "submitter", "--answers")
        (self.folder / "web.key").write_text(await self.run("v1", "quorate", *create))
        port = self.web_address.partition(":")[2]
        argv = [sys.executable, "-m", "uvicorn", "assistant.web:api", "--port", port]
        self.web = Child("web", argv, self.folder, self.environment("v1", "web.key"))
        self.cluster.workers.append(self.web)  # The cluster kills it at the end.
        await self.web.start()
        await self.proxy.start()

        async def serves() -> bool:
            assert self.web.is_running, self.web.log_text()
            return "Uvicorn running" in self.web.log_text()

        await self.cluster.until(serves, "the web process")

    async def request(self, customer: str, path: str, body: Any = None) -> tuple[int, Any]:
        async with aiohttp.request(
            "GET" if body is None else "POST",
            f"http://{self.web_address}{path}",
            json=body,
            cookies={"token": self.tokens[customer]},
        ) as response:
            is_json = response.content_type == "application/json"
            return response.status, await response.json() if is_json else None

    async def order(self, customer: str, count: int) -> list[str]:
        paths = []
        for number in range(count):
            topic = f"invoice {number} of {customer}"
            status, mail = await self.request(customer, "/mails", {"topic": topic})
            assert status == 202
            paths.append(f"/mails/{mail['id']}")
        return paths

    async def approve_to_the_end(self, customer: str, path: str) -> dict[str, Any]:
        while True:
            status, mail = await self.request(customer, path)
            assert status in (200, 503)
            if mail and mail["outcome"]:
                return mail
            if mail and mail["needs_approval"]:
                await self.request(customer, f"{path}/approval", {"approved": True})
            await asyncio.sleep(0.5)

    def sent_mails(self) -> list[tuple[str, str, str]]:
        query = "SELECT customer, text, approved_by FROM sent_mails JOIN mails USING (id)"
        with psycopg.connect(self.database.url) as connection:
            return connection.execute(query).fetchall()


@pytest.fixture
def provider() -> HeldProvider:
    return HeldProvider()


@pytest.fixture
async def service(
    tmp_path: Path, postgresql: Database, provider: HeldProvider, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[Service]:
    await quorate("cluster", "keygen", str(tmp_path))
    flags = [
        *FLAGS,
        *("--cluster-secret-file", str(tmp_path / "cluster_secret")),
        *("--access-key-file", str(tmp_path / "admin.key")),
        *("--worker-key-file", str(tmp_path / "worker.key")),
    ]
    monkeypatch.setenv("QUORATE_KEY", (tmp_path / "admin.key").read_text().strip())
    async with AsyncExitStack() as stack:
        server = TestServer(provider.application(), handler_cancellation=True)
        await stack.enter_async_context(server)
        cluster = await stack.enter_async_context(LocalCluster(tmp_path, flags=flags))
        service = Service(cluster, postgresql, f"http://127.0.0.1:{server.port}")
        await service.start()
        stack.callback(service.proxy.fail, "dies")
        yield service


async def check_page(page: Any, provider: HeldProvider) -> str:
    """The page has only ever shown the start of one answer, as text. Returns the draft."""
    answers = ["".join(call.answer) for call in provider.watched()]
    _, outline, draft = answers
    assert await page.locator("#outline").text_content() == outline
    assert await page.locator("#draft").text_content() == draft
    assert await page.locator("img").count() == 0
    shown = await page.evaluate("shown")
    assert shown
    for text in shown:
        assert any(answer.startswith(text) for answer in answers)
    return draft


async def check_mails(service: Service, orders: dict[str, list[str]], draft: str) -> None:
    """Approves the backlog. `draft` is that of the mail that the browser has approved."""
    drafts = [("ann", draft)]
    outcomes = {customer: Counter[str]() for customer in orders}
    for customer, paths in orders.items():
        for path in paths:
            mail = await service.approve_to_the_end(customer, path)
            outcomes[customer][mail["outcome"]] += 1
            if mail["outcome"] == "sent by v2":
                drafts.append((customer, mail["texts"]["draft"]))
    assert outcomes["ben"] == {"sent by v2": 16}
    assert outcomes["ann"].keys() - {"sent by v2"} == {"budget spent"}

    # The database has each approved draft once, with the person who approved it.
    sent = service.sent_mails()
    assert sorted((customer, text) for customer, text, _ in sent) == sorted(drafts)
    assert all(by.startswith(f"{customer}, by shop-web") for customer, _, by in sent)


async def check_bill(service: Service, provider: Provider) -> None:
    # The provider has never seen more than its rate, and has billed each prompt once.
    assert len(provider.calls) > CALLS_MAX
    assert {call.refusal for call in provider.calls} == {"", "overloaded"}
    billed = [call for call in provider.calls if call.billed_tokens]
    assert set(Counter(call.prompt for call in billed).values()) == {1}

    # No estimate is too low, so the free customer exceeds the budget by less than one call.
    costs = [call.billed_tokens for call in billed if call.user == "ann"]
    assert sum(costs) < FREE_BUDGET + max(costs)
    async with Client(service.cluster.urls) as client:
        assert (await client.limits.get("free", "ann")).spent == sum(costs)


async def test_the_service_survives_its_faults(service: Service, provider: HeldProvider) -> None:
    cluster = service.cluster
    first_worker = await service.worker("first", "v1")
    await service.promote("v1")

    async def stream(step: str, call_number: int, tokens: int) -> None:
        """Lets a call go on to this many tokens. The page must then show exactly those."""
        provider.allowed[call_number] = tokens

        async def has_sent() -> bool:
            calls = provider.watched()
            return len(calls) > call_number and len(calls[call_number].answer) >= tokens

        await cluster.until(has_sent, f"{tokens} tokens of call {call_number}")
        await expect(page.locator(step)).to_have_text(
            "".join(provider.watched()[call_number].answer)
        )

    async with browsing(f"http://{service.proxy_address}") as browser:
        page = browser.page
        await page.goto(f"{browser.url}/sign-in?token={service.tokens['ann']}")
        await page.get_by_label("Topic").fill(TOPIC)
        await browser.click("Write")
        await page.wait_for_url("**/?mail=*")
        watched_path = f"/mails/{page.url.partition('=')[2]}"
        await page.evaluate(RECORD_TEXTS)
        await stream("#outline", 0, 5)

        # The browser's connection is cut, and tokens are sent meanwhile.
        service.proxy.fail("dies")
        provider.allowed[0] = 10
        await browser.sees("The request failed")
        await service.proxy.start()
        await stream("#outline", 0, 15)

        # The worker dies in mid-stream, so the call starts again with another answer.
        second_worker = await service.worker("second", "v1")
        await first_worker.kill()
        await stream("#outline", 1, 5)
        await stream("#outline", 1, 30)

        # The leader dies in mid-stream, while both customers have a backlog.
        await stream("#draft", 2, 15)
        orders = {"ann": await service.order("ann", 6), "ben": await service.order("ben", 16)}
        await (await cluster.leader()).kill()
        await stream("#draft", 2, 20)

        # A release is deployed in mid-stream. The old worker finishes its call.
        await service.admit("v2")
        await service.worker("third", "v2")
        stopping = asyncio.create_task(second_worker.stop(patience_seconds=120))
        await stream("#draft", 2, 25)
        await stream("#draft", 2, 30)
        assert await stopping == 0
        await service.promote("v2")

        await expect(page.locator("#approval")).to_be_visible()
        status, _ = await service.request("ben", f"{watched_path}/approval", {"approved": False})
        assert status == 404
        await browser.click("Send")
        await expect(page.locator("#status")).to_have_text("sent by v2")
        draft = await check_page(page, provider)

    await check_mails(service, orders, draft)
    await check_bill(service, provider)
    assert "Traceback" not in service.web.log_text()
