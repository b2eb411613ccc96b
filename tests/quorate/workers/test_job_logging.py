"""Tests that a job's log captures its output, and that each failed attempt logs one ERROR."""

import asyncio
import io
import json
import logging
import sys
import time
from collections.abc import Iterator

import pytest
from observed_nodes import ObservedCluster, ObservedNode, StartWorker, simulation

from quorate import Context, Scheduler
from quorate.clients.texts import make_stdout_lenient
from quorate.clients.texts.logging_setup import JsonLogFormatter

app_log = logging.getLogger("shop.mail")


def failures(caplog: pytest.LogCaptureFixture) -> list[logging.LogRecord]:
    return [record for record in caplog.records if record.levelno == logging.ERROR]


@pytest.fixture
def stdout() -> Iterator[None]:
    """Restores `sys.stdout` after the test."""
    before = sys.stdout
    yield
    sys.stdout = before


@pytest.mark.parametrize("kind", ["async", "thread"])
async def test_logging_and_prints_of_a_job_are_in_its_log_and_in_no_other(
    observed: ObservedNode, app: Scheduler, start_worker: StartWorker, stdout: None, kind: str
) -> None:
    def say(name: str, ctx: Context) -> None:
        app_log.warning("mail to %s", name)
        print("printed by", name, end="\nand ")
        ctx.logger.warning("once")
        print("no more", end="")

    @app.task("async")
    async def of_loop(name: str, ctx: Context) -> None:
        say(name, ctx)

    app.task("thread")(say)
    app_log.warning("outside")
    await start_worker(app, log_prints=True)
    jobs = [await app.submit(kind, name) for name in ("ann", "bob")]
    for job, name in zip(jobs, ("ann", "bob"), strict=True):
        log = (await observed.finished(job.id))["log"].splitlines()
        assert log == [
            f"WARNING mail to {name}",
            f"printed by {name}",
            "WARNING once",
            "and no more",
        ]


@simulation()
async def test_each_failed_attempt_is_one_error_record_with_its_traceback(
    cluster: ObservedCluster, caplog: pytest.LogCaptureFixture
) -> None:
    @cluster.app.task(retry={"strategy": "fixed", "base_seconds": 0.01})
    async def busy() -> None:
        raise ConnectionError("busy")

    job = await busy.submit(max_retries=1)
    await cluster.start_worker()
    await cluster.finished(job.id)
    first, second = failures(caplog)
    fields = [(record.__dict__["job_id"], record.__dict__["task"]) for record in (first, second)]
    assert fields == [(job.id, "busy")] * 2
    assert (first.__dict__["attempt"], second.__dict__["attempt"]) == (1, 2)
    assert second.getMessage() == f"job {job.id} (busy) failed at attempt 2: ConnectionError: busy"
    assert first.exc_info is not None
    assert isinstance(first.exc_info[1], ConnectionError)
    assert first.exc_info[2].tb_frame.f_code.co_name == "busy"  # type: ignore[union-attr]


@pytest.mark.parametrize("kind", ["async", "thread"])
@pytest.mark.usefixtures("no_pauses")
async def test_the_record_of_a_timeout_says_where_the_function_was(
    observed: ObservedNode,
    app: Scheduler,
    start_worker: StartWorker,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
    kind: str,
) -> None:
    monkeypatch.setattr("quorate.worker.runner.COOPERATIVE_SECONDS", 0.05)

    @app.task("async")
    async def waits() -> None:
        await asyncio.sleep(600)

    @app.task("thread")
    def spins() -> None:
        while True:
            time.sleep(0.01)

    await start_worker(app)
    job = await app.submit(kind, timeout=0.1, max_retries=0)
    assert (await observed.finished(job.id))["error_type"] == "timeout"
    (record,) = failures(caplog)
    assert record.exc_info is not None
    place = record.exc_info[2]
    assert place is not None
    assert place.tb_frame.f_code.co_name in ("waits", "spins")


@simulation()
async def test_a_cancelled_job_is_no_error(
    cluster: ObservedCluster, caplog: pytest.LogCaptureFixture
) -> None:
    job_id = (await cluster.app.submit("simulate", {"execution_time_ms": 600_000})).id
    worker = await cluster.start_worker()
    await cluster.until(lambda: cluster.status(job_id) == "running")
    await cluster.app.handle(job_id).cancel()
    await cluster.until(lambda: not worker.running)
    assert failures(caplog) == []


def test_json_lines_have_utc_times_the_given_fields_and_the_exception() -> None:
    try:
        raise ValueError("caf\udce9")
    except ValueError:
        record = logging.getLogger("x").makeRecord(
            *("x", logging.ERROR, "file", 1, "failed %s", ("twice",), sys.exc_info()),
            extra={"job_id": "7", "of": object},
        )
    record.created = 0.25
    line = json.loads(JsonLogFormatter().format(record))
    assert line["time"] == "1970-01-01T00:00:00.250Z"
    assert "failed twice" in line["message"]
    assert "7" in line["job_id"]
    assert "ValueError" in line["exception"]


@pytest.mark.parametrize("encoding", ["utf-8", "ascii"])
def test_a_worker_prints_any_text(encoding: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """File names may not be valid UTF-8, and containers often use an ASCII locale."""
    written = io.BytesIO()
    monkeypatch.setattr("sys.stdout", io.TextIOWrapper(written, encoding=encoding))
    make_stdout_lenient()
    print("caf\udce9", flush=True)
    assert written.getvalue() == b"caf\\udce9\n"


class Broken:
    """An object that cannot be printed, like an ORM row whose session is closed."""

    def __str__(self) -> str:
        raise LookupError("no session")

    __repr__ = __str__


class BrokenError(Exception):
    def __getattr__(self, name: str) -> object:
        raise LookupError(name)


@simulation()
async def test_what_cannot_be_logged_does_not_fail_the_job(
    cluster: ObservedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(logging, "raiseExceptions", False)  # it would complain on stderr

    @cluster.app.task(max_retries=0)
    async def work(ctx: Context) -> None:
        app_log.warning("row %s", Broken())
        app_log.warning(Broken())
        app_log.warning("%(no)s", {"such": "key"})
        ctx.logger.warning("its %s", Broken())
        try:
            raise BrokenError
        except BrokenError:
            app_log.exception("no trace")

    await cluster.start_worker()
    job = await cluster.finished((await work.submit()).id)
    assert job["status"] == "completed"
    # Python writes the traceback from 3.13 on.
    assert [line for line in job["log"].splitlines() if line.startswith(("WARNING", "ERROR"))] == [
        "WARNING row %s",
        "WARNING (a Broken without a text)",
        "WARNING %(no)s {'such': 'key'}",
        "WARNING its %s",
        "ERROR no trace",
    ]


@pytest.mark.parametrize("has_filter", [False, True])
def test_the_logger_of_a_context_formats_like_any_logger(has_filter: bool) -> None:
    ctx = Context(1, 1, f"filtered_{has_filter}")
    if has_filter:
        ctx.logger.logger.addFilter(lambda record: True)
    ctx.logger.warning("%(user)s has left", {"user": "ann"})
    try:
        raise KeyError("bob")
    except KeyError:
        ctx.logger.exception("no address")
    ctx.logger.error("no name", exc_info=ValueError("empty"))
    lines = (ctx.log_text() or "").splitlines()
    assert [line for line in lines if not line.startswith(" ")] == [
        "WARNING ann has left",
        "ERROR no address",
        "Traceback (most recent call last):",
        "KeyError: 'bob'",
        "ERROR no name",
        "ValueError: empty",
    ]


@pytest.mark.parametrize("in_step", [False, True])
@simulation()
async def test_the_log_of_a_failure_ends_with_its_cause(
    cluster: ObservedCluster, in_step: bool
) -> None:
    def ask() -> None:
        raise RuntimeError("no summary") from ConnectionError("\nthe API is down\nuntil noon")

    @cluster.app.task(max_retries=0)
    async def summarize(ctx: Context) -> None:
        await ctx.run("ask", ask) if in_step else ask()

    await cluster.start_worker()
    handle = await summarize.submit()
    assert (await handle.wait()).error_message == "no summary"
    log = await cluster.log_of(handle)
    assert log.endswith("\nCaused by ConnectionError: the API is down")
    frames = [line.split()[-1] for line in log.splitlines() if line.startswith("  File")]
    assert frames == ["summarize", "ask"]


@pytest.mark.parametrize("has_filter", [False, True])
def test_the_logger_of_a_context_obeys_its_level(has_filter: bool) -> None:
    def mask(record: logging.LogRecord) -> bool:
        record.msg = record.msg.replace("4242", "****")
        return True

    ctx = Context(1, 1, f"levelled_{has_filter}")
    ctx.logger.setLevel(logging.INFO)
    if has_filter:
        ctx.logger.logger.addFilter(mask)
    ctx.logger.debug("card 4242")
    ctx.logger.info("paid with 4242")
    assert ctx.log_text() == f"INFO paid with {'****' if has_filter else '4242'}"


@simulation()
async def test_a_child_of_the_logger_of_a_context_writes_to_the_log(
    cluster: ObservedCluster,
) -> None:
    @cluster.app.task()
    async def work(ctx: Context) -> None:
        ctx.logger.logger.getChild("database").warning("slow")

    await cluster.start_worker()
    assert (await cluster.finished((await work.submit()).id))["log"] == "WARNING slow"
