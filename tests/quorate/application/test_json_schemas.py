"""The descriptions by which a plan tells whether a parameter's type has become narrower."""

from __future__ import annotations

from dataclasses import field, make_dataclass
from enum import Enum
from typing import Annotated, Any, Literal, NewType

import msgspec
import pytest
from pydantic import AfterValidator, Field, constr, create_model

from quorate.application.type_digests import describe_type


def record(*fields: Any) -> Any:
    return make_dataclass("Order", fields)


def model(**fields: Any) -> Any:
    return create_model("Order", **fields)


NUMBER, NOTE = ("number", int), ("note", str, field(default=""))


@pytest.mark.parametrize(
    ("narrow", "wide"),
    [
        (int, int | None),
        (list[int], list[int | str]),
        (Literal["a"], Literal["a", "b"]),
        (Enum("Size", {"S": "s"}), Enum("Size", {"S": "s", "M": "m"})),
        (record(NUMBER), record(NUMBER, NOTE)),
        (dict[str, record(NUMBER)], dict[str, record(NUMBER, NOTE)]),
        (model(number=(int, ...)), model(number=(int, ...), note=(str, ""))),
    ],
)
def test_a_wider_type_only_adds_digests(narrow: Any, wide: Any) -> None:
    assert {*describe_type(narrow).split()} < {*describe_type(wide).split()}


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (int, str),
        (Any, int),
        (list[int], set[int]),
        (tuple[int, str], tuple[int, str, str]),
        (tuple[int, ...], tuple[int, int]),
        (record(NUMBER), record(NUMBER, ("note", str))),
        (record(NUMBER, NOTE), record(NUMBER, ("note", str))),
        (int, Annotated[int, Field(gt=0)]),
        (Annotated[int, Field(gt=0)], Annotated[int, Field(gt=5)]),
        (Annotated[int, msgspec.Meta(gt=0)], Annotated[int, msgspec.Meta(gt=5)]),
        (constr(max_length=5), constr(max_length=2)),
        (NewType("Cents", int), NewType("Cents", Annotated[int, Field(gt=0)])),
        (record((*NUMBER, Field(gt=0))), record((*NUMBER, Field(gt=5)))),
        (model(number=(int, Field(gt=0))), model(number=(int, Field(gt=5)))),
    ],
)
def test_a_type_that_refuses_earlier_values_loses_a_digest(old: Any, new: Any) -> None:
    assert not {*describe_type(old).split()} <= {*describe_type(new).split()}


def test_a_description_has_no_addresses_or_comments() -> None:
    first, second = (Annotated[int, AfterValidator(lambda n: n), text] for text in "ab")
    assert describe_type(first) == describe_type(second)
