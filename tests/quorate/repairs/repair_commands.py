"""The command line, an order and a billing workflow for the tests of repairs."""

import asyncio
import io
import shlex
from collections.abc import Coroutine
from contextlib import redirect_stderr, redirect_stdout
from typing import Any, TextIO
from unittest.mock import patch

from quorate import Context
from quorate.cli import main
from tests.quorate.durable.shop_releases import Shop, check


async def command(
    shop: Shop, line: str, typed: str | None = None, stdout: TextIO | None = None
) -> tuple[int, str]:
    """Runs a command as a script does, or at a terminal if `typed` is given."""
    loop = asyncio.get_running_loop()

    def run_on_loop(work: Coroutine[Any, Any, Any]) -> Any:
        return asyncio.run_coroutine_threadsafe(work, loop).result()

    class Stream(io.TextIOWrapper):
        def isatty(self) -> bool:
            return typed is not None

    written = io.BytesIO()
    output = Stream(written, write_through=True)
    with (
        patch("asyncio.run", run_on_loop),
        patch("sys.stdin", Stream(io.BytesIO((typed or "").encode()))),
        patch.dict("os.environ", QUORATE_NODES=shop.site.url),
        redirect_stdout(stdout or output),
        redirect_stderr(output),
    ):
        code = await asyncio.to_thread(main, shlex.split(line.removeprefix("quorate ")))
    await asyncio.sleep(2)
    text = written.getvalue().decode()
    print("$", line, "\n" + text)
    return code, text


def advice(text: str, place: int = 0) -> str:
    return [each.strip() for each in text.splitlines() if each.startswith("  quorate ")][place]


def keys(shop: Shop) -> dict[Any, int]:
    return {name: len({*used}) for name, used in shop.keys.items()}


async def fail_once(shop: Shop) -> None:
    shop.done.append("try")
    await check("bad" if shop.done.count("try") == 1 else "home")


async def begin_order(shop: Shop) -> None:
    async def order(ctx: Context) -> None:
        await shop.step("charge")
        await ctx.run("ship", check, "bad")

    await shop.begin(order)


async def start_billing(shop: Shop, *, has_teardown: bool) -> str:
    app = shop.app(check)
    flow = app.workflow("billing")

    @flow.task(max_retries=0)
    async def connect(ctx: Context) -> list[str]:
        await ctx.run("log in", check, "bad" if "outage" in shop.done else "home")
        shop.done.append("connect")
        return ["ann", "bob", "cy"]

    @flow.task(each=connect, max_retries=0)
    async def bill(name: str, ctx: Context) -> str:
        await shop.step(name)
        if name == "bob":
            await ctx.run("invoice", fail_once, shop)
        return name

    @flow.task()
    async def report(bill: list[str]) -> None:
        shop.done.append(bill)

    async def disconnect() -> None:
        shop.done.append("disconnect")

    if has_teardown:
        flow.task(after=report, teardown_of=connect)(disconnect)
    app.cron("0 3 * * *")(flow)
    await shop.site.start(app, release="1")
    await command(shop, "schedules backfill billing 2025-03-01 2025-03-01")
    return (await shop.site.client.workflows.list()).items[0].id
