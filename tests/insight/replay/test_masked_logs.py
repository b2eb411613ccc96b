"""A masked log does the same as the one that it comes from, whatever commands are in it."""

import json
import struct
from collections.abc import Iterator
from enum import StrEnum
from pathlib import Path
from typing import Any, Literal

import msgspec
import pytest

from cluster.insight.replay.anonymize_log import NUMERIC_FIELDS, UNMASKED_TYPE_FIELDS, Pseudonymizer
from cluster.insight.replay.incident_file import MaskedState
from cluster.machine import snapshot
from cluster.machine.apply import apply
from cluster.machine.commands import Batch, decode_batch, encode_batch
from cluster.machine.state import State

GOLDEN = Path(__file__).parents[2] / "machine" / "golden"


def lives(name: str) -> Iterator[list[Batch]]:
    data, at = (GOLDEN / f"{name}.bin").read_bytes(), 0
    for life in json.loads((GOLDEN / f"{name}.json").read_text()):
        batches = []
        for _ in range(life["entries"]):
            (size,) = struct.unpack_from("<I", data, at)
            batches.append(decode_batch(data[at + 4 : at + 4 + size]))
            at += 4 + size
        yield batches


def shape(value: Any) -> Any:
    """All but what texts say."""
    if isinstance(value, str | bytes | set | frozenset):
        return len(value)
    if isinstance(value, msgspec.Struct):
        return type(value), *(shape(getattr(value, name)) for name in value.__struct_fields__)
    if isinstance(value, dict):
        return len(value)
    return [shape(each) for each in value] if isinstance(value, list | tuple) else value


@pytest.mark.extended
@pytest.mark.matrix(1)
@pytest.mark.parametrize("name", ["level-8", "v9", "v10", "v11", "v19"])
@pytest.mark.parametrize("begin", [0, 20])
def test_what_commands_answer_stays_the_same(name: str, begin: int) -> None:
    for batches in lives(name):
        state, masks = State(), Pseudonymizer()
        for batch in batches:
            masks.learn_tenants(batch)
        for batch in batches[:begin]:
            apply(state, batch)
        shadow = MaskedState(state, masks)
        for batch in batches[begin:]:
            masked = decode_batch(encode_batch(shadow.masked(batch)))
            results, _ = apply(state, batch)
            for one, other, command in zip(
                results, apply(shadow.state, masked)[0], batch.commands, strict=True
            ):
                assert shape(one) == shape(other), command
        assert snapshot.load(snapshot.dump(shadow.state)).digest == shadow.state.digest


def test_payloads_that_are_alike_are_masked_once(monkeypatch: pytest.MonkeyPatch) -> None:
    words, made = list[bytes](), Pseudonymizer._pseudonym

    def counted(masks: Pseudonymizer, word: bytes, turn: int) -> bytes:
        words.append(word)
        return made(masks, word, turn)

    monkeypatch.setattr(Pseudonymizer, "_pseudonym", counted)
    secret, other = b"secretsecretsecret", b"anotherotherother"
    masked = Pseudonymizer().of([secret] * 1_000 + [other])
    assert words == [secret, other]
    assert [len(set(masked)), len(masked)] == [2, 1_001]


def test_the_exempt_fields_belong_to_existing_types() -> None:
    """The exemptions name their types as strings, which a rename of a class would miss."""
    fields, pending = set[tuple[str, str]](), [msgspec.Struct]
    while pending:
        for kind in pending.pop().__subclasses__():
            fields |= {(kind.__name__, name) for name in kind.__struct_fields__}
            pending.append(kind)
    assert {*UNMASKED_TYPE_FIELDS, *NUMERIC_FIELDS} - fields == set()


@pytest.mark.parametrize("path", sorted(GOLDEN.glob("*.snapshot")), ids=lambda path: path.stem)
def test_a_masked_snapshot_loads(path: Path) -> None:
    state = snapshot.load([path.read_bytes()])
    masked = MaskedState(state, Pseudonymizer()).state
    assert len(masked.tables.jobs) == len(state.tables.jobs)


class Colour(StrEnum):
    RED = "red"


class Painted(msgspec.Struct):
    colour: Colour
    side: Literal["left", "right"] | None
    coats: tuple[Literal["primer", "gloss"], ...]
    owner: str
    notes: dict[Literal["shade"], str]


def test_the_type_of_a_field_decides_whether_it_is_a_constant() -> None:
    row = Painted(Colour.RED, "left", ("primer", "gloss"), "primer", {"shade": "secret"})
    masked = Pseudonymizer().of(row)
    assert (masked.colour, masked.side, masked.coats) == (row.colour, row.side, row.coats)
    assert masked.owner != row.owner
    assert "secret" not in masked.notes.values()


def test_a_masked_log_of_the_newest_level_decodes_and_keeps_its_applications() -> None:
    for batches in lives("v19"):
        state = State()
        shadow = MaskedState(state, masks := Pseudonymizer())
        for batch in batches:
            masks.learn_tenants(batch)
            apply(shadow.state, decode_batch(encode_batch(shadow.masked(batch))))
            apply(state, batch)
            assert len(shadow.state.tables.versions) == len(state.tables.versions)
