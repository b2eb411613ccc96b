"""Counts what the test kit sets up for a test with one job."""

import sys
import threading
from collections import Counter
from types import FrameType

from aiohttp import web

from cluster.history import schema
from quorate import Scheduler
from quorate.system.outgoing import Proxies
from quorate.testing import eager

app = Scheduler(name="shop")


@app.task()
def add(a: int, b: int) -> int:
    return a + b


def run_one_job() -> str:
    with eager(app):
        job = add.submit_sync(1, 2, key="sum")
        assert job.is_new
        assert job.result() == 3
    return job.id


def test_a_test_builds_only_what_it_uses() -> None:
    calls: Counter[object] = Counter()

    def count(frame: FrameType, event: str, argument: object) -> None:
        calls[frame.f_code] += event == "call"

    run_one_job()
    threading.setprofile(count)
    sys.setprofile(count)
    try:
        run_one_job()
    finally:
        sys.setprofile(None)
        threading.setprofile(None)
    assert 0 < calls[web.UrlDispatcher.add_route.__code__] < 40  # of more than 400
    assert calls[schema.connect.__code__] == 0
    assert calls[Proxies.__init__.__code__] == 0
    assert calls.total() < 10_000


async def test_a_test_sees_nothing_of_the_one_before() -> None:
    assert run_one_job() == run_one_job()
    with eager(app):
        assert [job async for job in app.client.jobs.iterate()] == []
