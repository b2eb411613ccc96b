"""A template's rollback replays dead letters under the rules of other repairs."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest
from repair_commands import command

from cluster.services.templates.job_migration import TemplateMigration
from quorate import Context
from quorate.errors import Conflict
from tests.quorate.durable.shop_releases import Shop, check, open_shop

ROLLBACK = "templates rollback sale --replay-failed"


@pytest.fixture
async def shop() -> AsyncIterator[Shop]:
    async with open_shop() as found:
        found.options = {"max_retries": 0}
        yield found


async def store_versions(shop: Shop) -> None:
    """The jobs of the second version fail after their charge."""

    async def order(address: str, ctx: Context) -> None:
        await shop.step("charge")
        await ctx.run("ship", check, address)

    await shop.add(order)
    for address in ("home", "bad"):
        job = {"name": "order", "payload": {"address": address}}
        await shop.site.client.templates.set("sale", job=job)


async def fail_a_job(shop: Shop) -> None:
    shop.job = await shop.site.client.templates.submit("sale")
    await asyncio.sleep(2)


async def version_and_status(shop: Shop) -> tuple[int, str]:
    return (await shop.site.client.templates.get("sale")).active_version, await shop.job.status()


@pytest.mark.parametrize(("flag", "typed"), [("--yes", None), ("", "y\n")])
async def test_a_marked_replay_needs_a_yes(shop: Shop, flag: str, typed: str | None) -> None:
    await store_versions(shop)
    await fail_a_job(shop)
    code, text = await command(shop, ROLLBACK)
    assert code == 1 and "may charge again: 'charge'" in text
    assert await version_and_status(shop) == (2, "failed")
    assert (await command(shop, f"{ROLLBACK} {flag}", typed))[0] == 0
    assert await version_and_status(shop) == (1, "completed")


async def test_python_confirms_the_preview_of_the_refusal(shop: Shop) -> None:
    await store_versions(shop)
    await fail_a_job(shop)
    templates = shop.site.client.templates
    with pytest.raises(Conflict, match="needs a confirmation") as refusal:
        await templates.rollback("sale", replay_failed=True)
    preview = refusal.value.preview
    assert preview is not None
    view = await templates.rollback("sale", replay_failed=True, confirm=preview.digest)
    assert (view.jobs_replayed, view.preview) == (1, preview)


async def test_a_job_that_fails_after_the_preview_stays(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    await store_versions(shop)
    client = shop.site.client
    await client.queues.pause("default")
    await fail_a_job(shop)
    replay = TemplateMigration.failed

    async def late(*arguments: Any) -> None:
        await client.queues.resume("default")
        await asyncio.sleep(2)
        await replay(*arguments)

    monkeypatch.setattr(TemplateMigration, "failed", late)
    code, text = await command(shop, ROLLBACK)
    assert code == 1 and "needs a confirmation" in text
    assert await version_and_status(shop) == (1, "failed")
