"""A value arrives as it was sent, or the sender is told."""

import asyncio
import json
import operator
from dataclasses import dataclass, make_dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from enum import IntEnum, StrEnum
from functools import reduce
from ipaddress import IPv4Address
from typing import Any, Literal
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from quorate import Context, Scheduler, Secret, Worker
from quorate.application.durable.step_result_encoding import StepRefused, decode_step_result
from quorate.clients import one_time_warnings, payloads
from quorate.clients.values.codec import Codec
from quorate.clients.values.comparison import is_plain
from quorate.clients.values.messages import check_received, checked_message
from quorate.errors import MessageRejected, NonRetryable, PayloadInvalid
from quorate.testing import ContextStub, local_node, run_task

pytest.importorskip("pydantic")
from annotation_forms import ALIASES, GENERICS
from pydantic import (
    BaseModel,
    Field,
    RootModel,
    SecretStr,
    create_model,
    field_validator,
    model_validator,
)
from value_routes import ROUTES, exact, refused, send

from tests.nightly import size


class Colour(StrEnum):
    RED = "red"


class Size(IntEnum):
    SMALL = 1


class Approved(BaseModel):
    order: int


class Declined(BaseModel):
    order: int


class Audited(Approved):
    by: str


@dataclass
class Paid:
    amount: Decimal


@dataclass
class Refused:
    amount: Decimal


class Patch(BaseModel):
    name: str
    email: str | None = None
    id: UUID = Field(default_factory=uuid4)


class Closed(BaseModel, extra="forbid"):
    name: str = Field(alias="Name")
    email: str | None = None


class Cat(BaseModel):
    kind: Literal["cat"] = "cat"


class Dog(BaseModel):
    kind: Literal["dog"] = "dog"


class Owner(BaseModel, strict=True):
    pet: Cat | Dog = Field(discriminator="kind")
    born: date


class Cents(BaseModel):
    amount: int

    @field_validator("amount")
    @classmethod
    def to_cents(cls, amount: int) -> int:
        return amount * 100


class Purge(BaseModel):
    dry_run: bool = Field(default=False, exclude=True)


class Account(BaseModel):
    password: SecretStr


class Entry(BaseModel):
    code: Decimal | str = "none"
    counts: dict[int | str, int] = {}
    _fee: Decimal = Decimal(0)

    def with_fee(self) -> Entry:
        self._fee = Decimal(5)
        return self


class Indexed(BaseModel):
    n: int

    @model_validator(mode="before")
    @classmethod
    def pick(cls, fields: Any) -> Any:
        return {"n": fields["n"]}


@pytest.fixture(autouse=True)
def _forget_warnings(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(one_time_warnings, "_warned", set())


PRESERVED = [
    (Indexed, Indexed(n=1)),
    (Approved | dict[str, int], {"other": 1}),
    (Approved | Declined, Declined(order=1)),
    (Approved | Audited, Audited(order=1, by="Ann")),
    (list[Paid | Refused | None], [Refused(Decimal(2)), None, Paid(Decimal(2))]),
    (Patch, Patch(name="Ann")),
    (RootModel[list[Patch]], RootModel[list[Patch]]([Patch(name="Ann")])),
    (Closed, Closed(Name="Ann")),
    (Owner, Owner(pet=Dog(), born=date(2020, 1, 2))),
    (tuple[Patch, dict[str, Any]], (Patch(name="A"), {"$quorate_type": "Patch"})),
    (Any, Decimal(15)),
    (Any, {1: 2}),
    (datetime, datetime(2026, 1, 1, tzinfo=ZoneInfo("Europe/Paris"))),
]
CHANGED = [
    (Entry, Entry(code="007"), "sent as str but arrives as Decimal"),
    (Entry, Entry(counts={1: 2}), "has int keys"),
    (Entry, Entry().with_fee(), "_fee` arrives with another value"),
    (Approved | dict, {"order": 1, "z": 2}, "sent as dict but arrives as Approved"),
    (Cents, Cents(amount=5), "`$.*amount` arrives with another value"),
    (Purge, Purge(dry_run=True), "dry_run` arrives with another value"),
    (Account, Account(password=SecretStr("hunter2")), "password` arrives with another value"),
    (Approved, Audited(order=1, by="Ann"), "sent as Audited but arrives as Approved"),
    (Any, IPv4Address(15), "sent as IPv4Address but arrives as str"),
    (dict[str, Any], {"a": [IPv4Address(1)]}, "sent as IPv4Address but arrives as str"),
    (Any, {IPv4Address(1): 2}, "has IPv4Address keys"),
]


@pytest.mark.parametrize("route", ROUTES)
@pytest.mark.parametrize(("kind", "value"), PRESERVED)
def test_a_value_arrives_as_it_was_sent(route: str, kind: Any, value: Any) -> None:
    assert exact(send(route, kind, value)) == exact(value)


@pytest.mark.parametrize("route", ROUTES)
@pytest.mark.parametrize(("kind", "value", "message"), CHANGED)
def test_a_change_is_refused(route: str, kind: Any, value: Any, message: str) -> None:
    if route == "result" and kind in (Any, dict[str, Any]):  # The work is done, and has no type.
        assert send(route, kind, value) == json.loads(payloads.encode_payload(value))
        return
    with refused(route, message.replace("$", r"\$")) as refusal:
        send(route, kind, value)
    assert "hunter2" not in str(refusal.value)


def test_a_conversion_that_the_annotation_asks_for_is_no_loss() -> None:
    assert send("argument", Paid, {"amount": Decimal(1)}) == Paid(Decimal(1))
    assert send("argument", list[str], (Colour.RED,)) == ["red"]


def test_markers_keep_secrets_and_cache_keys() -> None:
    app = Scheduler(name="shop")

    @app.task(cache="1h")
    def task(patch: Patch, closed: Closed, answer: Approved | Declined) -> None: ...

    patch, closed = Patch(name=Secret("name")), Closed(Name="Ann")
    jobs: list[Any] = [task.job(patch, closed, kind(order=1)) for kind in (Approved, Declined)]
    assert jobs[0].unique_key != jobs[1].unique_key
    sent = json.loads(bytes(jobs[0].payload))
    assert vars(Patch.model_validate(sent["patch"])) == vars(patch)
    assert sent["closed"] == {"name": "Ann", "email": None, "$quorate_unset": ["email"]}


async def test_the_test_kit_marks_messages_like_a_client() -> None:
    @Scheduler(name="shop").task()
    async def listen(ctx: Context) -> str:
        message = await ctx.receive("next", list[Paid | Refused], timeout=0)
        assert message is not None
        return type(message.payload[0]).__name__

    stub = ContextStub()
    stub.mailbox.send([Refused(Decimal(1))])
    assert await run_task(listen, context=stub) == "Refused"


@pytest.mark.parametrize("name", ["Audited", "os.system", 7])
def test_a_marker_selects_only_a_member_of_the_annotation(name: object) -> None:
    text = json.dumps({"order": 1, "by": "Ann", "$quorate_type": name}).encode()
    with pytest.raises(PayloadInvalid):
        Codec(Approved | Declined).decode(text)


@pytest.mark.real
async def test_values_cross_a_real_node_and_worker() -> None:
    async with local_node() as url:
        app = Scheduler(url, name="shop")

        def charge(amount: OnlyForTypeCheckers) -> Paid | Refused:  # type: ignore[name-defined]  # noqa: F821
            return Refused(amount)

        @app.task()
        def relay(outcome: Paid | Refused) -> Paid | Refused:
            return outcome

        @app.task()
        async def order(ctx: Context, amount: Decimal) -> Paid | Refused:
            return await ctx.call("relay", relay, await ctx.run("charge", charge, amount))

        @app.task()
        async def double(ctx: Context) -> str:
            return str(2 * await ctx.run("price", lambda: Decimal(15)))

        async with Worker(app):
            assert await (await order.submit(Decimal(2))).result(30) == Refused(Decimal(2))
            assert await (await double.submit()).result(30) == "30"
        await app.client.close()


@pytest.mark.parametrize("value", [Refused(Decimal(1)), Declined(order=1), Patch(name="Ann")])
async def test_a_message_and_its_reply_keep_their_class(value: Any) -> None:
    kind: Any = Paid | Refused if isinstance(value, Refused) else Approved | Declined | Patch
    async with local_node() as url:
        app = Scheduler(url, name="shop")

        @app.task()
        async def echo(ctx: Context) -> None:
            message = await ctx.receive("next", kind, timeout=30)
            assert message is not None
            await ctx.reply(message, message.payload)

        async with Worker(app):
            job = await echo.submit()
            with pytest.raises(MessageRejected, match="fits several members"):
                await job.request({"order": 1, "amount": "1"}, timeout=30)
            assert exact(await job.request(value, returns=kind, timeout=30)) == exact(value)
        await app.client.close()


def deliver(value: Any, kind: Any) -> Any:
    text, types = checked_message(value, payloads.encode_payload(value))
    codec = Codec(kind)
    check_received(codec, codec(text), text, "a message")
    return codec.decode_with_types(text, types)


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (list[Approved | Declined], [Declined(order=1), Approved(order=1)]),
        (dict[str, list[Paid | Refused | None]], {"a": [None, Refused(Decimal(1))]}),
        (list[Closed], [Closed(Name="Ann")]),
        (RootModel[list[Patch]], RootModel[list[Patch]]([Patch(name="Ann")])),
    ],
)
def test_records_inside_a_message_are_preserved(
    kind: Any, value: Any, caplog: pytest.LogCaptureFixture
) -> None:
    assert exact(deliver(value, kind)) == exact(value)
    assert not caplog.text


@pytest.mark.parametrize(
    ("value", "problem"),
    [
        (IPv4Address(1), "is sent as IPv4Address but arrives as str"),
        ({IPv4Address(1): Approved(order=1)}, "has IPv4Address keys"),
        ((Approved(order=1), IPv4Address(1)), r"at `\$\[1\]` is sent as IPv4Address"),
    ],
)
def test_a_message_that_needs_the_receivers_type_is_refused(value: Any, problem: str) -> None:
    with pytest.raises(PayloadInvalid, match=f"{problem}.* field of a dataclass"):
        deliver(value, Any)


@pytest.mark.usefixtures("quick_suspension")
@pytest.mark.parametrize("call", ["reply", "publish"])
async def test_a_refused_reply_or_state_stops_the_function_without_undos(call: str) -> None:
    async with local_node() as url:
        effects: list[str] = []

        def release(price: Any) -> Scheduler:
            app = Scheduler(url, name="shop")

            async def charge() -> None:
                effects.append("charge")

            async def refund(_: None) -> None:
                effects.append("refund")

            @app.task()
            async def order(ctx: Context) -> None:
                message = await ctx.receive("next", str, timeout=30)
                assert message is not None
                await ctx.with_options(undo=refund).run("charge", charge)
                await (ctx.reply(message, price) if call == "reply" else ctx.publish("due", price))
                await ctx.receive("last", str, timeout=3_000)

            return app

        faulty, fixed = release(IPv4Address(5)), release("5")
        async with Worker(faulty):
            job = await faulty.submit("order")
            await job.send("go")
            await asyncio.sleep(3)
            assert "is sent as IPv4Address" in ((await job.job()).error_message or "")
        async with Worker(fixed, release="2"):
            await asyncio.sleep(10)
        # A replay does not check what an earlier attempt has sent.
        async with Worker(faulty):
            await job.send("end")
            await job.result(300)
        assert effects == ["charge"]
        await faulty.close()
        await fixed.close()


@pytest.mark.parametrize(
    ("kind", "value", "problem"),
    [
        (Approved | dict, {"order": 1, "z": 2}, "fits several members"),
        (Approved | Decimal | str, "007", "fits several members"),
        (list[Cents], [Cents(amount=1)], "arrives with another value"),
    ],
)
def test_a_message_that_may_change_is_refused(kind: Any, value: Any, problem: str) -> None:
    with pytest.raises(PayloadInvalid, match=problem):
        deliver(value, kind)


async def test_a_message_or_reply_of_another_class_is_refused() -> None:
    async with local_node() as url:
        app = Scheduler(url, name="shop")

        @app.task()
        async def approve(ctx: Context) -> None:
            message = await ctx.receive("next", list[Approved], timeout=30)
            assert message is not None
            await ctx.reply(message, message.payload)

        async with Worker(app):
            job = await approve.submit()
            for wrong in Declined(order=1), Audited(order=1, by="Ann"):
                with pytest.raises(MessageRejected, match="but arrives as Approved"):
                    await job.request([wrong], timeout=30)
            with pytest.raises(PayloadInvalid, match="sent as 'Approved' but arrives as dict"):
                await job.request([Approved(order=1)], timeout=30)
        await app.client.close()


@pytest.mark.parametrize("odd", [Colour.RED, Size.SMALL, b"", (), {1: 2}, {Colour.RED: 1}])
def test_one_odd_value_is_found_among_many_plain_ones(odd: Any) -> None:
    rows = [{"id": n, "tags": ["a", None]} for n in range(50)]
    assert is_plain(rows)
    assert is_plain([*rows, Secret("key")])
    assert not is_plain([*rows, odd])
    assert not is_plain([*rows, {"id": 0, "tags": [odd]}])


@pytest.mark.parametrize("kind", ["OnlyForTypeCheckers", list[int] | set[int]])
async def test_an_unusable_annotation_is_refused_before_the_work(kind: Any) -> None:
    app = Scheduler(name="shop")

    def charge() -> kind:
        raise AssertionError("the step ran")

    @app.task()
    async def pay(ctx: Context) -> None:
        await ctx.run("charge", charge)

    @app.task()
    async def listen(ctx: Context) -> None:
        await ctx.receive("next", list[int] | set[int], timeout=0)

    with pytest.raises(NonRetryable, match="step 'charge' was not run"):
        await run_task(pay)
    with pytest.raises(NonRetryable, match=r"ctx.receive\('next'\) cannot use"):
        await run_task(listen)


def test_a_step_saved_without_markers_is_decoded_or_refused() -> None:
    with pytest.raises(StepRefused, match="saved without its class"):
        decode_step_result(Codec(Paid | Refused), b'{"amount":"1"}', b'"a"')
    saved = decode_step_result(Codec(Approved | Declined), b'{"order":1}', b'"a"')
    assert saved == Approved(order=1)


LEAVES: list[tuple[Any, Any]] = [
    (int, st.integers(-(2**63), 2**63 - 1)),
    (str, st.sampled_from(["", "é", '"$quorate_type"'])),
    (float, st.floats(allow_nan=False, allow_infinity=False)),
    (Decimal, st.decimals(-99, 99, places=2)),
    (datetime, st.datetimes(timezones=st.sampled_from([None, UTC]))),
    (UUID, st.uuids()),
    (Colour, st.just(Colour.RED)),
    (Size, st.just(Size.SMALL)),
    (frozenset[date], st.frozensets(st.dates(), max_size=2)),
]


def draw_type(draw: Any, depth: int, erases: bool, in_model: bool = False) -> tuple[Any, Any]:
    """Returns an annotation and a strategy for its values. With `erases`, parts may be Any."""
    if depth == 0:
        leaf: tuple[Any, Any] = draw(st.sampled_from(LEAVES))
        return leaf
    shapes = ["model", "dataclass", "list", "dict", "tuple", "optional", *ALIASES]
    shapes += [] if in_model else ["struct", *GENERICS]  # pydantic reads the fields of a model.
    shape = draw(st.sampled_from(shapes + ["any"] * 4 * erases))
    kind, values = draw_type(draw, depth - 1, erases, in_model or shape == "model")
    keys = st.sampled_from(["a", "$quorate_type", "$quorate_unset"])
    containers = {
        "list": (list[kind], st.lists(values, max_size=2)),
        "dict": (dict[str, kind], st.dictionaries(keys, values, max_size=2)),
        "tuple": (tuple[kind, bool], st.tuples(values, st.booleans())),
        "optional": (kind if kind is Any else kind | None, values | st.none()),
        "any": (Any, values),
    }
    if shape in ALIASES | GENERICS:
        return (ALIASES | GENERICS)[shape](kind, values)
    if shape in containers:
        return containers[shape]
    makers: dict[str, Any] = {
        "model": lambda name: create_model(name, x=(kind, ...), y=(int, 0)),
        "dataclass": lambda name: make_dataclass(name, [("x", kind), ("y", int, 0)]),
        "struct": lambda name: msgspec.defstruct(name, [("x", kind), ("y", int, 0)]),
    }
    classes = [makers[shape](f"C{depth}{n}") for n in range(draw(st.integers(1, 2)))]
    fields = st.fixed_dictionaries({"x": values}, optional={"y": st.integers(0, 1)})
    records = st.builds(lambda cls, given: cls(**given), st.sampled_from(classes), fields)
    return reduce(operator.or_, classes), records


@pytest.mark.parametrize("erases", [False, True])
@settings(max_examples=size(120, 400), derandomize=True, deadline=None)
@given(data=st.data())
def test_a_loss_is_reported_exactly_if_the_value_changes(erases: bool, data: st.DataObject) -> None:
    kind, values = draw_type(data.draw, data.draw(st.integers(1, 4)), erases)
    value = data.draw(values)
    text, lost = Codec(kind).preserve(value, payloads.encode_payload(value))
    assert (exact(Codec(kind).decode(text)) == exact(value)) == (lost is None)
    assert erases or lost is None


def test_the_advice_for_an_unvalidated_enum_default_works() -> None:
    class Paint(BaseModel, use_enum_values=True):
        colour: Colour = Colour.RED

    class Validated(Paint, validate_default=True):
        pass

    text = b'{"colour":"red"}'
    with pytest.raises(PayloadInvalid, match="validate_default=True"):
        Codec(Paint).checked(Paint(), text, "the paint")
    codec = Codec(Validated)
    assert codec.decode(codec.checked(Validated(), text, "the paint")) == Validated()
