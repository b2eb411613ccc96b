"""Tests filling in, comparing and rolling back templates, in a real browser."""

import re
import shlex
from typing import Any

import msgspec
import pytest
from browser import IN_SHARED_BROWSER, browsing, expect, overwrite

from quorate import Client
from quorate.testing import local_node

pytestmark = [pytest.mark.real, pytest.mark.needs_program("chromium"), *IN_SHARED_BROWSER]

PARAMETERS: dict[str, Any] = {
    "day": {"type": "date", "default": "2026-12-24"},
    "at": {"type": "time", "default": None},
    "pages": {"type": "integer", "maximum": 50},
    "size": {"choices": ["small", 7], "type": "any", "default": 7},
    "text": {"example": "it's <b>bold\nhere"},
    "to": {"type": "list", "default": ["ann"]},
    "urgent": {"type": "boolean"},
}
WANTED = {
    "at": None, "day": "2026-12-31", "pages": 9, "size": "small", "text": "it's <b>bold\nhere",
    "to": ["bob"], "urgent": True,
}  # fmt: skip


@pytest.mark.in_ci
async def test_a_template_is_filled_in_and_rolled_back() -> None:
    payload = {name: {"$param": name} for name in PARAMETERS}
    async with local_node() as url, Client(url) as client, browsing(url) as at:
        for task in ("report", "reprot"):
            job = {"name": task, "payload": payload}
            text = "<script>alert(1)</script>"
            await client.templates.set("report", job=job, parameters=PARAMETERS, description=text)
        await at.open("#now")
        await at.page.keyboard.press("m")
        await at.click("report", "row")
        await at.click("Submit")
        await at.sees("This is required.")
        await expect(at.page.locator("[name=pages]")).to_be_focused()
        for name, value in (("pages", "90"), ("day", "2026-12-31"), ("to", '["bob"]')):
            await at.page.locator(f"[name={name}]").fill(value)
        await at.page.locator("[name=size]").select_option("small")
        await at.page.locator("[name=urgent]").check()
        await at.click("Submit")
        await at.sees("this must be at most 50")
        await overwrite(at.page.locator("[name=pages]"), "9")
        await expect(at.page.locator("pre").first).not_to_contain_text(re.compile(r'"pages": ?90'))
        line = shlex.split(await at.page.locator("pre").first.inner_text())
        assert msgspec.json.decode(line[-1])["parameters"] == {
            name: value for name, value in WANTED.items() if value is not None
        }
        await at.click("Submit")
        await at.sees("Created")
        (job,) = (await client.jobs.list(name="reprot")).items
        assert job.payload == WANTED
        await at.settles()  # The page refreshes after a submission.
        await at.click("Compare")
        await at.sees("job / name")
        await at.click("Activate…")
        await at.page.locator("[name=reason]").fill("nobody has <i>this</i> task")
        await at.page.locator("[name=pending]").check()
        await at.click("Activate this version")
        await at.sees("Updated 1 job and 0 schedules")
        await at.sees("nobody has <i>this</i> task")
        assert (await client.jobs.get(job.id)).name == "report"
        await at.click(f"job {job.id}", "link")
        await at.sees("template:report@1")
