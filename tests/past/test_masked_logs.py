"""A masked log does the same as the one that it comes from, whatever commands are in it."""

import json
import struct
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

from cluster.insight.replay.anonymize_log import NUMERIC_FIELDS, UNMASKED_TYPE_FIELDS, Pseudonymizer
from cluster.insight.replay.incident_file import MaskedState
from cluster.machine import snapshot
from cluster.machine.apply import apply
from cluster.machine.commands import Batch, decode_batch, encode_batch
from cluster.machine.state import State

GOLDEN = Path(__file__).parents[1] / "machine" / "golden"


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
@pytest.mark.parametrize("name", ["level-8", "v9", "v10", "v11"])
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
