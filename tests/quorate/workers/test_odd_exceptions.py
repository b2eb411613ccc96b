"""Tests that an exception with unusual behaviour only fails its job, and the slot is freed."""

import logging
from typing import Any

import pytest
from observed_nodes import ObservedCluster, simulation

from quorate.application.attempts.attempt_log_buffer import LOG_BYTES_MAX
from quorate.application.attempts.exception_reports import (
    EXCEPTIONS_MAX,
    RECORD_CHARS_MAX,
    short_traceback,
)


class Coded(Exception):
    """Its attributes are named like some that exceptions of this package have."""

    error_type = 7
    traceback_text = 7
    postpones = True


class LooksUp(Exception):
    def __getattr__(self, name: str) -> Any:
        return {}[name]


class RaisesItself(Exception):
    def __str__(self) -> str:
        raise self

    __repr__ = __str__


class Interrupts(Exception):
    def __str__(self) -> str:
        raise KeyboardInterrupt


@pytest.mark.parametrize("kind", [Coded, LooksUp, RaisesItself, Interrupts])
@simulation()
async def test_an_odd_exception_fails_its_job_alone(
    cluster: ObservedCluster, kind: type[Exception]
) -> None:
    @cluster.app.task(max_retries=0)
    async def fail() -> None:
        raise kind("no")

    worker = await cluster.start_worker(slots=1)
    job = await cluster.finished((await fail.submit()).id)
    assert (job["status"], job["error_type"], job["attempt"]) == ("failed", kind.__name__, 1)
    assert (await (await cluster.app.submit("simulate")).wait(60)).status == "completed"
    assert worker.finished_count == 2


@simulation()
async def test_a_broken_filter_of_the_log_does_not_keep_a_failure_secret(
    cluster: ObservedCluster,
) -> None:
    def broken(record: logging.LogRecord) -> bool:
        raise LookupError(record)

    @cluster.app.task(max_retries=0)
    async def fail() -> None:
        raise ValueError("no")

    logger = logging.getLogger("quorate.task.fail")
    logger.addFilter(broken)
    try:
        await cluster.start_worker()
        assert (await cluster.finished((await fail.submit()).id))["error_message"] == "no"
    finally:
        logger.removeFilter(broken)


def chain(length: int) -> BaseException:
    error: BaseException = ValueError("the first")
    for number in range(length):
        later = ValueError(f"later {number}")
        later.__context__ = error
        error = later
    return error


@pytest.mark.parametrize(
    "error",
    [
        ExceptionGroup("a night", [ValueError(f"page {n}") for n in range(EXCEPTIONS_MAX + 1)]),
        chain(EXCEPTIONS_MAX + 1),
    ],
)
def test_a_traceback_with_too_many_exceptions_is_truncated(error: BaseException) -> None:
    text = short_traceback(error)
    assert str(error) in text
    assert text.count("ValueError") < 20
    assert text.endswith(
        f"[more than {EXCEPTIONS_MAX} exceptions are chained or grouped with this one]"
    )


def test_a_short_exception_chain_is_formatted_as_by_python() -> None:
    text = short_traceback(chain(2))
    assert text.startswith("ValueError: the first\n\nDuring handling of the above")


@simulation()
async def test_a_very_long_message_does_not_displace_the_traceback(
    cluster: ObservedCluster, caplog: pytest.LogCaptureFixture
) -> None:
    @cluster.app.task(max_retries=0)
    async def fail() -> None:
        raise ValueError("page " * RECORD_CHARS_MAX)

    await cluster.start_worker()
    job = await cluster.finished((await fail.submit()).id)
    assert "in fail" in job["log"]
    assert len(job["log"]) <= LOG_BYTES_MAX
    (record,) = [record for record in caplog.records if record.name == "quorate.task.fail"]
    assert "in fail" in str(record.exc_text)
    assert len(str(record.exc_text)) <= RECORD_CHARS_MAX
