"""Tests that jobs stay compatible when a release adds or removes a parameter of a task, while jobs
and programs of the other release still exist."""

from collections.abc import Callable
from typing import Any

import msgspec
import pytest

from quorate import Context, EndedJob, PayloadInvalid, RetryLater, Scheduler, Task
from quorate.application.context import CURRENT
from quorate.testing import ContextStub
from quorate.wire.parsing.encoded_attributes import NO_PAYLOAD, mark_explicit_null


class Order(msgspec.Struct):
    number: int
    text: str = ""


class Loose(msgspec.Struct):
    """A struct that any JSON object can be decoded as."""

    order: int = 0


def _task(function: Callable[..., Any]) -> Task[Any]:
    task: Task[Any] = Scheduler("http://127.0.0.1:1", name="shop").task()(function)
    return task


def _sent(task: Task[Any], *args: Any, **named: Any) -> bytes:
    payload = task.job(*args, **named).payload
    return NO_PAYLOAD if payload is msgspec.UNSET else mark_explicit_null(bytes(payload))


def _read(task: Task[Any], raw: bytes) -> dict[str, Any]:
    return task.signature().bind(raw)


def one_number(order: int) -> None: ...
def two_numbers(order: int, channel: str = "mail") -> None: ...
def one_list(order: list[int]) -> None: ...
def two_lists(order: list[int], *, channel: str = "mail") -> None: ...
def one_dict(order: dict[str, Any]) -> None: ...
def two_dicts(order: dict[str, Any], channel: str = "mail", ctx: Context | None = None) -> None: ...
def one_order(order: Order) -> None: ...
def two_orders(order: Order, channel: str = "mail") -> None: ...
def one_loose(order: Loose) -> None: ...
def two_loose(order: Loose, channel: str = "mail") -> None: ...
def one_untyped(order):  # type: ignore[no-untyped-def]
    ...
def two_untyped(order, channel="mail"):  # type: ignore[no-untyped-def]
    ...
def one_optional(order: int | None = 5) -> None: ...
def two_optional(order: int | None = 5, channel: str = "mail") -> None: ...


NASTY = {"order": {"number": 1}, "channel": "sms"}  # User input that looks like arguments.
PAIRS = [
    (one_number, two_numbers, 7),
    (one_list, two_lists, [7]),
    (one_dict, two_dicts, {"number": 7}),
    (one_dict, two_dicts, NASTY),
    (one_dict, two_dicts, {}),
    (one_order, two_orders, Order(7)),
    (one_loose, two_loose, Loose(7)),
    (one_untyped, two_untyped, NASTY),
    (one_untyped, two_untyped, "7"),
    (one_optional, two_optional, None),
]


@pytest.mark.parametrize(("old", "new", "value"), PAIRS)
def test_a_job_means_the_same_to_both_releases(old: Any, new: Any, value: Any) -> None:
    before, after = _task(old), _task(new)
    for sender in (before, after):
        for reader in (before, after):
            assert _read(reader, _sent(sender, value)) == {"order": value}


@pytest.mark.parametrize(
    ("old", "new", "value"),
    [pair for pair in PAIRS if pair[2] is not NASTY and pair[0] is not one_loose],
)
def test_unmarked_payloads_are_read_where_they_are_unambiguous(
    old: Any, new: Any, value: Any
) -> None:
    """Such payloads come from earlier releases and from plain HTTP requests."""
    before, after = _task(old), _task(new)
    alone, named = (
        mark_explicit_null(msgspec.json.encode(value)),
        msgspec.json.encode({"order": value}),
    )
    assert _read(before, alone) == _read(after, alone) == _read(after, named) == {"order": value}
    if old not in (one_dict, one_untyped):  # These could take `named` for the order itself.
        assert _read(before, named) == {"order": value}


def test_an_argument_that_a_worker_does_not_know_waits_for_another_worker() -> None:
    """The job waits only for a limited time, and only if the submitter's task had that argument."""
    raw = _sent(_task(two_numbers), 7, channel="sms")
    stub = ContextStub(attempt=3)
    token = CURRENT.set(lambda: stub)
    try:
        for old in (one_number, one_dict, lambda: None):
            with pytest.raises(RetryLater, match=r"no argument '(channel|order)'") as caught:
                _read(_task(old), raw)
            assert caught.value.retry_after_seconds == 8
        for first in (7, {"order": 7}):  # the first argument that the function gets
            with pytest.raises(RetryLater, match="no argument,"):
                _read(_task(lambda: None), _sent(_task(one_untyped), first))
        with pytest.raises(PayloadInvalid):
            _read(_task(lambda: None), b'{"order":7}')
        with pytest.raises(PayloadInvalid):
            _read(_task(one_number), b'{"order":7,"channel":"sms"}')
        stub = ContextStub(attempt=40, failures=2)
        with pytest.raises(PayloadInvalid, match="unknown field `channel`"):
            _read(_task(one_number), raw)
        stub = ContextStub(attempt=31_000_001)  # the first attempt after a restore
        with pytest.raises(RetryLater):
            _read(_task(one_number), raw)
        stub = ContextStub(attempt=31_000_040)
        with pytest.raises(PayloadInvalid):
            _read(_task(one_number), raw)
    finally:
        CURRENT.reset(token)


def test_an_empty_object_for_no_arguments_is_sent_unchanged() -> None:
    """Workers of the first releases compare the payload with exactly these two bytes."""
    assert _sent(_task(lambda: None), {}) == b"{}"


def test_fields_of_data_never_become_arguments() -> None:
    """This holds even if the function now needs a second argument, so that the job cannot run."""

    def needs_two(order: dict[str, Any], channel: str) -> None: ...

    with pytest.raises(PayloadInvalid, match="submitted with one argument"):
        _read(_task(needs_two), _sent(_task(one_dict), NASTY))


def test_a_follow_up_task_may_gain_a_parameter() -> None:
    def refund(job: EndedJob) -> None: ...
    def refund_now(job: EndedJob, channel: str = "mail") -> None: ...
    def perhaps(job: EndedJob | None = None) -> None: ...

    told = EndedJob(id="7")
    raw = msgspec.json.encode({"job": told})
    for function in (refund, refund_now, perhaps):
        assert _read(_task(function), raw) == {"job": told}
        assert _read(_task(function), _sent(_task(function), told)) == {"job": told}
    assert _read(_task(perhaps), b"null") == {}


def test_a_follow_up_without_a_job_parameter_is_called_without_it() -> None:
    """A function can be a follow-up even if it was not written as one."""
    told = msgspec.json.encode(EndedJob(id="7", name="ship", status="failed")).decode()

    def nothing() -> None: ...
    def days(days: int = 30) -> None: ...

    for function, payload, arguments in [
        (nothing, "{%s}", {}),
        (days, "{%s}", {}),
        (days, '{"days":3,%s}', {"days": 3}),
        (two_numbers, '{"order":7,%s}', {"order": 7}),
        (two_dicts, '{"order":{},"channel":"sms",%s}', {"order": {}, "channel": "sms"}),
    ]:
        assert _read(_task(function), (payload % f'"job":{told}').encode()) == arguments
        with pytest.raises(PayloadInvalid):
            _read(_task(function), (payload % '"job":7').encode())
