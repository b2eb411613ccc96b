"""Tests the test kit: `submitted`, `eager` and the fixture `quorate_node`."""

import threading

import pytest

from quorate import Context, JobFailed, NonRetryable, QuorateError, Scheduler
from quorate.testing import eager, submitted

pytest_plugins = ["quorate.pytest_plugin"]


@pytest.fixture
def app() -> Scheduler:
    app = Scheduler("http://127.0.0.1:1", name="shop", retry_seconds=0)

    @app.task()
    async def double(number: int, ctx: Context) -> int:
        if ctx.attempt == 1:
            raise ConnectionError
        return 2 * number

    @app.task()
    def where() -> str:
        return threading.current_thread().name

    @app.task()
    def refuse(text: str) -> None:
        raise NonRetryable(text)

    return app


def view(app: Scheduler) -> int:
    """Submits a job and waits for it, like a blocking view of a web service."""
    return int(app.tasks["double"].submit_sync(4, key="four", delay=60).result())


@pytest.mark.real
def test_what_was_submitted_is_kept(app: Scheduler) -> None:
    with submitted(app, {"double": 8}) as jobs:
        assert view(app) == view(app) == 8
        handle = app.tasks["where"].submit_sync()
        with pytest.raises(QuorateError, match="only recorded"):
            handle.result()
    (job, other) = jobs
    assert (job.name, job.payload, job.options["delay_seconds"]) == ("double", 4, 60.0)
    assert (other.name, other.payload, other.status) == ("where", None, "pending")
    with pytest.raises(QuorateError):
        view(app)


async def test_an_async_view_finds_its_jobs_done(app: Scheduler) -> None:
    with eager(app) as jobs:
        handle = await app.tasks["double"].submit(4)
        assert await handle.result() == 8
        assert view(app) == 8  # blocking code that an async test calls
        (many,) = await app.submit_many([("refuse", "no")])
        with pytest.raises(JobFailed, match="no"):
            await many.result()
    assert [(job.status, job.attempt) for job in jobs] == [
        *[("completed", 2)] * 2,
        ("failed", 1),
    ]


def test_a_blocking_view_has_its_job_run_in_its_own_thread(app: Scheduler) -> None:
    with eager(app):
        assert view(app) == 8
        assert app.tasks["where"].submit_sync().result() == threading.current_thread().name


@pytest.mark.real
def test_a_node_for_all_tests(app: Scheduler, quorate_node: str) -> None:
    app.use_nodes(quorate_node)
    handle = app.tasks["where"].submit_sync()
    assert app.handle_sync(handle.id).status() == "pending"
    assert app.handle_sync(handle.id).cancel().status == "cancelled"
