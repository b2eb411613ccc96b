"""Tasks with every kind of annotation, for the tests of `quorate apps types`."""

from dataclasses import dataclass, field, make_dataclass
from datetime import date, datetime, timedelta
from decimal import Decimal
from enum import Enum, IntEnum
from typing import Any, Literal, NamedTuple, NotRequired, TypedDict, Unpack
from uuid import UUID

import msgspec
from pydantic import BaseModel, ConfigDict, Field, computed_field, field_serializer
from pydantic.alias_generators import to_camel

from quorate import Context, Scheduler

app = Scheduler(name="shop")
KEEP = sentinel("KEEP")


class Colour(Enum):
    RED = "red"
    GREEN = "green"


class Level(IntEnum):
    LOW = 1
    HUGE = 2**60 + 1


class Point(NamedTuple):
    x: float
    y: float = 0.0


@dataclass
class Order:
    """An order. */ export const injected = 1; /*
    @ts-expect-error"""

    id: UUID
    price: Decimal
    at: datetime
    colour: Colour
    tags: set[str] = field(default_factory=set)
    receipt: bytes = b"\x00"
    where: Point | None = None


@dataclass
class Tree:
    children: list[Tree]


@dataclass
class Card:
    number: str


@dataclass
class Voucher:
    number: str


class Customer(BaseModel):
    model_config = ConfigDict(alias_generator=to_camel, serialize_by_alias=True)
    customer_id: int
    credit: Decimal = Field(default=Decimal(0), description="In euros.")
    since: date

    @field_serializer("customer_id")
    def _as_text(self, customer_id: int) -> str:
        return str(customer_id)

    @computed_field  # type: ignore[prop-decorator]
    @property
    def is_new(self) -> bool:
        return True


class Sparse(msgspec.Struct, omit_defaults=True, rename="kebab"):
    first_name: str
    age: int = 0


class Options(TypedDict):
    fast: bool
    note: NotRequired[str]


Tasks = make_dataclass("Tasks", [("a", int)], module=__name__)
OtherCard = make_dataclass("Card", [("b", str)], module=__name__)


@app.task
def place(order: Order, ctx: Context) -> Order:
    """Places an order."""
    return order


@app.task
def pay(means: Card | Voucher, cents: int, mode: Literal["now", "later"] = "now") -> Card | Voucher:
    return means


@app.task
def join(customer: Customer) -> Customer:
    return customer


@app.task
def grow(tree: Tree | None = None) -> Tree:
    return tree or Tree([])


@app.task
def total(*numbers: int) -> dict[int, timedelta]:
    return {sum(numbers): timedelta(1)}


@app.task
def rename(name: str, /, email: str | KEEP | None = KEEP, **options: Unpack[Options]) -> Sparse:  # type: ignore[valid-type]
    return Sparse(name)


@app.task
def count(**counts: int) -> tuple[Level, str]:
    return Level.HUGE, "many"


@app.task
def ping() -> None: ...


@app.task
def loose(value):
    return value


@app.task(name='say "*/ hi')
def clash(first: Tasks, second: OtherCard) -> Any: ...  # type: ignore[valid-type]
