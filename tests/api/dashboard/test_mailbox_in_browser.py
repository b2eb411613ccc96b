"""The page of a job shows its mailbox, and sends messages to it."""

from typing import Any

import pytest
from browser import IN_SHARED_BROWSER, browsing

from quorate import Context, Scheduler, Worker
from quorate.testing import local_node

pytestmark = [pytest.mark.real, pytest.mark.needs_program("chromium"), *IN_SHARED_BROWSER]
MARKUP = "<img src=x onerror=alert(1)>"


async def test_people_see_a_mailbox_and_send_a_message() -> None:
    async with local_node() as url, browsing(url) as at:
        app = Scheduler(url, name="shop")

        @app.task()
        async def chat(ctx: Context) -> Any:
            await ctx.publish("status", {"step": MARKUP})
            message = await ctx.receive("first", topic="prompt", timeout="1h")
            assert message is not None
            await ctx.reply(message, "a fine reply")
            return message.payload

        async with Worker(app):
            await app.client.upgrade()
            handle = await chat.submit()
            await handle.send(MARKUP, topic="other")
            await at.open(f"#jobs?job={handle.id}")
            await at.sees(MARKUP)
            await at.sees("waits for prompt")
            await at.click("Send a message…")
            await at.page.locator("dialog [name=topic]").fill("prompt")
            await at.page.locator("dialog [name=payload]").fill("no quotes")
            await at.click("Send")
            await at.sees("This is not valid JSON")
            await at.picture("send a message")
            await at.page.locator("dialog [name=payload]").fill('{"n": 9007199254740993}')
            await at.click("Send")
            assert await handle.result(30) == {"n": 9007199254740993}
            await at.sees("The job ended without receiving 1 of its messages.")
            await at.sees("prompt · replied")
            await at.page.locator(".mailbox").get_by_role("button", name="Show").last.click()
            await at.sees("a fine reply")
            await at.picture("mailbox")
        await app.close()
