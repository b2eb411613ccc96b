"""The forms in which an annotation can wrap another type, for the property test of values.

Each form takes a type and a strategy for its values, and returns the same pair for the wrapper.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, make_dataclass
from types import new_class
from typing import (
    Annotated,
    Any,
    Final,
    Generic,
    NewType,
    NotRequired,
    ReadOnly,
    Required,
    TypeAliasType,
    TypedDict,
    TypeVar,
)

from hypothesis import strategies as st

Values = st.SearchStrategy[Any]
Form = Callable[[Any, Values], tuple[Any, Values]]

OMITTED = sentinel("OMITTED")

type Same[T] = T
type Many[T] = list[T]
type Keyed[V, K = str] = dict[K, V]
type Row[*Ts] = tuple[bool, *Ts]
type Tree[T] = tuple[T, list[Tree[T]]]
type Result[T] = Ok[T] | Err


@dataclass
class Ok[T]:
    value: T


@dataclass
class Err:
    reason: str


@dataclass
class Pair[A, B = A]:
    first: A
    second: B


@dataclass
class Columns[*Ts]:
    row: tuple[*Ts]


@dataclass
class Deferred[T]:
    later: Later[T]


@dataclass
class Later[T]:
    value: "T"  # noqa: UP037


class Open[T](TypedDict, extra_items=ReadOnly[T]):
    id: int


class Closed[T](TypedDict, closed=True):
    value: ReadOnly[T]
    note: ReadOnly[NotRequired[str]]


class Partial[T](TypedDict, total=False):
    value: Required[T]


def lists(values: Values) -> Values:
    return st.lists(values, max_size=2)


def dicts(values: Values) -> Values:
    return st.dictionaries(st.sampled_from("ab"), values, max_size=2)


def trees(values: Values) -> Values:
    return st.tuples(values, lists(st.tuples(values, st.builds(list))))


def with_default(kind: Any, values: Values) -> tuple[Any, Values]:
    variable = TypeVar("variable", default=kind)
    box = make_dataclass("Box", [("item", variable)], bases=(Generic[variable],))
    return box, st.builds(box, values)


def alias_with_default(kind: Any, values: Values) -> tuple[Any, Values]:
    type Items[T = kind] = list[T]
    return Items, lists(values)


def subclass(kind: Any, values: Values) -> tuple[Any, Values]:
    cls = dataclass(new_class("Subclass", (Ok[kind],)))
    return cls, st.builds(cls, values)


def inherited_items(kind: Any, values: Values) -> tuple[Any, Values]:
    class Inherited(Open[kind]):
        pass

    return Inherited, st.fixed_dictionaries({"id": st.just(1), "other": values})


def final_field(kind: Any, values: Values) -> tuple[Any, Values]:
    cls = make_dataclass("Constant", [("value", Final[kind])])
    return cls, st.builds(cls, values)


ALIASES: dict[str, Form] = {
    "alias": lambda kind, values: (TypeAliasType("Alias", kind), values),
    "variable alias": lambda kind, values: (Same[kind], values),
    "generic alias": lambda kind, values: (Many[kind], lists(values)),
    "new type": lambda kind, values: (NewType("New", list[kind]), lists(values)),
    "annotated": lambda kind, values: (Annotated[kind, "note"], values),
    "sequence": lambda kind, values: (Sequence[kind], lists(values)),
    "mapping": lambda kind, values: (Mapping[str, kind], dicts(values)),
}
GENERICS: dict[str, Form] = {
    "partial alias": lambda kind, values: (Keyed[kind], dicts(values)),
    "alias with a default": alias_with_default,
    "variadic alias": lambda kind, values: (
        Row[kind, int],
        st.tuples(st.booleans(), values, st.just(1)),
    ),
    "unpacked tuple": lambda kind, values: (
        tuple[bool, *tuple[kind]],
        st.tuples(st.booleans(), values),
    ),
    "recursive alias": lambda kind, values: (Tree[kind], trees(values)),
    "union alias": lambda kind, values: (Result[kind], st.builds(Ok, values) | st.just(Err("no"))),
    "class with a default": with_default,
    "dependent default": lambda kind, values: (Pair[kind], st.builds(Pair, values, values)),
    "variadic class": lambda kind, values: (Columns[kind], st.builds(Columns, st.tuples(values))),
    "subclass": subclass,
    "forward reference": lambda kind, values: (Deferred[kind], values.map(Later).map(Deferred)),
    "final": final_field,
    "extra items": lambda kind, values: (Open[kind], dicts(values).map({"id": 1}.__or__)),
    "inherited extra items": inherited_items,
    "closed": lambda kind, values: (Closed[kind], st.fixed_dictionaries({"value": values})),
    "required": lambda kind, values: (Partial[kind], st.fixed_dictionaries({"value": values})),
    "frozendict": lambda kind, values: (frozendict[str, kind], dicts(values).map(frozendict)),
    "sentinel": lambda kind, values: (list[kind] | OMITTED, lists(values)),
}
