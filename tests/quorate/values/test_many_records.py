"""Many records arrive as they were sent, and one changed value among them is refused."""

import random
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, datetime, timedelta, tzinfo
from decimal import Decimal
from enum import Enum
from ipaddress import IPv4Address
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest

from quorate import Scheduler
from quorate.clients.payloads import with_payload_types
from quorate.errors import PayloadInvalid

pytest.importorskip("pydantic")
from pydantic import BaseModel, create_model
from value_routes import exact


class Colour(Enum):
    RED = "red"


class Summer(tzinfo):
    """A zone that no name stands for."""

    def utcoffset(self, at: datetime | None) -> timedelta | None:
        return None if at is None else timedelta(hours=2)


NOON = datetime(2026, 1, 1, 12, tzinfo=UTC)
# An annotation, values that arrive as they are, and a value that cannot.
LEAVES: list[tuple[Any, list[Any], Any]] = [
    (float, [0.5, 1e300], float("nan")),
    (
        datetime,
        [NOON, NOON.replace(tzinfo=None), NOON.astimezone(ZoneInfo("CET"))],
        NOON.replace(tzinfo=Summer()),
    ),
    (Any, [1, "red", None, 2**62], Colour.RED),
    (Any, [[1], [], {"a": [True]}, (1,)], (Colour.RED,)),
    (Any, [{"1": 2}, {}, {1: 2}], {Colour.RED: 2}),
    (Any, ["1.50", Decimal("1.50")], IPv4Address(1)),
    (set[Any], [{"red"}, set()], {Colour.RED}),
    (tuple[UUID, float], [(UUID(int=1), 0.5)], (UUID(int=1), float("inf"))),
]


def send(kind: Any, value: Any) -> Any:
    @Scheduler(name="shop").task()
    def take(rows: kind) -> None: ...

    job: Any = take.job(value)
    payload = with_payload_types(bytes(job.payload), job.payload_types or "")
    arguments = take.signature().bind(payload)
    take.signature().restore(arguments, payload)
    return arguments["rows"]


def wrapped(rng: random.Random, kind: Any, values: list[Any], name: str) -> tuple[Any, list[Any]]:
    """Puts each value into a container or record. Returns the new annotation and values."""
    shape = rng.choice(["model", "model", "dataclass", "list", "dict", "tuple"])
    if shape == "list":
        return list[kind], [[value] for value in values]
    if shape == "dict":
        return dict[str, kind], [{"a": value} for value in values]
    if shape == "tuple":
        return tuple[int, kind], [(1, value) for value in values]
    if shape == "model":
        cls: Any = create_model(name, x=(kind, ...), y=(int | None, None))
    else:
        cls = make_dataclass(name, [("x", kind), ("y", int | None, None)])
    optional: list[dict[str, Any]] = [{}, {"y": None}, {"y": 1}]
    choices = rng.sample(optional, rng.randint(1, 3))
    return cls, [cls(x=value, **rng.choice(choices)) for value in values]


@pytest.mark.parametrize("seed", range(4))
def test_records_arrive_exactly_unless_one_value_cannot(seed: int) -> None:
    rng = random.Random(seed)
    for kind, good, bad in LEAVES * 3:
        values = [*rng.choices(good, k=rng.choice([1, 2, 12])), bad]
        for depth in range(rng.randint(1, 3)):
            kind, values = wrapped(rng, kind, values, f"Record{depth}")  # noqa: PLW2901
        *rows, changing = values
        assert exact(send(list[kind], rows)) == exact(rows)
        rows.insert(rng.randint(0, len(rows)), changing)
        with pytest.raises(PayloadInvalid):
            send(list[kind], rows)


def test_one_private_attribute_or_extra_field_among_many_is_refused() -> None:
    class Row(BaseModel, extra="allow"):
        _fee: int = 0

    with_fee = Row()
    with_fee._fee = 5
    for odd in with_fee, Row.model_validate({"price": Decimal(1)}):
        with pytest.raises(PayloadInvalid, match=r"at `\$\[9\]"):
            send(list[Row], [*(Row() for _ in range(9)), odd])


def test_a_refusal_names_the_place_among_values_of_several_types() -> None:
    @dataclass
    class Row:
        notes: dict[str, Any]

    rows = [Row({"a": 1}), None, Row({}), Row({"a": [1], "b": [Decimal(1), Colour.RED]})]
    with pytest.raises(PayloadInvalid, match=r"at `\$\[3\]\.notes\.b\[1\]` is sent as Colour"):
        send(list[Row | None], rows)


def test_the_sender_decodes_its_arguments_once() -> None:
    built = []

    @dataclass
    class Row:
        number: int

        def __post_init__(self) -> None:
            built.append(self.number)

    app = Scheduler(name="shop")

    @app.task()
    def alone(row: Row) -> None: ...

    @app.task()
    def by_name(row: Row, other: Row) -> None: ...

    rows = Row(1), Row(2), Row(3)
    built.clear()
    alone.job(rows[0])
    by_name.job(rows[1], rows[2])
    assert built == [1, 2, 3]


@dataclass(eq=False)
class Leaf:
    _tree: Any = None


@dataclass(eq=False)
class Tree:
    leaves: list[Leaf] = field(default_factory=list)

    def __post_init__(self) -> None:
        for leaf in self.leaves:
            leaf._tree = self


def test_records_that_refer_to_their_parent_are_refused() -> None:
    with pytest.raises(PayloadInvalid):
        send(Tree, Tree([Leaf() for _ in range(100)]))
