"""Annotations whose contracts earlier releases have computed, and the recorder of those contracts.

To add a release, copy this file out of the checkout, and call `record` with the release's own
Python and libraries. The file is therefore written for Python 3.11, in the spellings of that time.
"""

# ruff: noqa: F401, UP035, UP042, UP046, RUF009

import json
from collections import OrderedDict
from collections.abc import Mapping, Sequence
from dataclasses import InitVar, dataclass, field
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum, Flag, IntEnum, IntFlag, StrEnum
from ipaddress import IPv4Address
from pathlib import Path
from typing import (
    Annotated,
    Any,
    Dict,
    Generic,
    List,
    Literal,
    NamedTuple,
    NewType,
    NotRequired,
    Optional,
    TypedDict,
    TypeVar,
    Union,
)
from uuid import UUID, uuid4

import attrs
import msgspec
import pydantic
import typing_extensions
from msgspec import Meta
from pydantic import AliasChoices, AliasPath, BaseModel, Field
from typing_extensions import TypeAliasType

from quorate import Scheduler, TaskDefinitionError
from quorate.application.manifest import manifest_of

T = TypeVar("T")
UserId = NewType("UserId", int)
Short = Annotated[str, Meta(max_length=3)]
Small = NewType("Small", Annotated[int, Meta(le=10)])


class Currency(str, Enum):
    EUR = "eur"
    USD = "usd"


class Colour(StrEnum):
    RED = "red"


class Level(IntEnum):
    LOW = 1
    HIGH = 2


class Access(Flag):
    NONE = 0
    READ = 1
    WRITE = 2
    ALL = 3


class Mode(IntFlag):
    READ = 1
    WRITE = 2


class ChoicesType(type(Enum)):
    """Django's choices have such a metaclass."""


class Choices(str, Enum, metaclass=ChoicesType):
    DRAFT = "draft"
    SENT = "sent"


@dataclass
class User:
    name: str


@dataclass
class Err:
    reason: str


@dataclass
class Ok(Generic[T]):
    value: T


class Page(BaseModel, Generic[T]):
    items: list[T]


class Failure(BaseModel):
    reason: str


@dataclass
class Plain:
    number: int
    note: str | None = None
    tags: list[str] = field(default_factory=list)
    token: UUID = field(default_factory=uuid4)
    size: int = Field(default=3, gt=0)
    parts: list[int] = Field(default_factory=list)


@dataclass
class Prices:
    amounts: dict[Currency, Decimal]
    counts: dict[str, int] = field(default_factory=dict)


@dataclass
class Tree:
    children: list["Tree"]  # noqa: UP037


@dataclass
class UserOk(Ok[User]):
    pass


@attrs.define
class Attrs:
    number: int
    note: str = "none"
    tags: list[str] = attrs.Factory(list)
    _hidden: int = 1
    late: int = attrs.field(default=2, init=False)


class Struct(msgspec.Struct, rename="camel"):
    order_number: int
    all_tags: list[str] = []
    note: str | msgspec.UnsetType = msgspec.UNSET
    token: UUID = msgspec.field(default_factory=uuid4)


class Cat(msgspec.Struct, tag=True):
    lives: int


class Dog(msgspec.Struct, tag=True):
    tricks: list[str]


class Tagged(msgspec.Struct, Generic[T], tag=True):
    value: T


class Row(msgspec.Struct, array_like=True):
    number: int
    note: str = ""


class EmptyRow(msgspec.Struct, array_like=True):
    pass


class Point(NamedTuple):
    x: int
    y: int = 0


class Movie(TypedDict):
    title: str
    year: NotRequired[int]


class Book(TypedDict, total=False):
    pages: Annotated[int, Meta(gt=0)]


class Model(BaseModel):
    number: int = Field(gt=0, alias="Number")
    tags: list[str] = Field(default_factory=list, serialization_alias="Tags")
    plain: Plain | None = Field(None, validation_alias=AliasChoices("a", AliasPath("b", 0)))


class ByAlias(Model, serialize_by_alias=True):
    pass


class Wallet(BaseModel):
    amounts: dict[Currency, Decimal]


@pydantic.dataclasses.dataclass
class Validated(Generic[T]):
    item: T = Field(alias="Item")
    size: int = Field(default=3)
    seed: InitVar[int] = 0


D = typing_extensions.TypeVar("D", default=int)


@dataclass
class Box(Generic[D]):
    item: D


Users = TypeAliasType("Users", list[User])
Outcome = TypeAliasType("Outcome", User | Err)
Failures = TypeAliasType("Failures", list[Failure])
Many = TypeAliasType("Many", list[T], type_params=(T,))


@dataclass
class Holder:
    users: Users
    outcome: Outcome


ANNOTATIONS = """
Any; int; float; str; bool; bytes; None; list; dict; tuple; object
int | None; Optional[int]; Union[int, str]; int | str | None; UUID | str; date | datetime
Decimal; UUID; date; datetime; time; timedelta; Path; IPv4Address; UserId
list[int]; List[str]; set[str]; frozenset[int]; Sequence[Decimal]; tuple[int, ...]; tuple[int, str]
dict[str, int]; Dict[str, Any]; Mapping[str, list[int]]; dict[int, str]; dict[UUID, int]
OrderedDict[str, int]; dict[date, int]; dict[Level, int]; dict[Short, int]
dict[Currency, int]; dict[Colour, User]; dict[Literal['a', 'b'], int]; list[dict[Currency, int]]
dict[Currency, User | Err]; dict[Currency, Failure]; dict[Choices, int]; Prices; Wallet
dict[Currency | None, int]; dict[Currency, int] | None; tuple[dict[Currency, int], Currency, User]
Literal['a', 'b']; Literal[1, 2]; Literal['a'] | None; Literal[Currency.EUR]
Currency; Colour; Level; Access; Mode; Choices; list[Access]; Choices | None
Annotated[int, Meta(gt=0)]; Annotated[str, Field(max_length=3)]; Annotated[Small, Meta(le=20)]
Annotated[list[User], Meta(min_length=1)]; Annotated[int, 'note']; pydantic.PositiveInt
User; User | None; User | Err; list[User | Err]; dict[str, User | Err]; Tree; Plain; Attrs
Struct; Cat | Dog; Row; EmptyRow; Point; Movie; Book; Movie | Book; list[Movie]
Ok; Ok[int]; Ok[User]; Ok[Optional[User]]; UserOk; Ok[User | Err]; UserOk | Err
Ok[int] | Err; Ok[User] | Err; Ok[list[User]] | Err; Ok[Optional[User]] | Err
Ok[Union[int, str]] | Err; Ok[int | None] | Err; Ok[List[Optional[int]]] | Err
Tagged[Optional[int]] | Cat; Tagged[int] | Cat
Model; ByAlias; Validated[Plain]; list[Model]; Model | Failure; Failure | None
pydantic.JsonValue; Box; Box | Err; list[Box]; Holder
Page[int]; Page[Optional[int]]; Page[int] | Failure; Page[Optional[int]] | Failure
Users; Outcome; Failures; Many[int]; Many[User]; Outcome | None
"""


def annotations() -> list[str]:
    return ANNOTATIONS.strip().replace("\n", "; ").split("; ")


def app_for(annotation: str) -> Scheduler:
    """Returns an application whose task `echo` takes and returns that type."""

    def echo(value):
        return value

    kind = eval(annotation)
    echo.__annotations__ = {"value": kind, "return": kind}
    app = Scheduler(name="shop")
    app.task("echo")(echo)
    return app


def declaration_of(annotation: str) -> dict[str, Any]:
    """Returns the task as the manifest declares it, and the contract that its jobs record."""
    app = app_for(annotation)
    declared = msgspec.json.encode(manifest_of(app, None).tasks["echo"])
    return {"task": json.loads(declared), "job": app.tasks["echo"]._contract.text}


def record() -> None:
    for each in annotations():
        try:
            print(json.dumps({"annotation": each, **declaration_of(each)}))
        except TaskDefinitionError:  # That release does not support the annotation.
            continue
