"""The schemas in a contract change with the type, and with nothing else."""

from dataclasses import field, make_dataclass
from enum import Enum
from functools import partial
from typing import Annotated, Any, Literal, NewType

import msgspec
import pytest
from pydantic import AfterValidator, Field, constr, create_model

from quorate.application.arguments.json_schemas import schema_of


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
def test_a_wider_type_has_another_schema(narrow: Any, wide: Any) -> None:
    assert schema_of(narrow) != schema_of(wide)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (int, str),
        (record(NUMBER) | record(NOTE), record(NUMBER, NOTE) | record(NOTE)),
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
def test_a_narrower_type_has_another_schema(old: Any, new: Any) -> None:
    assert schema_of(old) != schema_of(new)


def one_of(value: str, allowed: Any) -> str:
    return value


@pytest.mark.parametrize(
    "make",
    [
        lambda names: Annotated[str, AfterValidator(partial(one_of, allowed=names))],
        lambda names: model(currency=(Literal[names], ...)),
        lambda names: model(currency=(str, Field(names[0], description=names[0]))),
        lambda names: model(**dict.fromkeys(names, (int, ...))),
        lambda names: record(("currency", str, field(default=names[0]))),
        lambda names: make_dataclass(names[0], [NUMBER]),
    ],
)
def test_a_schema_has_nothing_that_may_differ_between_processes(make: Any) -> None:
    first, second = (schema_of(make(names)) for names in (("EUR", "USD"), ("USD", "EUR")))
    assert first and first == second
