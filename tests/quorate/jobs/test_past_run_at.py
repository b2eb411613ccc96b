"""A `run_at` in the past means now, unless it is plainly a duration."""

import asyncio
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from quorate.cli import main
from quorate.errors import ValidationError
from tests.quorate.application_site import Site, site

__all__ = ["site"]


@pytest.mark.parametrize("days", [1, 100_000])
async def test_every_route_runs_the_job_now(site: Site, days: int) -> None:
    past = datetime.now(UTC) - timedelta(days=days)
    app = site.app()
    remind = site.task(app, "remind", "ran")
    await site.start(app)
    await remind.submit(1, run_at=past)
    await remind.submit_many([2, 3], run_at=past)
    later = await remind.submit(4, delay="1h")
    await app.client.jobs.change(later.id, run_at=past)
    await app.client.templates.set("reminder", job={"name": "remind", "payload": 5})
    await app.client.templates.submit("reminder", run_at=past)
    command = ["submit", "remind", "--payload=6", f"--run-at={past}", "--nodes", site.url]
    assert await asyncio.to_thread(main, command) == 0
    await asyncio.sleep(1)
    assert sorted(value for _, value in site.ran) == [1, 2, 3, 4, 5, 6]


async def test_the_job_neither_overtakes_others_nor_has_used_up_its_time(site: Site) -> None:
    app = site.app()
    remind = site.task(app, "remind", "ran")
    await remind.submit(1)
    past = datetime.now(UTC) - timedelta(days=1)
    await remind.submit(2, run_at=past, queue_timeout=60, total_timeout=60)
    await site.start(app, slots=1)
    await asyncio.sleep(1)
    assert site.ran == [("ran", 1), ("ran", 2)]


async def test_a_duration_that_was_read_as_a_timestamp_is_refused(site: Site) -> None:
    with pytest.raises(ValidationError, match=r"1970.*delay"):
        await site.client.submit("remind", run_at=datetime.fromtimestamp(3_600, UTC))


@pytest.mark.parametrize("duration", [60, 1.5, timedelta(hours=1)])
async def test_a_duration_is_refused_with_the_fix(site: Site, duration: Any) -> None:
    with pytest.raises(TypeError, match=r"datetime\.now\(UTC\) \+ timedelta"):
        await site.client.submit("remind", run_at=duration)
