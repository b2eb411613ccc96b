"""Tests that a task takes and returns what the same function would without Quorate."""

import copy
import pickle
import re
from contextlib import nullcontext
from dataclasses import dataclass, make_dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from enum import Enum
from ipaddress import IPv4Address
from typing import Annotated, Any, Unpack
from uuid import uuid4

import msgspec
import pytest
from typing_extensions import TypedDict

from quorate import (
    Batch,
    Context,
    JobFailed,
    PayloadInvalid,
    Results,
    Scheduler,
    TaskDefinitionError,
)
from quorate.application.arguments.argument_fit import fit_of, fit_of_stored
from quorate.testing import eager
from quorate.wire.jobs import JobView, Progress

pydantic = pytest.importorskip("pydantic")

NOWHERE = "http://127.0.0.1:1"


def task_of(function: Any) -> Any:
    return Scheduler(NOWHERE, name="shop").task("task", max_retries=0)(function)


def run(function: Any, *args: Any, **kwargs: Any) -> Any:
    task = task_of(function)
    with eager(task.app):
        return task.submit_sync(*args, **kwargs).result()


# -- **kwargs --------------------------------------------------------------------------------------


class Style(TypedDict, total=False):
    price: Decimal


def notify(user, **fields):
    return repr((user, fields))


async def notify_async(user: dict, ctx: Context, level: int = 1, **fields: Decimal) -> str:
    return repr((user, level, fields))


def only_keywords(**fields: Annotated[int, pydantic.Field(gt=0)]) -> str:
    return repr(fields)


def styled(**style: Unpack[Style]) -> str:
    return repr(style)


@pytest.mark.parametrize(
    ("function", "args", "kwargs"),
    [
        (notify, ("ann",), {}),
        (notify, ({"user": 1},), {"fields": {"a": None}, "job": 5}),
        (notify, (), {"colour": "red", "user": 7}),
        (only_keywords, (), {}),
        (only_keywords, (), {"b": 2, "a": 1}),
        (styled, (), {"price": Decimal("1.50")}),
    ],
)
def test_extra_keywords_arrive_as_in_a_call(function: Any, args: Any, kwargs: Any) -> None:
    assert run(function, *args, **kwargs) == function(*args, **kwargs)


def test_extra_keywords_get_their_annotated_type() -> None:
    assert run(notify_async, {}, net=Decimal("1.50")) == "({}, 1, {'net': Decimal('1.50')})"


@pytest.mark.parametrize(
    ("function", "kwargs", "message"),
    [
        (notify, {"colour": "red"}, "user"),
        (notify, {"user": 1, "size": IPv4Address(1)}, r"`\$.size` is sent as IPv4Address"),
        (notify_async, {"user": {}, "ctx": 1}, "no argument `ctx`"),
        (only_keywords, {"count": 0}, "greater than 0"),
        (styled, {"colour": "red"}, "no argument `colour`"),
    ],
)
def test_unfit_extra_keywords_are_refused(function: Any, kwargs: Any, message: str) -> None:
    with pytest.raises(PayloadInvalid, match=message):
        run(function, **kwargs)


def test_an_option_is_never_mistaken_for_an_extra_keyword() -> None:
    task = task_of(notify)
    with pytest.raises(TypeError, match=r"with_options\(description="):
        task.job("ann", description="text")
    request = task.with_options(priority=1).job(payload={"user": 1, "priority": "high"})
    assert request.priority == 1
    assert task.signature().bind(bytes(request.payload)) == {"user": 1, "priority": "high"}


def test_a_contract_follows_arguments_into_and_out_of_extra_keywords() -> None:
    def one(user): ...
    def renamed(user, **others): ...
    def anything(**fields): ...

    old = task_of(one).job("ann")
    for function in (notify, anything):
        task = task_of(function)
        fit = fit_of(task, bytes(old.payload), old.contract)
        assert (fit.problem, task.signature().bind(fit.payload)) == ("", {"user": "ann"})
    new = task_of(notify).job("ann", colour="red")
    assert new.contract == task_of(renamed).job("ann").contract
    assert "colour" in fit_of_stored(task_of(one), bytes(new.payload), new.contract, "").problem


def test_a_follow_up_gets_no_keyword_that_it_has_not_asked_for() -> None:
    app, seen = Scheduler(NOWHERE, name="shop"), []
    first = app.task("first")(lambda: None)
    second = app.task("second")(lambda **fields: seen.append(fields))
    with eager(app):
        first.submit_sync(on_success=second.job(colour="red"))
    assert seen == [{"colour": "red"}]


# -- validators ------------------------------------------------------------------------------------


def german(value: Any) -> Any:
    return value.replace(".", "").replace(",", ".") if isinstance(value, str) else value


class Size(Enum):
    SMALL = "s"


@dataclass
class Point:
    x: int


def before(kind: Any, function: Any) -> Any:
    return Annotated[kind, pydantic.BeforeValidator(function)]


Price = before(Decimal, german)
Wrapped = Annotated[Decimal, pydantic.WrapValidator(lambda value, parse: parse(german(value)))]
TypeName = Annotated[Any, pydantic.PlainValidator(lambda value: type(value).__name__)]
PRICE = Decimal("12.50")


@pytest.mark.in_ci
@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (Price, PRICE),
        (Price, "1.250,5"),
        (Price, "12.50"),
        (Price | None, PRICE),
        (list[Price], [PRICE, "12.50"]),
        (dict[str, tuple[Price, int]], {"a": (PRICE, 1)}),
        (Wrapped, PRICE),
        (before(int, lambda v: int(v * 100) if isinstance(v, Decimal) else v), PRICE),
        (before(date, lambda v: v.date()), datetime(2026, 1, 2, 3, tzinfo=UTC)),
        (before(list[Decimal], lambda items: [*map(german, items)]), [PRICE]),
        (before(Size, lambda v: v if isinstance(v, Size) else Size[v]), Size.SMALL),
        (before(Point, lambda v: v if isinstance(v, Point) else Point(0)), Point(1)),
        (TypeName, (1, 2)),
        (TypeName, b"x"),
    ],
)
def test_a_validator_sees_what_it_sees_under_validate_call(kind: Any, value: Any) -> None:
    def alone(first: kind) -> str:
        return repr(first)

    async def named(other: int, first: kind) -> str:
        return repr(first)

    def extra(**fields: kind) -> str:
        return repr(fields["first"])

    expected = pydantic.validate_call(alone)(value)
    assert run(alone, value) == run(named, 1, value) == run(extra, first=value) == expected
    assert run(pydantic.validate_call(alone), value) == expected
    assert run(pydantic.validate_call(named), 1, value) == expected
    assert run(pydantic.validate_call(extra), first=value) == expected
    task = task_of(alone)
    with eager(task.app):
        assert [job.result() for job in task.submit_many_sync([value] * 2)] == [expected] * 2


@pytest.mark.parametrize("by_name", [False, True])
def test_a_resumed_function_gets_the_same_arguments(by_name: bool) -> None:
    async def pay(ctx: Context, net: Price = PRICE, count: int = 1, **fees: Price) -> str:
        await ctx.run("first", lambda: None)
        if ctx.attempt == 1:
            raise ConnectionError
        return f"{net} {count} {fees['tax']}"

    app = Scheduler(NOWHERE, name="shop")
    task = app.task()(pay)
    with eager(app):
        if by_name:
            job = app.submit_sync("pay", {"tax": "12,50"})
        else:
            job = task.submit_sync(PRICE, tax=PRICE)
        assert job.result() == "12.50 1 12.50"


def test_a_validator_that_reads_the_json_alike_needs_no_marker() -> None:
    def pay(price: before(Decimal, lambda v: v.strip() if isinstance(v, str) else v)) -> None: ...

    assert bytes(task_of(pay).job(PRICE).payload) == b'"12.50"'


def test_a_model_whose_validator_would_misread_the_json_is_refused() -> None:
    class Order(pydantic.BaseModel):
        price: Price

    def pay(order: Order) -> str:
        return str(order.price)

    assert run(pay, {"price": "12,50"}) == "12.50"
    for value in ({"price": PRICE}, Order(price=PRICE)):
        with pytest.raises(PayloadInvalid):
            run(pay, value)


def test_a_key_that_a_validator_would_misread_is_refused() -> None:
    def count(prices: dict[Price, int]) -> str:
        return repr(prices)

    assert run(count, {"12,50": 1}) == repr({PRICE: 1})
    with pytest.raises(PayloadInvalid, match="would reach a validator"):
        run(count, {PRICE: 1})


@pytest.mark.parametrize(
    ("returns", "value", "kind", "expected"),
    [
        (Decimal, PRICE, Price, PRICE),
        (str, "12,50", Price, PRICE),
        (Decimal | None, PRICE, Price | None, PRICE),
        (Decimal | None, None, Price | None, None),
        (list[Decimal], [PRICE], list[Price], [PRICE]),
        (dict[Decimal, int], {PRICE: 1}, dict[Price, int], {PRICE: 1}),
        (Decimal, PRICE, before(Decimal, lambda text: text.strip()), PRICE),
    ],
)
def test_a_validator_sees_the_result_of_an_earlier_step(
    returns: Any, value: Any, kind: Any, expected: Any
) -> None:
    app = Scheduler(NOWHERE, name="shop")
    seen = []

    def first() -> returns:
        return value

    def several() -> list[returns]:
        return [value]

    def alone(price: kind) -> None:
        seen.append(price)

    def named(first: kind, other: int = 0) -> None:
        seen.append(first)

    def item(price: kind) -> None:
        seen.append(price)

    def gathered(prices: list[kind]) -> None:
        seen.extend(prices)

    flow = app.workflow("flow")
    step = flow.task()(first)
    flow.task(after=step)(alone)
    flow.task(after=step)(named)
    flow.task(each=flow.task()(several))(item)
    source = app.task()(first)
    chains = [
        app.chain(source, app.task()(alone)),
        app.chain(source.job(), app.task()(named)),
        app.chain(app.group(source, source), app.task()(gathered)),
    ]
    with eager(app):
        for each in (*chains, flow):
            each.submit_sync().result()
    assert seen == [expected] * 7


# -- results ---------------------------------------------------------------------------------------


class Text(str):
    __slots__ = ()


@pytest.mark.parametrize("kind", [Any, dict, dict[str, Any]])
@pytest.mark.parametrize(
    ("value", "expected"),
    [
        ((True, 3), [True, 3]),
        ({1: {2}}, {1: {2}}),
        (PRICE, PRICE),
        (Text("a"), "a"),
        (Point(1), {"x": 1}),
        (date(2026, 1, 2), date(2026, 1, 2)),
    ],
)
def test_a_result_without_a_type_keeps_its_standard_types(
    kind: Any, value: Any, expected: Any
) -> None:
    def nested() -> kind:
        return {"part": value}

    assert run(lambda: value) == expected
    assert run(nested) == {"part": expected}


@pytest.mark.parametrize("value", [{7: 20}, PRICE, b"a", (1, PRICE), Point(1)])
def test_eager_stops_for_a_changed_result_that_feeds_another_job(value: Any) -> None:
    first = task_of(lambda: value)
    app = first.app

    @app.task()
    async def parent(ctx: Context) -> None:
        await ctx.call("first", first)

    with eager(app) as jobs:
        app.chain(first, app.task("second")(lambda got: None)).submit_sync()
        parent.submit_sync()
        first.submit_sync()
        statuses = [job.status for job in jobs if job.name == "task"]
        passed_on = "pending" if type(value) is Point else "completed"
        assert statuses == [passed_on, passed_on, "completed"]


@dataclass
class Bill:
    total: Decimal
    count: int


@pytest.mark.in_ci
@pytest.mark.parametrize(
    ("returns", "value", "kind", "advice"),
    [
        (dict[int, int], {5: 3}, Any, "dict[int, int]"),
        (dict[int, int], {5: 3}, dict, "dict[int, int]"),
        (Decimal, PRICE, Any, "decimal.Decimal"),
        (list[date | None], [None], list, "list[datetime.date | None]"),
        (bytes, b"a", str, "bytes"),
        (bytes, b"a", str | bytes, "bytes"),
        (Decimal, PRICE, Decimal | str, "decimal.Decimal"),
        (Bill, Bill(PRICE, 1), TypedDict("Total", {"total": Any}), f"{__name__}.Bill"),
        (Bill, Bill(PRICE, 1), TypedDict("Count", {"count": Any}), None),
        (Bill, Bill(PRICE, 1), dict, f"{__name__}.Bill"),
        (Bill, Bill(PRICE, 1), Bill, None),
        (Decimal, PRICE, str, None),
        (tuple[int, Decimal], (1, PRICE), tuple[Any, Decimal], None),
        (dict[int, int], {5: 3}, dict[int, Any], None),
        (list[dict], [{"a": 1}], Any, None),
    ],
)
def test_a_parameter_that_does_not_restore_a_result_is_refused_before_any_effect(
    returns: Any, value: Any, kind: Any, advice: str | None
) -> None:
    app, calls = Scheduler(NOWHERE, name="shop"), []

    @app.task()
    def first() -> returns:
        calls.append("first")
        return value

    @app.task()
    def first_ones() -> list[returns]:
        return [first()]

    @app.task()
    def alone(got: kind) -> None: ...
    @app.task()
    def gathered(got: list[kind]) -> None: ...
    @app.task()
    def streamed(got: Results[kind]) -> None: ...
    @app.task()
    def joined(got: dict[str, kind]) -> None: ...
    @app.task(batch=Batch(1, 0.1))
    def batched(got: list[kind]) -> None: ...

    def workflow(source: Any, consumer: Any, link: str, **options: Any) -> Any:
        flow = app.workflow(uuid4().hex)
        step = flow.add(source, "first", each=[1] if consumer is streamed else None)
        earlier = [step, flow.add(source, "second")] if consumer is joined else step
        flow.add(consumer, **{link: earlier}, **options)
        return flow

    inheriting = [
        lambda: workflow(first, alone, "after"),
        lambda: workflow(first_ones, alone, "each"),
        lambda: app.chain(first, alone),
    ]
    runs = [
        *([] if kind is Any and advice else inheriting),
        lambda: workflow(first, alone, "after", payload={"$output": "first"}),
        lambda: workflow(first, batched, "after"),
        lambda: workflow(first, streamed, "after"),
        lambda: workflow(first, joined, "after"),
        lambda: app.chain(app.group(first, first), gathered),
    ]
    with eager(app):
        for run in runs:
            if advice is None:
                run().submit_sync().result()
                continue
            with pytest.raises(TaskDefinitionError, match=f"first.*`got: .*{re.escape(advice)}"):
                run().submit_sync()
    assert bool(calls) == (advice is None)


def test_the_parameters_take_the_annotations_of_the_fields_of_a_result() -> None:
    def bill() -> Bill:
        return Bill(PRICE, 1)

    first = task_of(bill)
    spread = first.app.task("spread")(lambda count, total: repr(total))
    with eager(first.app):
        assert first.app.chain(first, spread).submit_sync().result() == repr(PRICE)


def test_the_listed_items_of_a_step_are_checked_like_arguments() -> None:
    def untyped(bill: dict[str, Any]) -> None: ...
    def typed(bill: Bill) -> None: ...
    def ambiguous(price: Decimal | str) -> None: ...

    flow = Scheduler(NOWHERE, name="shop").workflow("flow")
    loose, strict = flow._app.task()(untyped), flow._app.task()(typed)
    with pytest.raises(TaskDefinitionError, match=r"`\$.total` is sent as Decimal"):
        flow.add(loose, each=[{"total": 1}, {"total": PRICE}])
    with pytest.raises(TaskDefinitionError, match=r"undeclared field `bill\.cuont`"):
        flow.add(strict, each=[{"total": PRICE, "count": 1, "cuont": 2}])
    with pytest.raises(TaskDefinitionError, match="is sent as Decimal but arrives as str"):
        flow.task(each=[PRICE])(ambiguous)
    flow.add(strict, each=[{"total": PRICE, "count": 1}])
    assert [*flow.steps] == ["typed"]


@pytest.mark.parametrize("field", [Decimal, str])
def test_a_validator_that_would_get_a_result_as_json_is_refused(field: Any) -> None:
    line = make_dataclass("Line", [("total", before(field, lambda value: value))])

    def first() -> line: ...
    def second(got: line) -> None: ...

    flow = Scheduler(NOWHERE, name="shop").workflow("flow")
    step = flow.task()(first)
    with nullcontext() if field is str else pytest.raises(TaskDefinitionError, match="validator"):
        flow.task(after=step)(second)
    assert ("second" in flow.steps) == (field is str)


def test_a_chain_passes_no_result_to_a_task_without_parameters() -> None:
    pair = task_of(lambda: (3, "ok"))
    last = pair.app.task("last")(lambda: "ran")
    with eager(pair.app):
        for link in (last, last.job()):
            assert pair.app.chain(pair, link).submit_sync().result() == "ran"


def test_a_result_fails_if_it_has_no_json_or_breaks_its_annotation() -> None:
    @dataclass
    class Pixel(Point):
        colour: str

    def annotated() -> Point:
        return Pixel(1, "red")

    for function in (annotated, lambda: object()):  # noqa: PLW0108
        with pytest.raises(JobFailed) as failed:
            run(function)
        assert failed.value.error_type == "PayloadInvalid"


def test_a_fastapi_route_can_return_a_job() -> None:
    encoders = pytest.importorskip("fastapi.encoders")
    job = JobView("7", created_at=datetime(2026, 1, 2, tzinfo=UTC), progress=Progress(0.5))
    assert encoders.jsonable_encoder([job]) == msgspec.json.decode(msgspec.json.encode([job]))


# -- the task object -------------------------------------------------------------------------------

APP = Scheduler(NOWHERE, name="pickled")
APP.task("unassigned")(notify)


@APP.task()
def double(number: int) -> int:
    return 2 * number


def test_a_task_is_pickled_by_name() -> None:
    for task in (double, APP.tasks["unassigned"]):
        assert pickle.loads(pickle.dumps(task)) is copy.deepcopy(task) is task
    delayed = pickle.loads(pickle.dumps(double.with_options(delay=5)))
    assert (delayed(2), delayed.job(1).delay_seconds, double.options) == (4, 5, {})


@pytest.mark.parametrize(
    ("option", "hint"),
    [
        ("retries", "write max_retries="),
        ("job_id", "key_ttl=0"),
        ("job_timeout", "write timeout="),
        ("_defer_by", "pass delay= to submit"),
        ("timout", "did you mean timeout="),
    ],
)
def test_an_unknown_option_gets_a_hint(option: str, hint: str) -> None:
    for call in (APP.task, APP.workflow("flow").task, lambda **options: double.job(1, **options)):
        with pytest.raises(TypeError, match=hint):
            call(**{option: 3})(lambda: None)
