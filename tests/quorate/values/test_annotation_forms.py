"""Every form of annotation means what the type means when it is written out."""

import json
import sys
from dataclasses import dataclass
from decimal import Decimal
from types import ModuleType
from typing import (
    TYPE_CHECKING,
    Annotated,
    Any,
    Final,
    NamedTuple,
    NotRequired,
    ReadOnly,
    TypeAliasType,
    TypedDict,
    Unpack,
)
from uuid import UUID

import pytest
from pydantic import BaseModel, Field
from value_routes import ALL_ROUTES, exact, send

from quorate import Batch, Context, EndedJob, Scheduler
from quorate.application.manifest import manifest_of
from quorate.clients import one_time_warnings
from quorate.errors import NonRetryable, PayloadInvalid, TaskDefinitionError
from quorate.testing import eager, run_task

if TYPE_CHECKING:
    from fractions import Fraction

KEEP = sentinel("KEEP")
ONE = Decimal(1)


@dataclass
class Paid:
    amount: Decimal


@dataclass
class Refunded:
    amount: Decimal


@dataclass
class Ok[T]:
    value: T


@dataclass
class Err:
    reason: str


@dataclass
class Settled(Ok[Paid | Refunded]):
    pass


@dataclass
class Box[T = Decimal]:
    item: T


@dataclass
class Hidden[T = Fraction]:
    item: T


@dataclass
class Pair[A, B = A]:
    first: A
    second: B


@dataclass
class Columns[*Ts]:
    row: tuple[*Ts]


class Patch(BaseModel):
    name: str
    email: str | None = None


class Page[T](BaseModel):
    items: list[T]


class Meta(TypedDict, extra_items=str):
    id: int


class MoreMeta(Meta):
    size: NotRequired[str]


class Amounts[T](TypedDict, extra_items=ReadOnly[T]):
    id: ReadOnly[int]


class Exactly(TypedDict, closed=True):
    amount: ReadOnly[Decimal]
    note: ReadOnly[NotRequired[str]]


class Counted[T = int](NamedTuple):
    number: T


type Result[T] = Ok[T] | Err
type Many[T] = list[T]
type Priced[T = Decimal] = dict[str, T]
type Keyed[K, V = list[K]] = dict[K, V]
type Row[*Ts] = tuple[int, *Ts]
type Paged[T] = list[Page[T]]
type Json = dict[str, Json] | list[Json] | str | float | int | bool | None
type Nested[T] = T | list[Nested[T]]
type Even = list[Odd]
type Odd = dict[str, Even] | Decimal
type Cents = Annotated[int, Field(gt=0)]
type Rows = list[Paid]
type Ctx = Context
type Ended = EndedJob
Quoted = TypeAliasType("Quoted", "list[Paid | Refunded]")


@dataclass
class Holder:
    """msgspec reads the fields of a class itself, so it does not see them written out."""

    box: Box
    priced: Priced
    later: Later
    pair: Pair[Decimal]


@dataclass
class Later:
    result: Result[Decimal]
    meta: Meta
    data: Json
    frozen: Final[frozendict[str, Paid | Refunded]]


LATER = Later(Ok(ONE), {"id": 1, "note": "x"}, [1], frozendict(a=Refunded(ONE)))
FORMS: list[tuple[Any, Any]] = [
    (Meta, {"id": 1, "note": "x"}),
    (list[MoreMeta], [{"id": 1, "note": "x"}]),
    (Amounts[Paid | Refunded], {"id": 1, "last": Refunded(ONE)}),
    (Exactly, {"amount": ONE}),
    (Result[Decimal], Ok(ONE)),
    (Result[None], Ok(None)),
    (Many[Result[Patch]], [Ok(Patch(name="Ann")), Err("no")]),
    (Many[Patch], [Patch(name="Ann")]),
    (Many, [1, "a"]),
    (Priced, {"a": ONE}),
    (Keyed[UUID], {UUID(int=1): [UUID(int=2)]}),
    (Row[Decimal, Paid | Refunded], (1, ONE, Refunded(ONE))),
    (Row[()], (1,)),
    (tuple[int, *tuple[Decimal, str]], (1, ONE, "a")),
    (Columns[Decimal, int], Columns((ONE, 2))),
    (Paged[Decimal], [Page[Decimal](items=[ONE])]),
    (Json, {"a": [1, 2.5, None, True, {"b": "c"}]}),
    (Nested[Decimal], [ONE, [[ONE]]]),
    (Even, [{"a": [ONE]}]),
    (Many[Cents], [1]),
    (Quoted, [Refunded(ONE)]),
    (frozendict[str, Decimal], frozendict(a=ONE)),
    (frozendict[str, Paid | Refunded], frozendict(a=Refunded(ONE))),
    (frozendict[str, Patch] | None, frozendict(a=Patch(name="Ann"))),
    (Box, Box(ONE)),
    (Box | Err, Box(ONE)),
    (Hidden[Decimal] | Err, Hidden(ONE)),
    (Hidden, Hidden(1)),
    (Pair[Decimal], Pair(ONE, ONE)),
    (Ok[Counted], Ok(Counted(1))),
    (Settled, Settled(Refunded(ONE))),
    (Decimal | None | KEEP, ONE),
    (Holder, Holder(Box(ONE), {"a": ONE}, LATER, Pair(ONE, ONE))),
]


@pytest.mark.parametrize("route", ALL_ROUTES)
@pytest.mark.parametrize(("kind", "value"), FORMS, ids=[str(kind) for kind, _ in FORMS])
def test_a_value_arrives_as_it_was_sent(route: str, kind: Any, value: Any) -> None:
    assert exact(send(route, kind, value)) == exact(value)


def task_for(kind: Any) -> Any:
    def take(item: kind) -> None: ...

    return Scheduler(name="shop").task()(take)


@pytest.mark.parametrize(
    ("kind", "text", "value"),
    [
        (Meta, b'{"id":1,"note":"x"}', {"id": 1, "note": "x"}),
        (Amounts[Decimal], b'{"id":1,"fee":"1"}', {"id": 1, "fee": ONE}),
        (Result[Decimal], b'{"value":"1"}', Ok(ONE)),
        (Json, b"[1,2.0]", [1, 2.0]),
        (Box, b'{"item":"1"}', Box(ONE)),
        (frozendict[str, Paid | Err], b'{"a":{"reason":"no"}}', frozendict(a=Err("no"))),
    ],
)
def test_the_payload_of_another_program_is_read(kind: Any, text: bytes, value: Any) -> None:
    assert exact(task_for(kind).signature().bind(text)["item"]) == exact(value)


@pytest.mark.parametrize(
    ("kind", "value", "problem"),
    [
        (Many[Paid], [{"amount": "1", "amuont": "2"}], "undeclared field `item.0..amuont`"),
        (Exactly, {"amount": "1", "other": 2}, "undeclared field"),
        (Amounts[Paid], {"id": 1, "a": {"amount": "1", "amuont": "2"}}, "undeclared field"),
        (Meta, {"id": 1, "note": 2}, "Expected `str`"),
        (Many[Cents], [0], "greater than 0"),
        (Nested[int], [["a"]], "Expected `int`"),
    ],
)
def test_an_invalid_argument_is_refused(kind: Any, value: Any, problem: str) -> None:
    with pytest.raises(PayloadInvalid, match=problem):
        task_for(kind).job(value)


def test_a_batch_may_have_aliases() -> None:
    app = Scheduler(name="shop")

    @app.task(batch=Batch(size=10))
    async def refund(rows: Rows) -> Many[Refunded]:
        return [Refunded(each.amount) for each in rows]

    with eager(app):
        assert refund.submit_sync(Paid(ONE)).result() == Refunded(ONE)
        with pytest.raises(PayloadInvalid, match="amount"):
            refund.submit_sync({"amuont": 1})


def test_keywords_may_be_extra_items() -> None:
    app = Scheduler(name="shop")

    @app.task()
    async def tag(context: Ctx, **meta: Unpack[Meta]) -> dict[str, Any]:
        return {"attempt": context.attempt, **meta}

    with eager(app):
        assert tag.submit_sync(id=1, note="x").result() == {"attempt": 1, "id": 1, "note": "x"}


def test_a_step_may_get_the_ended_job_through_an_alias() -> None:
    app = Scheduler(name="shop")
    flow = app.workflow("alarm")

    @flow.task(max_retries=0)
    async def sms() -> None:
        raise ConnectionError

    @flow.task(handles_failure=True)
    async def mail(sms: Ended) -> str | None:
        return sms.error_type

    with eager(app):
        assert flow.submit_sync().result() == "ConnectionError"


async def test_a_question_refuses_a_recursive_alias() -> None:
    @Scheduler(name="shop").task()
    async def approve(ctx: Context) -> None:
        await ctx.ask("Which?", Json, timeout=1)

    with pytest.raises(NonRetryable, match="must not have a recursive alias"):
        await run_task(approve)


def test_the_contract_has_the_extra_items() -> None:
    task = task_for(Meta)
    (parameter,) = manifest_of(task.app, None).tasks[task.name].parameters
    assert json.loads(bytes(parameter.schema))["additionalProperties"] == {"type": "string"}


@pytest.mark.parametrize("options", [{}, {"cache": "1h"}])
def test_an_omitted_argument_gets_its_sentinel(options: dict[str, Any]) -> None:
    app = Scheduler(name="shop")

    @app.task(**options)
    async def alone(email: str | KEEP | None = KEEP) -> str:
        return repr(email)

    @app.task(**options)
    async def durable(ctx: Context, user: int, email: str | KEEP | None = KEEP) -> str:
        await ctx.run("load", str)
        if ctx.attempt == 1:
            raise ConnectionError
        return repr(email)

    with eager(app):
        for given in ((), (KEEP,), (None,), ("ann",)):
            expected = repr((*given, KEEP)[0])
            assert alone.submit_sync(*given).result() == expected
            assert durable.submit_sync(1, *given).result() == expected


def test_a_result_that_arrives_as_json_is_reported(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(one_time_warnings, "_warned", set())
    app = Scheduler(name="shop")

    @app.task()
    async def pay(is_paid: bool) -> Paid | dict[str, int]:
        return Paid(ONE) if is_paid else {"due": 1}

    with eager(app):
        assert pay.submit_sync(is_paid=False).result() == {"due": 1}
        assert not caplog.messages
        assert pay.submit_sync(is_paid=True).result() == {"amount": "1"}
    assert "is sent as Paid but arrives as dict" in caplog.text
    assert "cannot be decoded from JSON" in caplog.text


@dataclass
class Share:
    part: Fraction


type Shares = list[Fraction]


@pytest.mark.parametrize("kind", ["Fraction", Share, list[Share], Shares])
@pytest.mark.parametrize("place", ["item", "return"])
def test_a_name_for_type_checkers_gets_the_advice_of_a_lazy_import(kind: Any, place: str) -> None:
    def take(item): ...

    take.__annotations__ = {place: kind}
    with pytest.raises(TaskDefinitionError, match=r"write `lazy from \.\.\. import Fraction`"):
        Scheduler(name="shop").task()(take).signature()


PROGRAM = """
from dataclasses import dataclass
from typing import TYPE_CHECKING, NotRequired, ReadOnly, TypedDict
lazy from decimal import Decimal
import msgspec
lazy from quorate import Context
from quorate import Scheduler

if TYPE_CHECKING:
    from sqlite3 import Connection

app = Scheduler(name="shop")

def price[T](amount: Decimal, db: Connection | None = None) -> Result[Line]:
    return Ok(Line(amount, {"id": 1, "fee": amount}))

@app.task()
async def quote(context: Context, amount: Decimal) -> Result[Line]:
    return await context.run("price", price, amount)

@app.task()
async def total(quote: Result[Line]) -> int:
    return int(quote.value.amount + quote.value.fees["fee"])

type Result[T] = Ok[T] | Err

@dataclass
class Ok[T]:
    value: T

class Err(msgspec.Struct):
    reason: str

class Fees(TypedDict, extra_items=Decimal):
    id: ReadOnly[int]
    note: ReadOnly[NotRequired[str]]

@dataclass
class Line:
    amount: Decimal
    fees: Fees

flow = app.workflow("order")
flow.add(quote)
flow.add(total)
"""


@pytest.mark.parametrize("header", ["", "from __future__ import annotations"])
def test_annotations_may_be_strings_lazy_imports_and_forward_references(
    header: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop = ModuleType("shop_with_late_names")
    monkeypatch.setitem(sys.modules, shop.__name__, shop)
    exec(header + PROGRAM, vars(shop))
    with eager(shop.app):
        line = shop.Line(ONE, {"id": 1, "fee": ONE})
        assert exact(shop.quote.submit_sync(ONE).result()) == exact(shop.Ok(line))
        assert shop.flow.submit_sync(ONE).result() == 2
