"""Tests values that are not plain JSON types: Django's, pydantic's and subclasses of built-ins."""

import dataclasses
import datetime as dt
import enum
import json
import uuid
from collections.abc import Callable
from contextlib import closing
from decimal import Decimal
from ipaddress import IPv4Address, ip_address
from pathlib import Path, PurePosixPath
from types import MappingProxyType
from typing import Any

import msgspec
import pytest

pytest.importorskip("pydantic")
pytest.importorskip("django")
pytest.importorskip("starlette")

import pydantic
from django.utils.functional import SimpleLazyObject, lazystr
from django.utils.safestring import mark_safe
from starlette.datastructures import URL, FormData, QueryParams

from quorate import Context, PayloadInvalid, Scheduler, Task
from quorate.clients import payloads
from quorate.testing import eager, run_task


class Cents(int):
    def __str__(self) -> str:
        return f"{self / 100:.2f}"


class Ratio(float): ...


class Moment(dt.datetime): ...


class Day(dt.date): ...


class Span(dt.timedelta): ...


class Price(Decimal): ...


class Number(uuid.UUID): ...


class Data(bytes): ...


class Fields(dict[str, Any]): ...


class Items(list[Any]): ...


class Color(enum.StrEnum):
    RED = "red"


NOON = dt.datetime(2026, 1, 2, 12, tzinfo=dt.UTC)


@pytest.mark.parametrize(
    ("value", "text"),
    [
        (mark_safe("<b>a</b>"), '"<b>a</b>"'),
        (lazystr("Hello"), '"Hello"'),
        (Cents(250), "250"),
        (Ratio(0.5), "0.5"),
        (Moment(2026, 1, 2, 12, tzinfo=dt.UTC), '"2026-01-02T12:00:00Z"'),
        (Day(2026, 1, 2), '"2026-01-02"'),
        (Span(days=1), '"P1D"'),
        (Price("1.10"), '"1.10"'),
        (Number(int=7), '"00000000-0000-0000-0000-000000000007"'),
        (Data(b"ab"), '"YWI="'),
        (Fields(a=Items([Cents(1)])), '{"a":[1]}'),
        ({lazystr("a"): 1, mark_safe("b"): 2, Cents(3): 3}, '{"a":1,"b":2,"3":3}'),
        ([Color.RED, Decimal("1.1"), NOON], '["red","1.1","2026-01-02T12:00:00Z"]'),
        (pydantic.HttpUrl("http://shop.example/a"), '"http://shop.example/a"'),
        (URL("http://shop.example/a"), '"http://shop.example/a"'),
        (ip_address("::1"), '"::1"'),
        (PurePosixPath("/photos/a"), '"/photos/a"'),
        (QueryParams("a=1&b=2"), '{"a":"1","b":"2"}'),
        (FormData([("a", "1")]), '{"a":"1"}'),
        (MappingProxyType({"a": mark_safe("b")}), '{"a":"b"}'),
        (SimpleLazyObject(lambda: {"a": 1}), '{"a":1}'),
    ],
)
def test_a_value_of_a_subclass_is_written_as_the_plain_one(value: object, text: str) -> None:
    assert payloads.encode_payload(value).decode() == text
    assert payloads.encode_result([value, None]).decode() == f"[{text},null]"


def test_what_has_no_json_form_is_refused() -> None:
    for value in (object(), {1: [object()]}, Ratio("nan"), [None, Ratio("inf")]):
        with pytest.raises(PayloadInvalid, match="cannot be converted to JSON"):
            payloads.encode_payload(value)
    with pytest.raises(PayloadInvalid, match="a generator cannot be written as JSON"):
        payloads.encode_payload(n for n in "ab")
    with pytest.raises(PayloadInvalid, match="SecretStr"):  # Its text is only asterisks.
        payloads.encode_payload({"password": pydantic.SecretStr("secret")})


def test_options_may_be_such_values_too() -> None:
    app = Scheduler("http://127.0.0.1:1", name="shop")
    slug = mark_safe("a")

    @app.task(tags=[slug], on_success=slug)
    def one() -> None: ...

    request = json.loads(one.job(key=slug, keys={"shop": lazystr("b")}).to_json())
    assert (request["unique_key"], request["tags"], request["keys"]) == ("a", ["a"], {"shop": "b"})
    assert request["on_success"] == {"name": "a"}
    flow = app.workflow("night")
    flow.add(one)
    assert type(flow.definition()[0]["tags"][0]) is str


class Order(pydantic.BaseModel):
    number: int = pydantic.Field(gt=0)
    due: dt.date | None = None
    to: str = pydantic.Field("", alias="sendTo")


class Refund(pydantic.BaseModel):
    reason: str


@dataclasses.dataclass
class Parcel:
    order: Order
    either: Order | Refund | None = None


class Box(msgspec.Struct):
    orders: list[Order]


ORDER = Order(number=7, due=dt.date(2026, 1, 2), sendTo="ann")


def one(value: Order) -> Any: ...
def several(value: Order, express: bool = False) -> Any: ...
def in_list(value: list[Order], express: bool = False) -> Any: ...
def by_number(value: dict[int, Order]) -> Any: ...
def perhaps(value: Order | None = None, express: bool = False) -> Any: ...
def either(value: Order | Refund, express: bool = False) -> Any: ...
def either_alone(value: list[Order | Refund]) -> Any: ...
def in_dataclass(value: Parcel, *, ctx: Context) -> Any: ...
def in_struct(value: Box, express: bool = False) -> Any: ...
def by_address(value: pydantic.HttpUrl, express: bool = False) -> Any: ...
def by_path(value: list[Path]) -> Any: ...
def by_host(value: IPv4Address) -> Any: ...


@pytest.mark.parametrize(
    ("function", "value"),
    [
        (one, ORDER),
        (several, ORDER),
        (in_list, [ORDER, ORDER]),
        (by_number, {7: ORDER}),
        (perhaps, ORDER),
        (perhaps, None),
        (either, Refund(reason="late")),
        (either, ORDER),
        (either_alone, [ORDER, Refund(reason="late")]),
        (in_dataclass, Parcel(ORDER)),
        (in_dataclass, Parcel(ORDER, Refund(reason="late"))),
        (in_struct, Box([ORDER])),
        (by_address, pydantic.HttpUrl("http://shop.example/a")),
        (by_path, [Path("/photos/a")]),
        (by_host, IPv4Address("10.0.0.1")),
    ],
)
async def test_a_model_may_be_anywhere_in_a_signature(
    function: Callable[..., Any], value: Any
) -> None:
    """The value survives the round trip both as an argument and as a result."""
    app = Scheduler("http://127.0.0.1:1", name="shop")

    def work(**given: Any) -> Any:
        assert given["value"] == value
        return value

    annotations = {**function.__annotations__, "return": function.__annotations__["value"]}
    work.__annotations__ = annotations
    work.__signature__ = __import__("inspect").signature(function)  # type: ignore[attr-defined]
    task: Task[Any] = app.task(name="work")(work)
    with eager(app):
        assert await (await task.submit(value)).result() == value


async def test_a_validation_error_names_the_path_in_the_model() -> None:
    app = Scheduler("http://127.0.0.1:1", name="shop")
    for function, place in ((one, ""), (several, ".value"), (in_list, ".value[0]")):
        task: Task[Any] = app.task()(function)
        bad: Any = {"number": 0}
        with pytest.raises(PayloadInvalid) as caught:
            task.job([bad] if function is in_list else bad)
        assert f"should be greater than 0 - at `${place}.number`" in str(caught.value)


def test_a_masked_pydantic_secret_is_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    class Login(pydantic.BaseModel):
        password: pydantic.SecretStr

    for _ in range(2):
        assert (
            payloads.encode_payload([Login(password=pydantic.SecretStr("secret"))])
            == b'[{"password":"**********"}]'
        )
    (message,) = caplog.messages
    assert message.startswith("Login has a SecretStr")


def test_asterisks_in_a_string_are_not_taken_for_a_secret(caplog: pytest.LogCaptureFixture) -> None:
    class Payment(pydantic.BaseModel):
        card: str

    assert payloads.encode_payload([Payment(card="*" * 10)]) == b'[{"card":"**********"}]'
    assert caplog.messages == []


async def test_a_result_comes_back_as_it_was() -> None:
    app = Scheduler("http://127.0.0.1:1", name="shop")
    results: list[tuple[Any, Any]] = [
        (dict[int, str], {1: "a"}),
        (dict[dt.date, int], {dt.date(2026, 1, 2): 3}),
        (tuple[set[int], Decimal], ({1}, Decimal("1.10"))),
        (bytes, b"ab"),
    ]
    for number, (kind, value) in enumerate(results):

        def work(value: Any = value) -> Any:
            return value

        work.__annotations__["return"] = kind
        task: Task[Any] = app.task(f"work {number}")(work)
        with eager(app):
            assert await (await task.submit()).result() == value
        assert await run_task(task) == value


async def test_a_context_may_be_optional() -> None:
    app = Scheduler("http://127.0.0.1:1", name="shop")

    @app.task()
    def attempt(order: int, ctx: Context | None = None) -> int | None:
        return ctx.attempt if ctx else None

    assert await run_task(attempt, 7) == 1
    assert attempt(7) is None  # A direct call gets no context.
    assert json.loads(bytes(attempt.job(7).payload)) == 7  # type: ignore[arg-type]


def test_a_task_or_a_coroutine_as_an_argument_gets_its_own_advice() -> None:
    @Scheduler(name="shop").task
    async def send(value: Any) -> None: ...

    with pytest.raises(PayloadInvalid, match=r"a task is not data: pass its `\.name`"):
        send.job(send)
    with (
        closing(send.function(1)) as coroutine,
        pytest.raises(PayloadInvalid, match="write `await` before"),
    ):
        send.job(coroutine)
