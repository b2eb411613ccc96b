"""Tests that converting MessagePack to JSON in steps gives the same text as in one call."""

import random
from typing import Any

import msgspec
import pytest

from cluster.machine.base.yielding_generators import run_to_end
from cluster.services.base import msgpack_to_json
from cluster.services.base.errors import ProblemError
from cluster.services.base.msgpack_to_json import to_json


def some_value(rng: random.Random, depth: int) -> Any:
    kind = rng.randrange(9 if depth else 6)
    if kind > 5:
        count = rng.choice((0, 1, 3, 20))
        parts = [some_value(rng, depth - 1) for _ in range(count)]
        return (
            {f"{n}é" if n % 5 else n: part for n, part in enumerate(parts)} if kind == 6 else parts
        )
    return (None, -7, 2.5, "é" * rng.randrange(60), b"\x00" * rng.randrange(40), 2**60)[kind]


@pytest.mark.parametrize("seed", range(30))
def test_stepwise_json_equals_direct_json(monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    monkeypatch.setattr(msgpack_to_json, "CHUNK_BYTES", 20)
    monkeypatch.setattr(msgpack_to_json, "BYTES_AT_ONCE", 9)
    monkeypatch.setattr(msgpack_to_json, "ITEMS_AT_ONCE", 3)
    value = [some_value(random.Random(seed), 5) for _ in range(5)]
    raw = msgspec.msgpack.encode(value)
    assert run_to_end(to_json(raw)) == msgspec.json.encode(msgspec.msgpack.decode(raw))


LARGE = msgspec.msgpack.encode({"ids": ["x" * 50] * 1_000, "all": True})


@pytest.mark.parametrize(
    ("raw", "code"),
    [
        (LARGE[:-1], "invalid_json"),
        (LARGE + b"\xc0", "invalid_json"),
        (LARGE.replace(b"x", b"\xc1"), "invalid_json"),
        (b"\x92\xc1" + LARGE, "invalid_json"),
        (b"\x92" + msgspec.msgpack.encode(msgspec.msgpack.Ext(5, b"x")) + LARGE, "validation"),
        (b"\x91" * 50_000, "validation"),
        (b"\xdd\xff\xff\xff\xff" + b"\xc0" * 50_000, "invalid_json"),
    ],
)
def test_malformed_messagepack_is_refused(raw: bytes, code: str) -> None:
    with pytest.raises(ProblemError) as refused:
        run_to_end(to_json(raw))
    assert refused.value.code == code


def test_no_step_makes_many_objects() -> None:
    """Converting 8 MiB of nil values in one step would block the event loop for half a second."""
    raw = b"\xdd" + (200_000).to_bytes(4, "big") + b"\xc0" * 200_000
    assert sum(1 for _ in to_json(raw)) >= 200_000 // msgpack_to_json.CHUNK_BYTES
