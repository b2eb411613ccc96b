"""Long lists of similar values take few Python calls, and arrive as short lists do."""

import random
from collections.abc import Callable
from copy import deepcopy
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
import pytest

from quorate import Scheduler
from quorate.application.durable.call_fingerprints import VALUES_MAX, Fingerprint
from quorate.clients.payloads import decoder_for, encode_payload, with_payload_types
from quorate.clients.values import columns, value_types
from quorate.clients.values.events import decode_event, types_of_event
from quorate.errors import PayloadInvalid
from tests.python_calls import counted_calls

pytest.importorskip("pydantic")
from pydantic import BaseModel, model_serializer, model_validator
from value_routes import exact

NOON = datetime(2026, 1, 1, 12, tzinfo=UTC)
LEAVES = [None, 1, "a", Decimal("1.50"), UUID(int=1), NOON, NOON.astimezone(ZoneInfo("CET")), b"a"]


class Line(BaseModel, extra="forbid"):
    number: int
    note: str = ""
    größe: int = 0  # noqa: PLC2401


class Item(BaseModel):
    number: int
    note: Any = ""


def sender_of(kind: Any) -> Callable[[Any], Any]:
    @Scheduler(name="shop").task()
    def take(rows: kind) -> None: ...

    def send(value: Any) -> Any:
        job: Any = take.job(value)
        payload = with_payload_types(bytes(job.payload), job.payload_types or "")
        arguments = take.signature().bind(payload)
        take.signature().restore(arguments, payload)
        return arguments["rows"]

    return send


def calls_per_row(use: Callable[[Any], object], make: Callable[[int], Any]) -> float:
    totals = []
    for count in 100, 100, 300:  # The first round fills the caches.
        rows = [*map(make, range(count))]
        with counted_calls() as calls:
            use(rows)
        totals.append(calls.total())
    return (totals[2] - totals[1]) / 200


def typed_row(number: int) -> Any:
    return {"price": Decimal(number), "bin": (number, "a"), "id": UUID(int=1).bytes}


def test_a_model_takes_calls_only_to_be_dumped_and_marked() -> None:
    send = sender_of(list[Item])
    assert calls_per_row(send, lambda n: Item(number=n, note="gift")) <= 2
    assert calls_per_row(send, lambda n: Item(number=n)) <= 3


@pytest.mark.parametrize("kind", [Any, list[dict[str, Any]]])
def test_rows_with_stored_types_take_no_calls(kind: Any) -> None:
    assert calls_per_row(sender_of(kind), typed_row) == 0


def test_rows_of_an_event_take_no_calls() -> None:
    def send(rows: Any) -> Any:
        text = encode_payload(rows)
        return decode_event(text, types_of_event(rows, text))

    assert calls_per_row(send, typed_row) == 0


def test_plain_data_takes_no_calls_in_a_fingerprint() -> None:
    assert calls_per_row(lambda rows: Fingerprint(rows, None), lambda n: {"a": [n]}) == 0


def test_fingerprints_tell_long_lists_of_records_apart() -> None:
    long = "x" * 200
    lasts = [{"a": 1}, {"a": True}, {"a": 2}, {"b": 1}, {"a": 1, "b": 1}, {}, {"a": [1]}, 1]
    lasts += [{"a": "x"}, {"a": long}, {"a": long + "y"}, {long: 1}]
    calls = [[*({"a": n} for n in range(20)), last] for last in lasts]
    for left in calls:
        fingerprint = Fingerprint(left, 0)
        matching = [each for each in calls if fingerprint.matches(Fingerprint(deepcopy(each), 0))]
        assert repr(matching) == repr([left])
        assert fingerprint.is_mutable and long not in fingerprint.tokens
    assert Fingerprint([{"a": 1}] * (VALUES_MAX // 2), None).tokens is None


def test_fingerprints_tell_types_and_nesting_apart() -> None:
    calls = [[1], [True], [1.0], (1,), [[1], 2], [1, [2]], [[1, 2]], {1: 2}, {2: 1}, [[], [1]]]
    for left in calls:
        matching = [each for each in calls if Fingerprint(left, 0).matches(Fingerprint(each, 0))]
        assert repr(matching) == repr([left])
    assert Fingerprint([0] * (VALUES_MAX - 1), None).tokens is not None
    assert Fingerprint([0] * VALUES_MAX, None).tokens is None


@pytest.mark.parametrize(
    "rows",
    [
        [Line(number=1, größe=1), Line(number=2, note="", größe=0), Line(number=3, größe=1)],
        [Line(number=1), Line(number=2, note=""), Line(number=3, größe=1)],
        [Item(number=1), Item(number=2, note={"a": 1, "$quorate_unset": ["number"]})],
        [Item(number=1), Item(number=2, note=',"$quorate_unset":["number"]')],
    ],
    ids=["mixed", "non-ascii name", "marker in a dict", "marker in a text"],
)
def test_each_model_keeps_its_own_unset_fields(rows: list[Any]) -> None:
    got = sender_of(list[type(rows[0])])(rows)  # type: ignore[misc]
    assert got == rows
    assert [each.model_fields_set for each in got] == [each.model_fields_set for each in rows]


def test_one_field_that_a_validator_changes_again_is_refused() -> None:
    class Padded(Item):
        @model_validator(mode="after")
        def pad(self) -> Any:
            self.__dict__["note"] *= 2
            return self

    rows = [Padded(number=n, note="a" * (n == 7)) for n in range(9)]
    with pytest.raises(PayloadInvalid, match=r"at `\$\[7\]\.note` arrives with another value"):
        sender_of(list[Padded])(rows)


def test_a_models_own_dump_is_sent() -> None:
    class Sparse(Item):
        def model_dump(self, **options: Any) -> dict[str, Any]:
            return super().model_dump(**options, exclude_unset=True)

    assert encode_payload([Sparse(number=1)]) == b'[{"number":1}]'


def test_models_that_are_written_as_text_get_no_marker() -> None:
    class Code(Item):
        @model_serializer
        def write(self) -> str:
            return str(self.number)

        @model_validator(mode="before")
        @classmethod
        def read(cls, value: Any) -> Any:
            return {"number": value} if isinstance(value, str) else value

    rows = [Code(number=1), Code(number=2)]
    assert sender_of(list[Code])(rows) == rows


@pytest.mark.parametrize("marker", [b"", b',"$quorate_unset":["note"]'])
def test_an_error_names_the_item_of_a_list_of_models(marker: bytes) -> None:
    with pytest.raises(PayloadInvalid, match=r"at `\$\[1\]\.number`"):
        decoder_for(list[Item], "")(b'[{"number":1%b},{"number":"x"}]' % marker)


def row_maker(rng: random.Random, depth: int) -> Callable[[], Any]:
    """Returns a function whose values mostly have one shape."""
    shape = rng.choice(["dict", "dict", "tuple", "list", "leaf"]) if depth else "leaf"
    if shape == "leaf":
        leaves = rng.sample(LEAVES, rng.choice([1, 1, 1, 2]))
        return lambda: rng.choice(leaves)
    parts = {key: row_maker(rng, depth - 1) for key in rng.sample("abc", rng.randint(0, 3))}

    def make() -> Any:
        keys = [*parts] if rng.random() < 0.97 else rng.sample([*parts], rng.randint(0, len(parts)))
        row = {key: parts[key]() for key in keys}
        return row if shape == "dict" else (tuple if shape == "tuple" else list)(row.values())

    return make


@pytest.mark.parametrize("seed", range(3))
def test_columns_give_what_single_values_give(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    rng = random.Random(seed)
    send = sender_of(Any)
    for _ in range(15):
        make = row_maker(rng, 3)
        rows = [make() for _ in range(6)]
        text = encode_payload(rows)
        described = value_types.describe(rows)
        keyed = value_types.by_keys(described, msgspec.json.decode(text))
        assert exact(send(rows)) == exact(rows)
        assert exact(value_types.restored(keyed, msgspec.json.decode(text), Any)) == exact(rows)
        with monkeypatch.context() as patch:
            patch.setattr(columns, "ROWS_MIN", 1_000)
            patch.setattr(value_types, "ROWS_MIN", 1_000)
            assert value_types.describe(rows) == described
            assert value_types.by_keys(described, msgspec.json.decode(text)) == keyed
