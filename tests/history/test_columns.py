"""Tests that the history's column encodings round-trip, stay compact and detect damage."""

from collections.abc import Sequence
from typing import Any

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cluster.history.chunks import chunk_codec
from cluster.history.chunks.chunk_codec import Chunk
from cluster.history.chunks.column_encodings import (
    BytesColumn,
    Column,
    ConstantColumn,
    DeltaColumn,
    DictionaryColumn,
    OffsetColumn,
    PlainColumn,
    RunLengthColumn,
    pack,
    pack_ascending,
    unpack,
)
from tests import nightly

NOW_MS = 1_700_000_000_000

decode = msgspec.msgpack.Decoder(Column).decode  # type: ignore[arg-type]
few = settings(max_examples=nightly.size(80, 200), deadline=None, derandomize=True)

numbers = st.integers(0, (1 << 63) - 1) | st.integers(NOW_MS, NOW_MS + 9)
texts = st.sampled_from(("", "send", "resize")) | st.text(max_size=3)
blobs = st.none() | st.sampled_from((b"", b"{}")) | st.binary(max_size=4)
values = st.one_of(*[st.lists(kind, min_size=1, max_size=200) for kind in (numbers, texts, blobs)])


def through(column: Column) -> Column:
    """Encodes and decodes the column, as a write and a read do."""
    return decode(msgspec.msgpack.encode(column))


@few
@given(values)
def test_packed_values_round_trip(values: Sequence[Any]) -> None:
    assert unpack(through(pack(values)), len(values)) == values


@few
@given(st.sets(numbers, min_size=1))
def test_packed_ids_round_trip(ids: set[int]) -> None:
    assert unpack(through(pack_ascending(sorted(ids))), len(ids)) == sorted(ids)


@pytest.mark.parametrize(
    ("values", "kind", "bytes_max"),
    [
        ([NOW_MS] * 1000, ConstantColumn, 12),
        ([b"x" * 100] * 1000, ConstantColumn, 110),
        ([NOW_MS] * 500 + [NOW_MS + 7] * 500, RunLengthColumn, 40),
        ([NOW_MS + n * 7 % 256 for n in range(1000)], OffsetColumn, 1020),
        ([NOW_MS + n * 7919 % 65_000 for n in range(1000)], OffsetColumn, 2020),
        ([None, b"null"] * 500, DictionaryColumn, 1020),
        (["mail", "web", "web"] * 300, DictionaryColumn, 920),
        ([b"%d" % n for n in range(1000)], BytesColumn, 3920),
        ([f"error {n}" for n in range(1000)], PlainColumn, 11_000),
        ([0, 1 << 64] * 10, PlainColumn, 150),  # The range does not fit into eight bytes.
    ],
    ids=lambda value: value.__name__ if isinstance(value, type) else "",
)
def test_pack_chooses_a_compact_encoding(values: list[Any], kind: type, bytes_max: int) -> None:
    column = pack(values)
    assert type(column) is kind
    if values[-1] != 1 << 64:  # Neither MessagePack nor a job has such numbers.
        assert len(msgspec.msgpack.encode(column)) <= bytes_max


def test_consecutive_ids_become_a_constant_delta() -> None:
    column = pack_ascending(range(10**6, 10**6 + 1000))
    assert column == DeltaColumn(10**6, ConstantColumn(1))


@pytest.mark.parametrize(
    "column",
    [
        OffsetColumn(0, "B", b"\0\0"),
        OffsetColumn(0, "s", b"\0\0\0"),
        DeltaColumn(1, OffsetColumn(0, "H", b"\0")),
        RunLengthColumn([1, 2], [1, 1]),
        RunLengthColumn([1, 2], [3]),
        DictionaryColumn(["a"], b"\0\1\0"),
        DictionaryColumn(["a"], b"\0"),
        PlainColumn(["a"]),
    ],
)
def test_an_inconsistent_column_is_refused(column: Column) -> None:
    with pytest.raises(ValueError, match="column"):
        unpack(column, 3)


def test_reading_all_rows_fetches_each_column_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """Every lookup counts when a backup reads fifty million jobs."""
    columns = {name: [name] * 500 for name in chunk_codec.REQUIRED}
    values = {**columns, "job_id": range(1, 501), "index": [7] * 500, "finished_ms": [NOW_MS] * 500}
    rows = Chunk.decode(chunk_codec.COLUMNS, chunk_codec.encode(values, 500))
    asked, column = list[str](), Chunk.column
    monkeypatch.setattr(
        Chunk, "column", lambda self, name: asked.append(name) or column(self, name)
    )
    assert [rows.row(at).job_id for at in range(500)] == [*range(1, 501)]
    assert len(asked) == len(chunk_codec.FIELDS)


def test_a_chunk_of_a_release_with_other_fields_is_read() -> None:
    values = {"job_id": [1, 2], "index": [7], "status": ["completed"], "name": ["send"]}
    encoded = chunk_codec.encode(values, 2)
    count, fields = msgspec.msgpack.decode(encoded)
    known = Chunk.decode(chunk_codec.COLUMNS, encoded)
    fields += [None] * (len(chunk_codec.FIELDS) - len(fields))
    for changed in ([*fields, [0, "new"]], fields[:5]):
        other = Chunk.decode(chunk_codec.COLUMNS, msgspec.msgpack.encode([count, changed]))
        assert [other.row(n) for n in (0, 1)] == [known.row(n) for n in (0, 1)]
    with pytest.raises(ValueError, match="status is missing"):
        Chunk.decode(chunk_codec.COLUMNS, msgspec.msgpack.encode([count, fields[:2]]))


@pytest.mark.parametrize(
    ("data", "form"),
    [
        (b"x" * 100, chunk_codec.COLUMNS),  # too small
        (b'{"user": 1}' * 1000, chunk_codec.COLUMNS_COMPRESSED),
        (bytes(n * n * 31 % 251 ^ n * 7919 >> 5 & 255 for n in range(5000)), chunk_codec.COLUMNS),
    ],
)
def test_only_what_shrinks_is_compressed(data: bytes, form: int) -> None:
    stored_form, blob = chunk_codec.compress_chunk(data)
    assert stored_form == form
    assert len(blob) <= len(data)
