"""A value that no annotation restores arrives with the types that travel beside its JSON."""

import sys
from dataclasses import dataclass
from datetime import datetime
from decimal import Decimal
from http import HTTPStatus
from typing import Annotated, Any

import pytest
from hypothesis import given, settings
from pydantic import AfterValidator, BaseModel, Field
from typed_values import PARIS, STANDARD, WITH_CLASSES, Box, Colour, Model, Pair, Status, exact

from quorate import PayloadInvalid
from quorate.clients.payloads import encode_payload
from quorate.clients.values.codec import Codec, Delivery, types_of
from quorate.clients.values.markers import validated

examples = settings(max_examples=40, derandomize=True, deadline=None)


def deliver(value: Any, kind: Any = Any, with_classes: bool = False) -> Delivery:
    return Codec(kind).deliver_with_types(value, encode_payload(value), with_classes=with_classes)


def arrival(value: Any, kind: Any = Any, with_classes: bool = False) -> Any:
    sent = deliver(value, kind, with_classes)
    assert sent.lost is None
    return Codec(kind).decode_with_types(sent.text, sent.types, with_classes=with_classes)


@examples
@given(STANDARD)
def test_a_standard_value_arrives_unchanged_and_keeps_its_json(value: Any) -> None:
    assert exact(arrival(value)) == exact(value)
    assert deliver(value).text == encode_payload(value)


@examples
@given(WITH_CLASSES)
def test_classes_arrive_where_they_are_allowed(value: Any) -> None:
    assert exact(arrival(value, with_classes=True)) == exact(value)


@pytest.mark.parametrize(("value", "kind"), [({"a": [1, None]}, Any), (Decimal(1), Decimal)])
def test_a_value_without_a_loss_has_no_types(value: Any, kind: Any) -> None:
    assert deliver(value, kind).types is None


@pytest.mark.parametrize("value", [PARIS, Box((1, PARIS)), Model(at=PARIS)])
def test_an_annotated_time_keeps_its_zone(value: Any) -> None:
    assert exact(arrival(value, type(value))) == exact(value)


def test_the_annotation_wins() -> None:
    value = (Decimal(1), Decimal(2))
    got = Codec(tuple[str, Any]).decode_with_types(encode_payload(value), types_of(value))
    assert exact(got) == exact(("1", Decimal(2)))


def test_a_member_that_equals_its_value_arrives_as_that_value() -> None:
    value = {Status.PAID: [Status.PAID, Decimal(1)], HTTPStatus.OK: HTTPStatus.OK}
    assert exact(arrival(value)) == exact({"paid": ["paid", Decimal(1)], 200: 200})


@pytest.mark.parametrize("value", [Colour.RED, Box(1), [Decimal(1), Model(at=PARIS)]])
def test_a_class_is_lost_where_classes_are_not_allowed(value: Any) -> None:
    lost = deliver(value).lost
    assert lost is not None
    assert "in the type annotation" in lost.fix


def test_a_local_class_is_lost() -> None:
    @dataclass
    class Local:
        number: int

    assert deliver(Local(1), with_classes=True).lost is not None


def test_a_validator_never_gets_a_value_before_its_types() -> None:
    checked = Annotated[Any, AfterValidator(lambda value: value)]
    assert deliver(Decimal(1), validated(checked)).lost is not None
    limited = tuple[Annotated[int, Field(gt=0)], datetime]
    assert exact(arrival((1, PARIS), validated(limited))) == exact((1, PARIS))


def test_equal_items_share_one_entry() -> None:
    assert types_of([Decimal(1), None] * 100) == b'["list",[["Decimal"]]]'
    assert types_of([(), 1, ()]) == b'["list",[["tuple",[]],null,0]]'


def test_tuples_can_be_left_out_except_in_sets() -> None:
    value = ((1, 2), {(3, 4)})
    got = Codec(Any).decode_with_types(encode_payload(value), types_of(value, with_tuples=False))
    assert exact(got) == exact([[1, 2], {(3, 4)}])


@pytest.mark.parametrize(
    ("text", "types"),
    [
        (b"{}", b'["class","this:X",{},[]]'),
        (b'{"a":1}', b'["map",[["class","this:X"]],[null]]'),
        (b'"2030-01-01T00:00:00Z"', b'["zone","../this",0]'),
        (b'"a"', b'["unknown"]'),
        (b"[1,2,3]", b'["tuple",[null,null]]'),
        (b"1", b"{"),
    ],
)
def test_invalid_types_are_refused_and_import_nothing(text: bytes, types: bytes) -> None:
    with pytest.raises(PayloadInvalid):
        Codec(Any).decode_with_types(text, types)
    assert "this" not in sys.modules


def test_types_hold_no_keys_and_survive_another_order_of_keys() -> None:
    types = types_of({"b@example.com": Decimal(1), "a@example.com": "1"})
    assert types == b'["object",[null,["Decimal"]]]'
    got = Codec(Any).decode_with_types(b'{"a@example.com":"1","b@example.com":"1"}', types)
    assert got == {"a@example.com": "1", "b@example.com": Decimal(1)}


@dataclass
class Cat:
    name: str


@dataclass
class Dog:
    name: str


@dataclass
class Home:
    pet: Cat | Dog


class Page[T](BaseModel):
    items: list[T]


class Book[T](BaseModel):
    pages: list[Page[T]]


@pytest.mark.parametrize(
    "value", [[Home(Cat("a")), (Home(Dog("a")),)], Book[Cat](pages=[Page[Cat](items=[Cat("a")])])]
)
def test_unions_and_type_variables_inside_a_class_arrive(value: Any) -> None:
    assert arrival(value, with_classes=True) == value


@pytest.mark.parametrize(
    ("value", "old_name"),
    [(Cat("a"), "name"), (Home(Cat("a")), "name"), (Pair(1, 2), "left")],
)
def test_a_class_that_has_lost_a_field_is_refused(value: Any, old_name: str) -> None:
    sent = deliver(value, with_classes=True)
    assert sent.types is not None
    name = f'"{old_name}":'.encode()
    earlier = sent.types.replace(name, b'"age":null,' + name)
    with pytest.raises(PayloadInvalid, match="has lost or moved its field `age`"):
        Codec(Any).decode_with_types(sent.text, earlier, with_classes=True)
