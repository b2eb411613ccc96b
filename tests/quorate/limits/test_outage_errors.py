"""Which errors a worker takes for an outage, and which delay it reads from them."""

import os
import tarfile
from collections.abc import Callable
from http import HTTPStatus
from http.client import IncompleteRead
from typing import Any

import pytest

from cluster.policy.outage_error_detection import is_outage_error
from quorate import Scheduler
from quorate.application.attempts.exception_reports import RetryDelay, requested_delay
from quorate.application.attempts.outages import OutageRule
from quorate.errors import QueueFull, ResultTimeout, RetryLater, TaskDefinitionError
from tests.quorate.limits.real_clients import CLIENTS, RETRY_AFTER_SECONDS, error_of

DEFAULT = OutageRule(counts_http=True)


@pytest.fixture(autouse=True)
def _only_loopback(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("no_proxy", "*")
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    monkeypatch.setenv("AWS_CONFIG_FILE", os.devnull)
    monkeypatch.delenv("SSL_CERT_FILE", raising=False)  # httpx refuses the tests' empty file.


def counts(error: BaseException) -> bool:
    """The worker examines the error, and the leader its name."""
    return DEFAULT.matches(error) or is_outage_error(type(error).__name__)


def error_with(cause: BaseException | None = None, **attributes: Any) -> Exception:
    error = Exception()
    error.__cause__ = cause
    vars(error).update(attributes)
    return error


@pytest.mark.real
@pytest.mark.parametrize("failure", ["refused", "reset", "timed out", "429", "503"])
@pytest.mark.parametrize("client", CLIENTS)
def test_the_outages_of_real_clients_count(client: str, failure: str) -> None:
    error = error_of(client, failure)
    if (client, failure) == ("dynamodb", "429"):  # DynamoDB throttles with the status 400.
        assert not counts(error)
        assert OutageRule(classes=(type(error),)).matches(error)
    else:
        assert counts(error)
    if failure.isdigit():
        assert requested_delay(error) == (RETRY_AFTER_SECONDS * 1000, True)


@pytest.mark.real
@pytest.mark.parametrize("status", ["400", "404"])
@pytest.mark.parametrize("client", CLIENTS)
def test_the_ordinary_errors_of_real_clients_do_not_count(client: str, status: str) -> None:
    error = error_of(client, status)
    assert not counts(error)
    assert requested_delay(error).keeps_backoff, "the error is not that of the response"


@pytest.mark.real
@pytest.mark.parametrize("client", ["httpx", "httpx2", "requests", "aiohttp", "urllib"])
def test_a_closed_connection_counts_also_as_a_cause(client: str) -> None:
    error = error_of(client, "closed")
    assert counts(error)
    assert counts(error_with(error))


def test_a_broken_transfer_counts_unlike_a_broken_file_or_request() -> None:
    httpx = pytest.importorskip("httpx")
    assert all(map(counts, (httpx.ReadError(""), httpx.WriteError(""), IncompleteRead(b""))))
    assert not any(map(counts, (tarfile.ReadError(), httpx.LocalProtocolError(""))))


@pytest.mark.parametrize(
    "error",
    [
        error_with(status_code=429),
        error_with(code=HTTPStatus.SERVICE_UNAVAILABLE),
        error_with(error_with(status=503, headers={})),
        error_with(error_with(TimeoutError())),
        RuntimeError("no answer", ConnectionResetError()),
        ExceptionGroup("", [ConnectionError(), error_with(status_code=503)]),
    ],
)
def test_a_status_or_a_cause_counts_unless_it_is_turned_off(error: Exception) -> None:
    assert counts(error)
    assert not OutageRule(counts_http=False).matches(error)


def bug_in_a_handler() -> Exception:
    error = KeyError("fallback")
    error.__context__ = ConnectionError()
    return error


def own_cause() -> Exception:
    error = Exception()
    error.__cause__ = error
    return error


def postponement() -> Exception:
    error = RetryLater(5)
    error.__cause__ = ConnectionError()
    return error


class Unreadable(Exception):
    @property
    def response(self) -> None:
        raise RuntimeError("there is none")


@pytest.mark.parametrize(
    "make_error",
    [
        lambda: error_with(code=503, status=429),
        lambda: error_with(status_code="503", response="busy"),
        lambda: error_with(response={"ResponseMetadata": 503}),
        lambda: error_with(status_code=500, headers=7),
        lambda: error_with(TimeoutError(), status_code=404),
        lambda: SystemExit(503),
        lambda: ExceptionGroup("", [ConnectionError(), KeyError()]),
        lambda: QueueFull("the queue is full"),
        lambda: ResultTimeout("the job has not ended"),
        lambda: error_with(ResultTimeout("the job has not ended")),
        postponement,
        bug_in_a_handler,
        own_cause,
        Unreadable,
    ],
)
def test_other_errors_do_not_count(make_error: Callable[[], BaseException]) -> None:
    assert not counts(make_error())
    assert not requested_delay(make_error()).keeps_backoff


@pytest.mark.parametrize(
    ("header", "expected"),
    [
        ("1.5", RetryDelay(1_500, True)),
        ("999999999", RetryDelay(86_400_000, True)),
        ("Fri, 31 Dec 2999 23:59:59 GMT", RetryDelay(86_400_000, True)),
        ("Fri, 31 Dec 1999 23:59:59 GMT", RetryDelay()),
        ("-3", RetryDelay()),
        ("nan", RetryDelay()),
        ("soon", RetryDelay()),
    ],
)
def test_retry_after_is_a_minimum_of_up_to_a_day(header: str, expected: RetryDelay) -> None:
    refusal = error_with(status_code=403, headers={"retry-after": header})
    assert requested_delay(refusal) == expected
    assert requested_delay(error_with(refusal)) == expected
    assert requested_delay(ExceptionGroup("", [KeyError(), refusal])) == expected


@pytest.mark.parametrize("outages", ["Throttled", [503], 503, KeyError()])
def test_outages_takes_only_classes_of_exceptions(outages: Any) -> None:
    with pytest.raises(TaskDefinitionError, match="outages takes classes of exceptions"):
        Scheduler(name="shop").task(name="call", outages=outages)(lambda: None)
