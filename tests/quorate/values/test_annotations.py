"""The annotation decides what a task receives, as it does for pydantic's `validate_call`."""

import copy
import inspect
import sys
from collections import Counter, OrderedDict
from collections.abc import Iterator
from dataclasses import dataclass, make_dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from enum import Enum
from pathlib import Path
from types import SimpleNamespace
from typing import Annotated, Any, NamedTuple, NewType, NotRequired, TypedDict
from uuid import UUID, uuid4

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from observed_nodes import ObservedNode, StartWorker

from quorate import Batch, Context, Scheduler, Worker
from quorate.application.manifest import manifest_of
from quorate.clients import one_time_warnings, payloads
from quorate.clients.values.messages import checked_message
from quorate.errors import PayloadInvalid, ValidationError
from quorate.executors import Tools, external_engine_function
from quorate.testing import ContextStub, eager, run_task
from tests.nightly import size

pytest.importorskip("pydantic")
pytest.importorskip("django")
pytest.importorskip("werkzeug")
import annotated_types
import pydantic
from django.utils.datastructures import MultiValueDict
from pydantic import AfterValidator, AwareDatetime, BaseModel, Field, Json, PositiveInt
from value_routes import ARGUMENT_ROUTES, ROUTES, exact, refused, send
from werkzeug.datastructures import CombinedMultiDict, ImmutableMultiDict

Log = pytest.LogCaptureFixture
Cents = Annotated[int, Field(gt=0, le=10_000)]
Lower = Annotated[str, AfterValidator(str.lower)]
Doubled = Annotated[Decimal, AfterValidator(lambda amount: 2 * amount)]
Words = Annotated[list[str], pydantic.BeforeValidator(lambda text: text.split())]
Quantity = NewType("Quantity", Cents)
NOON, KEY = datetime(2026, 1, 2, 12, tzinfo=UTC), UUID(int=7)
NO_DEFAULT = inspect.Parameter.empty


class Percentage(annotated_types.GroupedMetadata):
    def __iter__(self) -> Iterator[Any]:
        yield annotated_types.Interval(ge=0, le=100)


@dataclass
class Refund:
    cents: int = Field(gt=0)


@pydantic.dataclasses.dataclass
class Checked:
    cents: int = Field(gt=0)


@pydantic.dataclasses.dataclass
class Signed:
    signature: Annotated[bytes, Field(min_length=1)]


@dataclass(frozen=True)
class Line:
    cents: PositiveInt
    data: bytes = b"\xff"


class Packed(msgspec.Struct, frozen=True):
    cents: PositiveInt
    form: dict[str, Any] = {}


class Row(TypedDict):
    cents: NotRequired[Cents]


class Pair(NamedTuple):
    cents: Cents


class Patch(BaseModel):
    note: str = ""


class Mail(BaseModel):
    to: str = Field("", alias="recipient")
    attachment: bytes = b""


class Blob(BaseModel, val_json_bytes="base64"):
    data: bytes
    key: UUID = Field(default_factory=uuid4)


class Invoice(BaseModel, extra="forbid"):
    net: int
    details: Json[dict[str, int]] = Field(default="{}", validate_default=True)

    @pydantic.computed_field
    def gross(self) -> int:
        return 2 * self.net


@dataclass
class Upload:
    content: bytes
    name: str = ""


@dataclass
class Lookup:
    key: UUID | str


class Colour(Enum):
    RED = "red"


class Alarm(Enum):
    RED = "red"


@pytest.fixture(autouse=True)
def _forget_warnings(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(one_time_warnings, "_warned", set())


def pass_argument(
    kind: Any,
    value: Any,
    *,
    is_alone: bool = True,
    default: Any = NO_DEFAULT,
) -> Any:
    """Returns what a worker makes of the job that `submit` builds."""

    def one(item: kind = default) -> None: ...
    def two(item: kind = default, *, price: Decimal) -> None: ...

    task = Scheduler(name="shop").task()(one if is_alone else two)
    given = {} if value is msgspec.UNSET else {"item": value}
    request = task.job(*given.values()) if is_alone else task.job(**given, price=Decimal(1))
    return task.signature().bind(bytes(request.payload or b""))["item"]


# -- constraints -----------------------------------------------------------------------------------

CONSTRAINED = [  # an annotation, a valid value, and an invalid one
    (Cents, 5, -500),
    (Cents | None, None, 99_999_999),
    (Quantity, 5, 0),
    (pydantic.constr(max_length=2), "ab", "abcd"),
    (list[Annotated[str, pydantic.StringConstraints(pattern="^a+$")]], ["a"], ["b"]),
    (Annotated[Path | str, pydantic.StringConstraints(max_length=2, strict=True)], "a", "abc"),
    (Annotated[int, Percentage()], 100, 101),
    (Refund, Refund(1), Refund(0)),
    (Annotated[int, msgspec.Meta(gt=0)], 1, 0),
    (Annotated[int, msgspec.Meta(gt=0), Field(lt=5)], 1, 0),
    (Annotated[int, msgspec.Meta(gt=0), Field(lt=5)], 1, 5),
    (Annotated[bytes, Field(max_length=2)], b"\xff\xfe", b"abc"),
    (dict[Cents, list[Cents]], {1: [1]}, {0: [1]}),
    (Checked, Checked(1), {"cents": 0}),
    (Signed, Signed(b"\xff"), {"signature": b""}),
    (list[Line], [Line(1)], [Line(0)]),
    (Packed, Packed(1), Packed(0)),
    (Annotated[list[Path | str], Field(max_length=2)], ["a", Path("a")], ["a"] * 3),
    (Row, {"cents": 1}, {"cents": 0}),
    (Pair, Pair(1), Pair(0)),
    (Annotated[list[Patch], Field(max_length=1)] | None, [Patch()], [Patch(), Patch()]),
    (Annotated[list[Patch], Field(strict=True, max_length=1)], [Patch()], [Patch(), Patch()]),
    (Annotated[list[Packed], Field(max_length=1)], [Packed(1)], [Packed(1), Packed(1)]),
]


@pytest.mark.parametrize("is_alone", [True, False])
@pytest.mark.parametrize(("kind", "valid", "invalid"), CONSTRAINED)
def test_constraints_are_checked(
    kind: Any, valid: Any, invalid: Any, is_alone: bool, caplog: Log
) -> None:
    assert exact(pass_argument(kind, valid, is_alone=is_alone)) == exact(valid)
    with pytest.raises(PayloadInvalid, match="are invalid" if is_alone else r"at `\$\.item"):
        pass_argument(kind, invalid, is_alone=is_alone)
    assert not caplog.text


@pytest.mark.parametrize("route", ARGUMENT_ROUTES)
def test_every_way_to_submit_checks_constraints(route: str) -> None:
    assert send(route, Lower, "Ann") == "ann"
    with pytest.raises(PayloadInvalid, match="greater than 0"):
        send(route, Cents, -500)


def test_the_worker_checks_constraints_too() -> None:
    app = Scheduler(name="shop")

    @app.task()
    def refund(order: int, cents: Cents) -> None: ...

    @app.task(batch=Batch(size=10))
    def refund_all(amounts: list[Cents]) -> None: ...

    for task, payload in (refund, b'{"order":1,"cents":-500}'), (refund_all, b"-500"):
        with pytest.raises(PayloadInvalid, match="greater than 0"):
            task.signature().bind(payload)


async def test_a_message_that_breaks_a_constraint_is_rejected() -> None:
    @Scheduler(name="shop").task()
    async def account(ctx: Context) -> int:
        message = await ctx.receive("deposit", Cents, timeout=0)
        assert message is not None
        return int(message.payload)

    stub = ContextStub()
    for cents in -500, 5:
        stub.mailbox.send(cents)
    assert await run_task(account, context=stub) == 5


async def test_the_constraints_of_an_answer_are_part_of_its_question(
    observed: ObservedNode,
) -> None:
    app = Scheduler(observed.urls, name="shop")

    @app.task()
    async def refund(ctx: Context) -> Any:
        return await ctx.ask("How much?", Cents, timeout="1d", name="amount")

    async with Worker(app):
        await refund.submit()
        await observed.until(lambda: len(observed.leader.raft.state.tables.functions.questions))
        (question,) = await app.client.questions.list()
        with pytest.raises(ValidationError):
            await app.client.questions.answer(question.id, -500)
    await app.close()


@pytest.mark.parametrize("is_alone", [True, False])
def test_a_validator_runs_once_and_may_change_the_value(is_alone: bool) -> None:
    assert pass_argument(Doubled, Decimal(2), is_alone=is_alone) == 4
    assert pass_argument(Words, "a b", is_alone=is_alone) == ["a", "b"]
    marked = pass_argument(tuple[Patch, Doubled], (Patch(), Decimal(2)), is_alone=is_alone)
    assert exact(marked) == exact((Patch(), Decimal(4)))


def test_a_discriminator_works_beside_markers() -> None:
    members = Annotated[Patch, pydantic.Tag("patch")] | Annotated[Invoice, pydantic.Tag("invoice")]
    kind = Annotated[members, pydantic.Discriminator(lambda _: "patch")]
    assert exact(pass_argument(kind, Patch())) == exact(Patch())


async def test_validate_call_does_not_run_validators_a_second_time() -> None:
    @Scheduler(name="shop").task()
    @pydantic.validate_call
    async def pay(amount: Doubled) -> Decimal:
        return amount

    assert await run_task(pay, Decimal(2)) == 4


def test_a_pydantic_dataclass_that_changes_again_is_refused() -> None:
    @pydantic.dataclasses.dataclass
    class Payment:
        amount: Doubled

    with pytest.raises(PayloadInvalid, match="arrives with another value"):
        pass_argument(Payment, Payment(Decimal(2)))


def test_metadata_without_a_constraint_changes_nothing(caplog: Log) -> None:
    kind = Annotated[int, Field(description="cents"), msgspec.Meta(title="Cents"), "a note"]
    assert pass_argument(kind, 1) == 1
    assert not caplog.text


# -- Field as a default ----------------------------------------------------------------------------


@pytest.mark.parametrize("is_alone", [True, False])
def test_a_field_as_the_default_has_its_constraints_checked(is_alone: bool) -> None:
    field = Field(default=5, gt=0)
    with pytest.raises(PayloadInvalid, match="greater than 0"):
        pass_argument(int, -500, is_alone=is_alone, default=field)


def test_a_task_gets_the_default_of_a_field() -> None:
    app = Scheduler(name="shop")

    @app.task()
    def refund(
        order: int = Field(gt=0),
        cents: int = Field(default=5, gt=0),
        notes: list[str] = Field(default_factory=list),  # noqa: B008
    ) -> tuple[int, list[str]]:
        notes.append("done")
        return cents, notes

    with eager(app):
        assert [refund.submit_sync(7).result() for _ in range(2)] == [(5, ["done"])] * 2
        with pytest.raises(PayloadInvalid, match="missing required field `order`"):
            refund.submit_sync(cents=1)


async def test_validate_call_fills_in_its_own_defaults() -> None:
    @Scheduler(name="shop").task()
    @pydantic.validate_call
    async def pay(amount: Doubled = Field(default=Decimal(2))) -> Decimal:  # noqa: B008
        return amount

    assert await run_task(pay) == 2


def test_the_manifest_has_the_constraints_and_the_default_of_a_field() -> None:
    def declared(kind: Any, default: Any = NO_DEFAULT) -> Any:
        app = Scheduler(name="shop")

        @app.task(name="refund")
        def refund(cents: kind = default) -> None: ...

        return manifest_of(app, None).tasks["refund"].parameters

    assert declared(int, Field(gt=0)) == declared(PositiveInt) != declared(int)
    assert declared(int, Field(5, gt=0, description="cents")) == declared(PositiveInt, 5)


def test_a_template_has_the_default_of_a_field() -> None:
    app = Scheduler(name="shop")

    @app.template("refund")
    @app.task()
    def refund(
        order: int = Field(gt=0), cents: int = Field(5), key: str = Field(default_factory=str)
    ) -> None: ...

    parameters = msgspec.json.decode(app.templates["refund"].content)["parameters"]
    defaults = {name: each.get("default", "required") for name, each in parameters.items()}
    assert defaults == {"order": "required", "cents": 5, "key": "required"}


# -- valid values ----------------------------------------------------------------------------------

VALID = [
    (Invoice, Invoice(net=1, details='{"a": 1}')),
    (list[Invoice], [Invoice(net=1, details="{}")]),
    (AwareDatetime, NOON),
    (tuple[AwareDatetime, bytes], (NOON, b"\xff")),
    (Counter[str], Counter("aab")),
    (OrderedDict[int, date], OrderedDict({2: NOON.date(), 1: NOON.date()})),
    (Path | str, Path("/a")),
    (Path | str, "/a"),
    (UUID | str | None, KEY),
    (UUID | str, str(KEY)),
    (list[Decimal | str | int], [Decimal(1), "1", 1]),
    (bytes | str, b"test"),
    (Lookup, Lookup(KEY)),
    (dict[str, int | None], {"wei": 20 * 10**18, "error": None}),
]


@pytest.mark.parametrize("route", ROUTES)
@pytest.mark.parametrize(("kind", "value"), VALID)
def test_a_valid_value_arrives(route: str, kind: Any, value: Any) -> None:
    assert exact(send(route, kind, value)) == exact(value)


def test_a_union_of_string_like_types_keeps_its_member_beside_a_model() -> None:
    value = Path("a"), Patch()
    assert exact(pass_argument(tuple[Path | str, Patch], value)) == exact(value)


def test_a_type_of_pydantic_is_checked() -> None:
    with pytest.raises(PayloadInvalid, match="timezone"):
        pass_argument(AwareDatetime, NOON.replace(tzinfo=None))


def test_nan_is_found_beside_a_large_integer() -> None:
    with pytest.raises(PayloadInvalid, match="nan"):
        payloads.encode_payload({"wei": 2**70, "rates": (float("nan"),)})


@pytest.mark.parametrize("kind", [int, Any, dict[str, list[int]]])
def test_a_number_of_numpy_arrives_as_a_plain_one(
    kind: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    class int64:
        dtype = SimpleNamespace(kind="i", itemsize=8)

        def item(self) -> int:
            return 7

    monkeypatch.setitem(sys.modules, "numpy", SimpleNamespace(generic=int64))
    value, expected = (int64(), 7) if kind in (int, Any) else ({"a": [int64()]}, {"a": [7]})
    assert exact(pass_argument(kind, value)) == exact(expected)


# -- conversions -----------------------------------------------------------------------------------

UNLISTED = [
    (str, b"ann@example.org"),
    (list[bytes], ["test"]),
    (dict[str, list[str]], {"to": [b"ann"]}),
    (dict[str, int], {b"key": 1}),
    (set[str], [b"ann"]),
    (Upload, Upload(b"", b"name")),
    (Upload, {"content": "test"}),
    (Path, b"abc"),
    (Path, KEY),
    (Alarm, Colour.RED),
]


@pytest.mark.parametrize("route", ROUTES)
@pytest.mark.parametrize(("kind", "value"), UNLISTED)
def test_an_unlisted_conversion_is_refused(route: str, kind: Any, value: Any) -> None:
    with refused(route, r"is sent as .* but arrives as"):
        send(route, kind, value)


@pytest.mark.parametrize("route", ROUTES)
def test_a_string_is_not_read_as_base64(route: str) -> None:
    with refused(route, "is sent as str but arrives as bytes"):
        send(route, bytes, "test")


@pytest.mark.parametrize("text", ["test", "no base64"])
def test_a_thread_may_not_return_a_string_for_bytes(text: str) -> None:
    app = Scheduler(name="shop")

    @app.task()
    def render() -> bytes:
        return text  # type: ignore[return-value]

    with eager(app):
        assert render.submit_sync().wait().status == "failed"


@pytest.mark.parametrize(("kind", "output"), [(bytes, "/w=="), (list[bytes], ["/w=="])])
async def test_the_base64_that_a_container_returns_is_not_taken_for_text(
    kind: Any,
    output: Any,
    observed: ObservedNode,
    start_worker: StartWorker,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    app = Scheduler(observed.urls, name="shop")

    @app.task(kind="container", runs_in={"image": "shop:4"})
    def render() -> kind: ...

    async def start(*_: Any) -> Any:
        return output

    monkeypatch.setattr(external_engine_function, "find", lambda *_: render)
    monkeypatch.setattr(external_engine_function.DelegatedFunction, "start", start)
    monkeypatch.setattr(Tools, "reaches", lambda *_: True)
    await start_worker(app)
    assert await (await render.submit()).result(30) in (b"\xff", [b"\xff"])
    await app.close()


@pytest.mark.parametrize("route", ROUTES)
@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (Mail, {"to": b"ann"}),
        (list[Mail], [{"recipient": bytearray(b"ann")}]),
        (Mail, {"attachment": b"\xff"}),
        (pydantic.RootModel[list[str]], [b"ann"]),
    ],
)
def test_a_model_does_not_get_bytes_as_base64(route: str, kind: Any, value: Any) -> None:
    with refused(route, "has bytes"):
        send(route, kind, value)


def test_a_model_may_read_base64() -> None:
    assert pass_argument(Blob, {"data": b"\xff"}).data == b"\xff"


@pytest.mark.parametrize(
    ("kind", "value", "expected"),
    [
        (str, KEY, str(KEY)),
        (str, Colour.RED, "red"),
        (Colour, "red", Colour.RED),
        (tuple[UUID, bytes], [str(KEY), bytearray(b"a")], (KEY, b"a")),
        (set[Decimal], (1, "2"), {Decimal(1), Decimal(2)}),
        (dict[str, float], {1: 2}, {"1": 2.0}),
        (Upload, {"content": b"a", "name": "a"}, Upload(b"a", "a")),
        (dict[str, str], Lookup("a"), {"key": "a"}),
    ],
)
def test_a_listed_conversion_is_no_loss(kind: Any, value: Any, expected: Any) -> None:
    assert exact(pass_argument(kind, value)) == exact(expected)


FORMS = [
    MultiValueDict({"status": ["paid"]}),
    ImmutableMultiDict({"status": "paid"}),
    CombinedMultiDict([ImmutableMultiDict({"status": "paid"})]),
]


@pytest.mark.parametrize("form", FORMS, ids=lambda form: type(form).__name__)
def test_a_mapping_arrives_as_its_items_show_it(form: Any) -> None:
    items = {"status": "paid"}
    assert pass_argument(dict, form) == pass_argument(dict[str, str], form, is_alone=False) == items
    assert pass_argument(list[Packed], [Packed(1, form)]) == [Packed(1, items)]
    text = payloads.encode_payload([form])
    with pytest.raises(PayloadInvalid, match=r"Send dict\(value.items\(\)\)"):
        checked_message([form], text)


async def test_a_job_of_another_program_gets_the_items_of_a_form(observed: ObservedNode) -> None:
    app = Scheduler(observed.urls, name="shop")
    jobs = [await app.submit("other", FORMS[0]), *await app.submit_many([("other", FORMS[0])])]
    assert [observed.job(job.id)["payload"] for job in jobs] == [{"status": "paid"}] * 2
    await app.close()


async def test_events_and_schedules_get_the_items_of_a_form(observed: ObservedNode) -> None:
    app, form = Scheduler(observed.urls, name="shop"), FORMS[0]
    client = app.client

    @app.every("1h", payload=form)
    @app.task()
    async def declared(data: dict[str, str]) -> None: ...

    waiting = {"id": "wait", "wait_for": {"event": "paid"}}
    run = await client.workflows.submit(
        "order", [waiting, {"id": "s", "name": "t", "payload": form}]
    )
    await client.events.send("paid", form)
    await client.schedules.put("hourly", "other", every="1h", payload=form)
    job_ids = [
        await client.schedules.trigger("hourly"),
        await client.schedules.trigger("hourly", payload=form),
        (await client.jobs.clone((await app.submit("other")).id, payload=form)).id,
    ]
    event, step = (await client.workflows.get(run.id)).steps
    arrived = [
        msgspec.json.decode(manifest_of(app, None).schedules["declared"])["payload"],
        event.output,
        *(observed.job(job_id)["payload"] for job_id in (*job_ids, step.job_id)),
    ]
    assert arrived == [{"status": "paid"}] * len(arrived)
    await app.close()


def test_calls_by_name_get_the_items_of_a_form() -> None:
    app, arrived = Scheduler(name="shop"), []

    @app.task(name="child")
    async def child(data: dict[str, Any]) -> None:
        arrived.append(data)

    @app.task()
    async def parent(ctx: Context) -> None:
        await ctx.call("call", "child", FORMS[0])

    with eager(app):
        parent.submit_sync().result()
    assert arrived == [{"status": "paid"}]


@pytest.mark.parametrize("route", ROUTES)
def test_a_form_arrives_as_its_items_on_every_route(route: str) -> None:
    assert send(route, dict, FORMS[0]) == {"status": "paid"}


# -- comparison with a direct call and with validate_call ------------------------------------------

TEXTS = st.sampled_from(["", "Ann", "test", "7", str(KEY), "2026-01-02"])
DECIMALS = st.decimals(-2, 2, places=1)
LEAVES: list[tuple[Any, Any]] = [  # The values have the annotated type, but may break its rules.
    (int, st.integers(-(2**70), 2**70)),
    (str, TEXTS),
    (bytes, st.binary(max_size=3)),
    (Colour, st.just(Colour.RED)),
    (UUID | str, TEXTS | st.uuids()),
    (Path | str, TEXTS | st.just(Path("a"))),
    (Patch, st.builds(Patch)),
    (Cents, st.integers(-1, 3)),
    (Lower, TEXTS),
    (Doubled, DECIMALS),
    (Annotated[bytes, Field(min_length=1)], st.binary(max_size=3)),
    (Annotated[str, Field(pattern="^[A-Z]")], TEXTS),
    (pydantic.constr(max_length=3, to_lower=True), TEXTS),
    # Not `Percentage`, because `validate_call` ignores a group inside a group.
    (Annotated[int, annotated_types.Interval(ge=0, le=100)], st.integers(99, 102)),
    (AwareDatetime, st.datetimes(timezones=st.sampled_from([None, UTC]))),
]


def draw_type(draw: Any, depth: int) -> tuple[Any, Any]:
    """Returns an annotation, and a strategy for values of that type."""
    if depth == 0:
        leaf: tuple[Any, Any] = draw(st.sampled_from(LEAVES))
        return leaf
    kind, values = draw_type(draw, depth - 1)
    record = make_dataclass("Record", [("x", kind)])
    record.__pydantic_config__ = {"revalidate_instances": "always"}  # type: ignore[attr-defined]
    shapes = [
        (list[kind], st.lists(values, max_size=2)),
        (Annotated[list[kind], Field(max_length=1)], st.lists(values, max_size=2)),
        (dict[str, kind], st.dictionaries(TEXTS, values, max_size=2)),
        (tuple[kind, Patch], st.tuples(values, st.builds(Patch))),
        (kind | None, values | st.none()),
        (record, st.builds(record, values)),
    ]
    return shapes[draw(st.integers(0, len(shapes) - 1))]


@settings(max_examples=size(80, 2_000), derandomize=True, deadline=None)
@given(data=st.data())
def test_a_job_gets_what_validate_call_gives(data: st.DataObject) -> None:
    kind, values = draw_type(data.draw, data.draw(st.integers(0, 3)))
    value, is_alone = data.draw(values), data.draw(st.booleans())

    def direct(item: kind) -> Any:
        return item

    try:
        expected = pydantic.validate_call(direct)(copy.deepcopy(value))
    except pydantic.ValidationError:
        with pytest.raises(PayloadInvalid):
            pass_argument(kind, value, is_alone=is_alone)
        return
    assert exact(pass_argument(kind, value, is_alone=is_alone)) == exact(expected)


FIELDS = [
    Field(),
    Field(gt=1),
    Field(default=-5, le=3),
    Field(default=-5, gt=1, validate_default=True),
    Field(default=3, validate_default=True),
    Field(default_factory=lambda: 2, multiple_of=2),
]


@settings(max_examples=size(150, 1_000), derandomize=True, deadline=None)
@given(
    kind=st.sampled_from([int, int | None, Cents, Annotated[int, AfterValidator(lambda n: 2 * n)]]),
    field=st.sampled_from(FIELDS),
    is_annotated=st.booleans(),
    value=st.integers(-1, 4) | st.just(msgspec.UNSET),
)
def test_a_field_means_what_it_means_to_validate_call(
    kind: Any, field: Any, is_annotated: bool, value: Any
) -> None:
    kind, default = (Annotated[kind, field], NO_DEFAULT) if is_annotated else (kind, field)

    def direct(item: kind = default) -> Any:
        return item

    try:
        expected = pydantic.validate_call(direct)(*(() if value is msgspec.UNSET else (value,)))
    except pydantic.ValidationError:
        with pytest.raises(PayloadInvalid):
            pass_argument(kind, value, is_alone=False, default=default)
        return
    for is_alone in True, False:
        assert pass_argument(kind, value, is_alone=is_alone, default=default) == expected


@settings(max_examples=size(100, 1_000), derandomize=True, deadline=None)
@given(
    kind=st.sampled_from([str, bytes, Any, str | bytes, Lower]),
    value=TEXTS | st.binary(max_size=3),
    in_list=st.booleans(),
)
def test_a_mapping_for_a_model_is_refused_or_gives_what_pydantic_gives(
    kind: Any, value: Any, in_list: bool
) -> None:
    model = pydantic.create_model("Form", x=(list[kind] if in_list else kind, ...))
    fields = {"x": [value] if in_list else value}
    try:
        arrived = pass_argument(model, fields)
    except PayloadInvalid:
        assert isinstance(value, bytes)
    else:
        assert exact(arrived) == exact(model.model_validate(fields))
