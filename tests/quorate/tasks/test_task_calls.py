"""Tests how call-style arguments become a payload, and how mistakes in a submission are
reported."""

import asyncio
import dataclasses
import gc
from collections.abc import Callable
from typing import Any

import make_sync_types
import msgspec
import pytest

from quorate import Context, PayloadInvalid, Scheduler
from quorate.testing import submitted

app = Scheduler("http://127.0.0.1:1", name="shop", retry_seconds=0)


class Order(msgspec.Struct):
    number: int


class Size(msgspec.Struct):
    photo: str
    width: int


@dataclasses.dataclass
class Move:
    source: str
    target: str


@app.task()
async def one(order: Order) -> None: ...


@app.task()
def resize(photo: str, width: int = 200, *, priority: int = 5, ctx: Context) -> None: ...


@app.task()
def merge(data: dict[str, int], key: str = "") -> None: ...


@app.task()
def move(source: str, target: str, force: bool = False) -> None: ...


@app.task()
def store(*, data: dict[str, int], title: str = "") -> None: ...


keyed = merge.with_options(key="k")


@app.task()
def first(priority: int = 1) -> None: ...


@app.task()
def nothing() -> None: ...


@pytest.mark.parametrize(
    ("submission", "payload", "options"),
    [
        (lambda: one.job(Order(7), key="a"), b'{"number":7}', {"unique_key": "a"}),
        (lambda: one.job({"number": 7}), b'{"number":7}', {}),
        (lambda: one.job(order=Order(7)), b'{"number":7}', {}),
        (lambda: one.job(payload=Order(7)), b'{"number":7}', {}),
        (lambda: resize.job("a.jpg", 300), b'{"photo":"a.jpg","width":300}', {}),
        (lambda: resize.job("a.jpg", width=300), b'{"photo":"a.jpg","width":300}', {}),
        (lambda: resize.job("a.jpg"), b'{"photo":"a.jpg"}', {}),
        (lambda: resize.job("a", 3, key="k"), b'{"photo":"a","width":3}', {"unique_key": "k"}),
        (lambda: resize.job(payload={"photo": "a"}, priority=1), b'{"photo":"a"}', {"priority": 1}),
        # The older form, from before `payload=` existed.
        (lambda: resize.job({"photo": "a", "width": 3}), b'{"photo":"a","width":3}', {}),
        (lambda: resize.job(Size("a", 3)), b'{"photo":"a","width":3}', {}),
        (lambda: resize.job(msgspec.Raw(b'{"photo":"a"}')), b'{"photo":"a"}', {}),
        (lambda: move.job(Move("a", "b")), b'{"source":"a","target":"b"}', {}),
        (lambda: store.job({"data": {}, "title": "a"}), b'{"data":{},"title":"a"}', {}),
        (lambda: merge.job({"a": 1}), b'{"data":{"a":1}}', {}),
        (lambda: merge.job({"data": 1, "key": 2}), b'{"data":{"data":1,"key":2}}', {}),
        (lambda: merge.job(payload={"data": {}}, key="k"), b'{"data":{}}', {"unique_key": "k"}),
        (lambda: merge.job({}, "x", key="k"), b'{"data":{},"key":"x"}', {"unique_key": "k"}),
        (lambda: move.job({"source": "a", "target": "b"}), b'{"source":"a","target":"b"}', {}),
        (lambda: keyed.job({}, "x"), b'{"data":{},"key":"x"}', {"unique_key": "k"}),
        (lambda: first.job(3, priority=1), b"3", {"priority": 1}),
        (lambda: nothing.job(queue="q"), None, {"queue": "q"}),
    ],
)  # fmt: skip
def test_a_submission_is_written_like_a_call(
    submission: Callable[[], Any], payload: bytes | None, options: dict[str, Any]
) -> None:
    request = submission()
    given = msgspec.structs.asdict(request)
    found = None if payload is None else msgspec.json.decode(request.payload)
    assert found == (None if payload is None else msgspec.json.decode(payload))
    assert {name: given[name] for name in options} == options


@pytest.mark.parametrize(
    ("submission", "kind", "text"),
    [
        (
            lambda: one.job("seven"),
            PayloadInvalid,
            "task one are invalid: .*Expected `object`, got `str`",
        ),
        (one.submit_sync, PayloadInvalid, "task one"),
        (lambda: one.job(Order(7), kee="a"), TypeError, "kee"),
        (lambda: resize.job("a.jpg", "wide"), PayloadInvalid, "Expected `int`, got `str`"),
        (lambda: resize.job(7), PayloadInvalid, r"Expected `str`, got `int` - at `\$\.photo`"),
        (lambda: resize.job("a.jpg", 1, 2), TypeError, "takes 2 arguments"),
        (lambda: resize.job("a.jpg", photo="b.jpg"), TypeError, "two values for photo"),
        (lambda: resize.job(photo="a", priority=3), TypeError, "both an argument and an option"),
        (lambda: resize.job("a", priority=3), TypeError, "both an argument and an option"),
        (lambda: merge.job({}, key="k"), TypeError, r"payload=\{'key': ...\}.*with_options\(key="),
        (lambda: first.job(priority=3), TypeError, "give the argument by position"),
        (
            lambda: resize.job(payload={"photo": "a"}, width=3),
            TypeError,
            r"not pass any others \(width",
        ),
        (
            lambda: resize.job("a", payload={"width": 3}),
            TypeError,
            r"not pass any others \(by position",
        ),
        (lambda: resize.job({"photo": 7}), PayloadInvalid, r"got `int` - at `\$\.photo`"),
        (lambda: resize.submit_sync(width=3), PayloadInvalid, "missing required field `photo`"),
        (lambda: nothing.job(3), PayloadInvalid, "takes no payload"),
    ],
)
def test_invalid_arguments_are_refused_at_once(
    submission: Callable[[], Any], kind: type[Exception], text: str
) -> None:
    with pytest.raises(kind, match=text):
        submission()


@app.task()
def confirm(order: Order, copies: int = 1) -> None: ...


@app.task()
def count(order: Order | None = None, copies: int = 1) -> None: ...


@pytest.mark.parametrize(
    ("given", "told"),
    [
        (lambda: confirm.job({"number": "x"}), "Expected `int`, got `str` - at `$.order.number`"),
        (
            lambda: confirm.job(payload={"order": {"number": "x"}}),
            "`int`, got `str` - at `$.order.number`",
        ),
        (
            lambda: confirm.job(payload={"order": {"number": 1}, "copis": 2}),
            "unknown field `copis`",
        ),
        (lambda: count.job({"copies": 2}), "as one mapping, use payload="),
    ],
)
def test_the_error_describes_the_likely_intent(given: Callable[[], Any], told: str) -> None:
    with pytest.raises(PayloadInvalid) as caught:
        given()
    assert told in str(caught.value)


def test_submit_many_reads_each_value_as_submit_does() -> None:
    with submitted(app) as jobs:
        merge.submit_many_sync([{"data": 1, "key": 2}], key="k")
        resize.submit_many_sync(["a", {"photo": "b", "width": 3}], priority=1)
    assert [job.payload for job in jobs] == [
        {"data": {"data": 1, "key": 2}},
        {"photo": "a"},
        {"photo": "b", "width": 3},
    ]
    assert [job.options.get("priority") for job in jobs] == [None, 1, 1]


def test_jobs_have_the_locks_of_their_task() -> None:
    tapes = Scheduler("http://127.0.0.1:1", name="shop")

    @tapes.task(locks=["tape"])
    async def rewind() -> None: ...

    assert (rewind.job().locks, rewind.job(locks=["disk"]).locks) == (["tape"], ["disk"])
    flow = tapes.workflow("night")
    flow.add(rewind)
    assert flow.definition()[0]["locks"] == ["tape"]
    tapes.every(9)(rewind)
    assert tapes.schedules[0].options["locks"] == ["tape"]


@pytest.mark.filterwarnings("ignore:coroutine")
async def test_a_submission_that_was_never_awaited_says_so(
    caplog: pytest.LogCaptureFixture,
) -> None:
    def told() -> list[str]:
        """Returns the "never awaited" warnings, ignoring what other tests' garbage logs."""
        gc.collect()
        return [text for text in caplog.messages if "never awaited" in text]

    one.submit(Order(7))  # type: ignore[unused-coroutine]
    (message,) = told()
    assert "submit() of <Task one (async)> did nothing: it was never awaited" in message
    assert __file__ in message
    caplog.clear()
    with pytest.raises(PayloadInvalid):
        await asyncio.gather(asyncio.create_task(one.submit(7)))
    with pytest.raises(PayloadInvalid):
        await asyncio.wait_for(one.submit(7), 1)
    assert told() == []


def test_the_generated_types_of_the_blocking_client_are_current() -> None:
    """After a change of `Client` or `Context`: python tests/quorate/make_sync_types.py"""
    assert make_sync_types.TARGET.read_text(encoding="utf-8") == make_sync_types.text()
    made = make_sync_types.PLAIN_CALLS.read_text(encoding="utf-8")
    assert made == make_sync_types.plain_calls()
    overloads = make_sync_types.OVERLOADS.read_text(encoding="utf-8")
    assert overloads == make_sync_types.submit_overloads()
