"""Other code reads a value as the class that its sender meant, or does not fit."""

from dataclasses import make_dataclass
from datetime import date
from enum import Enum
from typing import Annotated, Any, Generic, Literal, NamedTuple, TypeVar

import msgspec
import pytest
from pydantic import (
    AfterValidator,
    BaseModel,
    ConfigDict,
    Field,
    RootModel,
    computed_field,
    create_model,
)
from typing_extensions import TypedDict

from cluster.actors.applications.schema_comparison import SchemaComparer
from quorate.application.arguments.argument_fit import fit_of, fit_of_stored
from quorate.application.arguments.json_schemas import schema_of
from quorate.wire.contracts import Contract
from tests.quorate.application_site import Site, site
from tests.quorate.applications.contract_tasks import (
    declare,
    deploy,
    model,
    offline,
    problem_of,
    taking,
)

__all__ = ["site"]  # a fixture

CENTS = [("cents", int)]
NOTE = ("note", str, "")
Charge, Refund = model("Charge", CENTS), model("Refund", CENTS)

every_library = pytest.mark.parametrize("make", [make_dataclass, msgspec.defstruct, model])
every_container = pytest.mark.parametrize(
    ("kind", "value"),
    [
        (lambda kind: kind, lambda value: value),
        (lambda kind: tuple[int, kind], lambda value: (1, value)),
        (lambda kind: dict[str, list[kind | None]], lambda value: {"a": [None, value]}),
    ],
)


def received(old: Any, new: Any, value: Any) -> Any:
    request, task = offline(taking(old)).job(value), offline(taking(new))
    fit = fit_of(task, bytes(request.payload), request.contract)
    assert not fit.problem
    return task.signature().bind(fit.payload)["value"]


def passes_plan(old: Any, new: Any) -> bool:
    schemas = (msgspec.json.encode(schema_of(each)) for each in (new, old))
    return SchemaComparer().is_as_wide(*schemas)


@every_library
@every_container
@pytest.mark.parametrize("more", [[], [NOTE]])
def test_a_value_keeps_its_class(make: Any, kind: Any, value: Any, more: Any) -> None:
    charge, refund = make("Charge", CENTS + more), make("Refund", CENTS)
    both, sent = kind(charge | refund), value(refund(cents=5))
    assert "class" in problem_of(both, kind(charge), sent)
    assert not passes_plan(both, kind(charge))
    assert received(both, kind(refund), sent) == sent
    assert received(kind(refund), both, sent) == sent
    assert passes_plan(kind(refund), both)


@every_library
def test_a_value_in_a_field_keeps_its_class(make: Any) -> None:
    charge, refund = make("Charge", CENTS), make("Refund", CENTS)
    old, both, other = (make("Order", [("item", k)]) for k in (refund, charge | refund, charge))
    assert type(received(old, both, old(item=refund(cents=5))).item) is refund
    assert problem_of(both, other, both(item=refund(cents=5)))


def test_the_order_of_a_union_does_not_matter() -> None:
    old = model("Order", [("item", Refund)])
    for union in (Refund | Charge, Charge | Refund):
        new = model("Order", [("item", union)])
        assert type(received(old, new, old(item=Refund(cents=5))).item) is Refund


def test_a_value_in_a_root_model_keeps_its_class() -> None:
    old, new = RootModel[list[Refund]], RootModel[list[Charge | Refund]]
    assert received(old, new, old([Refund(cents=5)])).root == [Refund(cents=5)]


@every_library
def test_a_lone_class_can_be_renamed(make: Any) -> None:
    old, new = make("Refund", CENTS), make("Repayment", [*CENTS, NOTE])
    assert received(old, new | None, old(cents=5)) == new(cents=5)
    assert passes_plan(old, new | None)


def test_a_tag_selects_a_renamed_member() -> None:
    cat = model("Cat", [("kind", Literal["cat"])])
    dog, hound = (model(name, [("kind", Literal["dog"]), NOTE]) for name in ("Dog", "Hound"))
    for sent in (dog(kind="dog"), {"kind": "dog"}):
        assert type(received(cat | dog, cat | hound, sent)) is hound


def test_a_replaced_member_does_not_fit() -> None:
    new = Charge | model("Tip", CENTS)
    assert problem_of(Charge | Refund, new, Refund(cents=5))
    assert problem_of(Refund, new, Refund(cents=5))
    assert not passes_plan(Charge | Refund, new)


@pytest.mark.parametrize("contract", ["", "0;value;;,x.9 ,.y"])
def test_a_marker_counts_without_usable_shapes(contract: str) -> None:
    request = offline(taking(Charge | Refund)).job(Refund(cents=5))
    assert (
        "class"
        in fit_of_stored(offline(taking(Charge)), bytes(request.payload), contract, "").problem
    )


@every_container
def test_a_date_stays_a_date_beside_a_string(kind: Any, value: Any) -> None:
    for sent in (date(2020, 1, 1), "2020-01-01"):
        assert received(kind(type(sent)), kind(date | str), value(sent)) == value(sent)


@pytest.fixture
def last_release(monkeypatch: pytest.MonkeyPatch) -> None:
    """A sender of 0.7.0 submits undeclared fields, and its jobs can still be waiting."""
    monkeypatch.setattr("quorate.application.tasks.refuse_undeclared", lambda *_: None)


@every_library
@every_container
@pytest.mark.usefixtures("last_release")
def test_a_field_that_the_sender_ignores_is_not_missed(make: Any, kind: Any, value: Any) -> None:
    old, new = kind(make("Refund", CENTS)), kind(make("Refund", [*CENTS, NOTE]))
    assert not problem_of(old, new, value({"cents": 1, "extra": 2}))
    assert "note`" in problem_of(new, old, value({"cents": 1, "extra": 2, "note": "a"}))


def test_a_field_that_the_sender_keeps_in_any_way_is_missed() -> None:
    aliased = create_model("Refund", cents=(int, 0), tip=(int, Field(0, alias="extra")))
    allowing = create_model("Refund", cents=(int, 0), __config__=ConfigDict(extra="allow"))
    for old in (aliased, allowing, dict[str, int], Any):
        assert "extra`" in problem_of(old, Refund, {"cents": 1, "extra": 2})


def without_blanks(tags: dict[str, str]) -> dict[str, str]:
    return {key: value for key, value in tags.items() if value}


class Price(TypedDict):
    cents: int


@every_container
def test_a_validator_may_remove_keys_from_a_plain_dict(kind: Any, value: Any) -> None:
    tags = Annotated[dict[str, str], AfterValidator(without_blanks)]
    fields = [("tags", tags), ("price", Price | None, None)]
    old, new = kind(model("Order", fields)), kind(model("Order", [*fields, NOTE]))
    assert not problem_of(old, new, value({"tags": {"a": "", "b": "x"}}))
    assert not problem_of(kind(tags), kind(tags) | None, value({"a": "", "b": "x"}))


@every_library
def test_a_key_that_a_typed_dict_lacks_is_missed(make: Any) -> None:
    sent = {"cents": 1, "extra": 2}
    for new in (Price, RootModel[Price]):
        assert "extra`" in problem_of(dict[str, int], new, sent)
    old = make("Order", [("prices", list[dict[str, int]])])
    item = TypeVar("item")
    generic = make_dataclass("Order", [("prices", list[item])], bases=(Generic[item],))
    for new in (make("Order", [("prices", list[Price])]), generic[Price]):
        assert "extra`" in problem_of(old, new, {"prices": [sent]})


def test_a_field_that_becomes_computed_is_missed() -> None:
    class Computed(BaseModel):
        cents: int

        @computed_field
        def total(self) -> int:
            return self.cents * 2

    stored = model("Stored", [*CENTS, ("total", int)])
    assert "total`" in problem_of(stored, Computed, stored(cents=1, total=99))
    assert not problem_of(Computed, Refund, Computed(cents=1))


class Tree(BaseModel):
    children: list[Tree] = []


@pytest.mark.usefixtures("last_release")
def test_a_recursive_model_has_shapes() -> None:
    assert not problem_of(Tree, Tree | None, {"children": [{"children": [{"extra": 1}]}]})


def test_a_huge_model_keeps_the_rest_of_its_contract() -> None:
    huge = model("Huge", [(f"field{number}", int, 0) for number in range(300)])
    contract = Contract.parse(offline(taking(huge))._contract.text)
    assert contract.names and contract.defaults and not contract.shapes


@pytest.mark.parametrize(
    ("before", "after", "release"),
    [(Charge | Refund, Charge, "v1"), (Refund, Charge | Refund, "v2")],
)
async def test_a_refund_never_runs_as_a_charge(
    site: Site, before: Any, after: Any, release: str
) -> None:
    async def start(kind: Any, name: str) -> Any:
        def work(value: Any, reason: str = "") -> Any:
            return [name, type(value).__name__]

        work.__annotations__["value"] = kind
        task = declare(site.app(), work)
        await deploy(task, name, "callers:work")
        await site.start(task.app, release=name)
        return task

    old = await start(before, "v1")
    await start(after, "v2")
    assert await (await old.submit(Refund(cents=5))).result(10) == [release, "Refund"]


def in_order(kind: str, *names: str) -> tuple[Any, Any]:
    """Returns a class whose members JSON identifies by number, and a value of it."""
    if kind == "enum":
        made: Any = Enum("Thing", names)
        return made, made(2)
    fields = [(name, int) for name in names]
    if kind == "tuple":
        made = NamedTuple("Thing", fields)
    else:
        made = msgspec.defstruct("Thing", fields, array_like=True)
    return made, made(*range(len(names)))


@pytest.mark.parametrize("form", ["enum", "tuple", "struct"])
@pytest.mark.parametrize(
    ("names", "fits"), [("abc", True), ("axc", True), ("bac", False), ("acd", False)]
)
@every_container
def test_a_number_keeps_its_meaning(
    form: str, names: str, fits: bool, kind: Any, value: Any
) -> None:
    old, sent = in_order(form, *"abc")
    new, _ = in_order(form, *names)
    problem = problem_of(kind(old), kind(new), value(sent))
    assert problem == "" if fits else "another order" in problem
    assert passes_plan(kind(old), kind(new)) == fits


def test_a_member_that_has_kept_its_number_fits() -> None:
    old, sent = in_order("enum", *"abc")
    for names in ("cba", "abcd"):
        assert received(old, in_order("enum", *names)[0], sent).name == "b"


@pytest.mark.parametrize("plain", [dict, dict[str, Any], Any])
@every_container
def test_a_plain_dict_gets_no_markers(plain: Any, kind: Any, value: Any) -> None:
    inner = model("Inner", [NOTE])
    outer = model("Outer", [NOTE, ("inner", inner), ("charge", Charge | Refund)])
    sent = outer(inner=inner(), charge=Refund(cents=5))
    expected = {"note": "", "inner": {"note": ""}, "charge": {"cents": 5}}
    assert received(kind(outer), kind(plain | None), value(sent)) == value(expected)


def test_a_dict_with_the_name_of_its_parameter_stays_a_dict() -> None:
    contract = offline(taking(dict))._contract.assigned
    assert fit_of(offline(taking(int)), b'{"value":5}', contract).problem
    assert not fit_of(offline(taking(dict[str, int])), b'{"value":5}', contract).problem


def test_a_named_argument_does_not_become_a_dict_when_its_annotation_is_removed() -> None:
    for kind, payload in (int, b'{"value":5}'), (list[int], b'{"value":[5]}'):
        contract = offline(taking(kind))._contract.assigned
        assert fit_of(offline(taking(Any)), payload, contract).problem
        assert not fit_of(offline(taking(kind | None)), payload, contract).problem
