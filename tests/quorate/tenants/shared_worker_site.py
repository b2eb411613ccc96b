"""A node with three tenants, and a shared worker whose jobs run a test's functions."""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

from quorate import Client, Context, Scheduler, Worker, outside_tenant
from quorate.testing import local_node

QUEUES = ["default", "billing", "red.default", "blue.default", "green.mail"]
KEYS = {"red": "cd" * 32, "green": "ef" * 32}


class Site:
    """An application whose jobs run the test's functions. Red and green are encrypted."""

    def __init__(self, admin: Client, app: Scheduler, url: str = "") -> None:
        self.admin, self.app, self.url = admin, app, url
        self.recorded: set[str] = set()

        @app.task(name="where")
        async def where(ctx: Context, text: str = "") -> str:
            return ctx.queue

        @app.task(name="cached", cache="1h")
        async def cached(ctx: Context) -> str:
            return ctx.job_id

        @app.task(name="echo")
        async def echo(value: Any) -> Any:
            return value

        @app.task(name="cached_echo", cache="1h")
        async def cached_echo(value: Any) -> Any:
            return value

        @app.task(name="account")
        async def account(ctx: Context) -> None:
            for turn in range(10):
                await ctx.reply(await ctx.receive(("m", turn), timeout=600), ctx.queue)

        @app.task(name="listen")
        async def listen(ctx: Context) -> Any:
            return (await ctx.event("paid", timeout=600)).payload

        @app.task(name="record")
        async def record(text: str, job: Any = None) -> None:
            assert text != "fail"
            self.recorded.add(text)

        @app.task(name="on_event")
        async def on_event(event: str, body: dict[str, str]) -> None:
            self.recorded.add(body["text"])

        @app.task(name="await_event")
        async def await_event(ctx: Context) -> None:
            self.recorded.add((await ctx.event("shipped", timeout=600)).payload)

        @app.task(name="inbox")
        async def inbox(ctx: Context) -> None:
            self.recorded.add((await ctx.receive("next", timeout=600)).payload)

        @app.task(name="probe")
        async def probe(ctx: Context) -> Any:
            return await self.body(ctx)

        self.where, self.cached, self.account = where, cached, account

    async def run(
        self, body: Callable[[Context], Awaitable[Any]], queue: str = "red.default"
    ) -> Any:
        self.body = body
        return await result(self.admin.submit("probe", queue=queue, max_retries=0))

    async def run_outside(self, body: Callable[[Context], Awaitable[Any]]) -> Any:
        """Runs `body` in a job of the tenant red, under `outside_tenant`."""

        async def outside(ctx: Context) -> Any:
            with outside_tenant():
                return await body(ctx)

        return await self.run(outside)

    async def deposit(self, key: str, queue: str = "red.default") -> Any:
        return await self.run(lambda _: self.app.messages.request(self.account.job(key=key)), queue)

    async def workflow(self, key: str, queue: str) -> Any:
        body = {"name": "f", "key": key, "steps": [{"id": "a", "name": "where"}]}
        post = self.app.client.transport.json
        return (await self.run(lambda _: post("POST", "/v1/workflows", body), queue))["id"]


async def result(submission: Awaitable[Any]) -> Any:
    return await (await submission).result(40)


@asynccontextmanager
async def running(
    folder: Path,
    *,
    key: str | None = None,
    encrypted: tuple[str, ...] = ("red", "green"),
    **settings: Any,
) -> AsyncIterator[Site]:
    keys = folder / "keys"
    keys.write_text("\n".join(["ab" * 32, *(f"{each}={KEYS[each]}" for each in encrypted)]) + "\n")
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        url = await enter(local_node(encryption_key_file=keys, data=folder / "data", **settings))
        is_new, key = not key, key or (await (await enter(Client(url))).access.init()).key
        admin = await enter(Client(url, key=key))
        for tenant in ("red", "blue", "green") if is_new else ():
            await admin.access.create(tenant, role="admin", tenant=tenant)
            if tenant != "blue":
                await admin.transport.json("PUT", f"/v1/tenants/{tenant}/encryption", {})
        site = Site(admin, Scheduler(url, key=key, name="shop"), url)
        stack.push_async_callback(site.app.close)
        await enter(Worker(site.app, queues=QUEUES, grace=0))
        with outside_tenant():  # The test shares the worker's process, but is no job.
            yield site
