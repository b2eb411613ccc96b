"""Tests a worker's price options, and the savings that are reported for off-peak hours."""

import asyncio
from datetime import time
from pathlib import Path
from typing import Any

import pytest

from cluster.history import pruning_and_merging as upkeep
from quorate import Scheduler, Worker
from quorate.testing import local_node
from quorate.worker import worker_labels as resources

CHEAP = {"price": "3600/h", "regular_price": "7200/h"}
NIGHT = {**CHEAP, "off_peak": "22:00-06:00"}


@pytest.mark.parametrize(
    ("said", "cure"),
    [
        ({"price": "0.3/h", "regular_price": "0.1/h", "preemptible": True}, "swap them"),
        ({"regular_price": "0.1/h", "preemptible": True}, "add --price"),
        (CHEAP, "add --preemptible or --off-peak"),
        ({"price": "0.1/h", "off_peak": "22:00-06:00"}, "add --regular-price"),
        ({**NIGHT, "preemptible": True}, "omit one of them"),
        ({**NIGHT, "protocol": "poll"}, "--protocol stream"),
        *(
            ({**CHEAP, "off_peak": hours}, "as 22:00-06:00")
            for hours in ("", "night", "22:00", "22:00-25:00", "06:00-06:00", "22:00Z-06:00")
        ),
    ],
)
def test_prices_that_make_no_sense_are_refused(said: dict[str, Any], cure: str) -> None:
    with pytest.raises(ValueError, match=cure):
        Worker(nodes="http://127.0.0.1:22999", **said)


@pytest.mark.parametrize(
    ("hours", "cheap"),
    [("22:00-06:00", [0, 5, 22, 23]), ("06:00-22:00", [6, 21]), ("22:00-24:00", [22, 23])],
)
def test_the_price_holds_in_its_hours(
    monkeypatch: pytest.MonkeyPatch, hours: str, cheap: list[int]
) -> None:
    labels = Worker(nodes="http://127.0.0.1:22999", **CHEAP, off_peak=hours).labels
    for hour in (0, 5, 6, 21, 22, 23):
        monkeypatch.setattr(resources, "time_of_day", lambda hour=hour: time(hour))
        assert resources.current_labels(labels)["price"] == (
            "3600/h" if hour in cheap else "7200/h"
        )


@pytest.mark.real
@pytest.mark.usefixtures("no_pauses")
async def test_only_off_peak_hours_save(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The worker keeps its id when its price changes, and a running job continues."""
    monkeypatch.setattr(upkeep, "IDLE_SECONDS", 0.05)
    monkeypatch.setattr(resources, "time_of_day", lambda: time(12))
    async with local_node(tmp_path, worker_ttl_seconds=2) as url, asyncio.timeout(60):
        app, begun, is_night = Scheduler(url, name="shop"), asyncio.Event(), asyncio.Event()

        @app.task()
        async def by_day() -> None:
            await app.client.workers.list()  # so that it takes some time

        @app.task(max_retries=0)
        async def into_the_night() -> None:
            begun.set()
            await is_night.wait()

        async with Worker(app, **NIGHT) as worker:
            await (await by_day.submit()).result(20)
            job, worker_id = await into_the_night.submit(), worker.worker_id
            await begun.wait()
            worker.registered.clear()
            monkeypatch.setattr(resources, "time_of_day", lambda: time(23))
            await worker.registered.wait()
            is_night.set()
            await job.result(20)
            assert worker.worker_id == worker_id
        while len(rows := await app.client.reports.get()) < 2:
            pass  # each answer takes a moment
        await app.close()
    day, night = sorted(rows, key=lambda row: row.name or "")
    assert (day.priced, day.saved_off_peak_micros) == (1, 0)
    assert night.saved_off_peak_micros == night.cost_micros != 0
