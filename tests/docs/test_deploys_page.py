"""Follows docs/use/deploys.md: the plan prints what the page says, and the rollback works."""

import asyncio
import re
import shlex
import sys
from pathlib import Path
from types import ModuleType

import pytest

from quorate import Client
from quorate.cli import main
from quorate.deploys import deploying
from tests.quorate.application_site import Site, site

__all__ = ["site"]  # a fixture

ROOT = Path(__file__).parents[2]
PAGE = (ROOT / "docs/use/deploys.md").read_text(encoding="utf-8")
PLAN = re.compile(r"^\$ (quorate apps plan .*?)\n(.*?)^```", re.MULTILINE | re.DOTALL)
VARIES = re.compile(r"\b[0-9a-f]{12}\b|\d{4}-\d\d-\d\d|\(\d+, \d+\)")  # versions, dates and job ids


def test_the_readme_shows_the_same_plan() -> None:
    readme = (ROOT / "README.md").read_text(encoding="utf-8")
    assert PLAN.findall(readme) == PLAN.findall(PAGE) != []


async def test_a_release_is_planned_deployed_and_rolled_back(
    site: Site, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def load(code: str) -> ModuleType:
        module = ModuleType("shop")
        exec(compile(code, "shop.py", "exec", dont_inherit=True), vars(module))
        monkeypatch.setitem(sys.modules, "shop", module)
        return module

    async def run(command: str) -> tuple[int, str]:
        code = await asyncio.to_thread(main, [*shlex.split(command)[1:], "--no-json"])
        return code, capsys.readouterr().out

    monkeypatch.setenv("QUORATE_NODES", site.url)
    monkeypatch.setenv("QUORATE_KEY", admin_key := (await site.client.access.init()).key)
    first, second = re.findall(r"(?ms)^```python\n(.*?)^```", PAGE)
    ((plan, shown),) = PLAN.findall(PAGE)
    pipeline = (ROOT / "docs/use/plan.md").read_text(encoding="utf-8")
    (create_key,) = re.findall(r"(?m)^quorate access create .*", pipeline)

    old = load(first)
    old_worker = await site.start(old.app, release="v1")
    for order in (1, 2):
        await old.ship.submit(order, "1 Main Street", delay="20s")

    monkeypatch.setenv("QUORATE_KEY", (await run(create_key))[1].strip())
    load(second)
    code, printed = await run(plan)
    assert (code, VARIES.sub("", printed)) == (1, VARIES.sub("", shown))
    fixed = second.replace("carrier: str", 'carrier: str = "post"')
    load(fixed)
    assert (await run(plan))[0] == 0

    monkeypatch.setenv("QUORATE_KEY", admin_key)
    new = load(fixed)
    async with Client() as client:

        async def timing() -> str | None:
            await asyncio.sleep(3)
            return (await client.schedules.get("cleanup")).schedule

        (admit,) = re.findall(r"(?m)^quorate apps deploy .* --canary$", PAGE)
        (promote,) = re.findall(r"(?m)^quorate apps promote shop v2$", PAGE)
        (roll_back,) = re.findall(r"(?m)^quorate apps promote shop v1$", PAGE)
        (retire,) = re.findall(r"(?m)^quorate apps retire shop v2$", PAGE)
        assert (await run(admit))[0] == 0
        new_worker = await site.start(new.app, release="v2")
        assert await timing() == "0 3 * * *"
        assert (await run(promote))[0] == 0
        assert await timing() == "0 4 * * *"
        assert (await run(roll_back))[0] == 0
        assert (await run(retire))[0] == 0
        assert await timing() == "0 3 * * *"
        await site.stop(new_worker)
    await site.stop(old_worker)
    await old.app.close()
    await new.app.close()


async def test_a_canary_gets_a_share_or_the_jobs_that_name_its_release(site: Site) -> None:
    old, same_tasks, more_tasks = site.app(), site.app(), site.app()
    ship = site.task(old, "ship", "old")
    site.task(same_tasks, "ship", "canary")
    site.task(more_tasks, "ship", "canary")
    site.task(more_tasks, "digest", "canary")

    async def workers_of_four_jobs(**options: object) -> set[str]:
        site.ran.clear()
        for _ in range(4):
            await ship.submit(**options)
            await asyncio.sleep(0.5)
        return set(site.ran)

    await site.start(old, release="v1")
    await site.client.apps.pin("shop")
    canary = await site.start(same_tasks, release="v2")
    assert await workers_of_four_jobs() == {"old", "canary"}
    await site.stop(canary)
    await site.start(more_tasks, release="v3")
    assert await workers_of_four_jobs() == {"old", "canary"}
    assert await workers_of_four_jobs(delay=0.1) == {"old", "canary"}
    assert await workers_of_four_jobs(release="v3") == {"canary"}


async def test_a_newer_worker_finishes_its_jobs_after_a_rollback(site: Site) -> None:
    old, new = site.app(), site.app()

    @old.task(name="ship")
    async def old_ship(order: int, address: str) -> None: ...

    @new.task(name="ship")
    async def new_ship(order: int, address: str, carrier: str = "post") -> str:
        return carrier

    for release, app in (("v1", old), ("v2", new)):
        await deploying.deploy(app, site.client, release=release)
        await site.start(app, release=release)
    job = await new_ship.submit(1, "1 Main Street", "air", delay=10)
    await deploying.deploy(old, site.client, release="v1", strict=False)
    await site.client.apps.wait_drained("shop", "v2", timeout=90)
    assert (await job.result(timeout=1), await site.release()) == ("air", "v1")
