"""The alert on workers that are underused."""

import asyncio

from tests.quorate.application_site import Site, site

__all__ = ["site"]  # a fixture


async def test_it_fires_after_a_lull_and_ends_under_load(site: Site) -> None:
    app = site.app()

    @app.task()
    async def work() -> None:
        await asyncio.sleep(150)

    async def has_fired_after(seconds: float) -> bool:
        await asyncio.sleep(seconds)
        (alert,) = await app.client.alerts.list()
        return any(each.fired_at for each in alert.incidents)

    await app.client.alerts.set("idle", "low_utilisation", 0.7, lasting=30, quiet=0)
    assert not await has_fired_after(45)  # There is no worker.
    await site.start(app, slots=4, grace=0)
    await work.submit()
    await work.submit()
    assert not await has_fired_after(25)
    assert await has_fired_after(20)
    await work.submit()
    assert not await has_fired_after(15)
