"""Serialises the state to a snapshot (`dump`) and rebuilds it (`load`).

`dump` runs in a forked child and only reads. Rows keep their order, and counts and timers are
rebuilt from the rows, so a restored replica behaves like one that replayed the log. `format`
defines the records.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Iterator
from typing import Any, cast

import msgspec

from cluster.machine.base.reducer_registry import RecordTable, Table
from cluster.machine.base.snapshot_record_splitting import lists, lists_by_weight
from cluster.machine.durable.step_journal import encode_with_values
from cluster.machine.durable.table import Functions
from cluster.machine.feature_level_support import HIGHEST_LEVEL, ISOLATION
from cluster.machine.jobs.storage.snapshot import job_sections
from cluster.machine.schedules.snapshot_conversion import schedule_entry
from cluster.machine.schedules.snapshot_conversion import weight as schedules_weight
from cluster.machine.snapshot.format import (
    BODIES,
    FORMAT,
    HEADER_FIELDS_BEFORE_ISOLATION,
    PACKED,
    SECTIONS,
    Header,
    RequestEntry,
    UniqueEntry,
)
from cluster.machine.snapshot.loader import Loader
from cluster.machine.state import State

RECORD_BYTES_MAX = 1 << 30
_LENGTH = struct.Struct("<I")
_envelope = msgspec.msgpack.Decoder(tuple[str, msgspec.Raw])
_bodies: dict[str, msgspec.msgpack.Decoder[Any]] = {
    section: msgspec.msgpack.Decoder(BODIES[section]) for section in SECTIONS
}


def dump(state: State) -> Iterator[bytes]:
    """Yield the encoded state, one record at a time."""
    sections = _sections_of(state)
    for section, table in state.tables.standalone.items():
        if not len(table):
            continue
        if section in PACKED:  # faster than checking the table's type
            sections[section] = cast(RecordTable, table).records()
        else:
            sections[section] = lists(cast(Table, table).rows())
    for section in SECTIONS:
        for record in sections.get(section, ()):
            yield _record(section, record)


def _sections_of(state: State) -> dict[str, Iterable[object]]:
    """Return the records of the sections that are not standalone tables."""
    tables = state.tables
    specs = {id(row): position for position, row in enumerate(tables.specs.values())}
    return {
        "header": [_header(state)],
        "queues": lists(tables.queues),
        "specs": lists(row.spec for row in tables.specs.values()),
        **job_sections(tables.jobs, specs),
        "schedules": (
            [schedule_entry(row, row.id in state.astray) for row in schedules]
            for schedules in lists_by_weight(tables.schedules.values(), schedules_weight)
        ),
        "requests": lists(
            RequestEntry(k, r.fingerprint, r.first, r.count, r.ids, r.expires_ms)
            for k, r in tables.requests.items()
        ),
        "uniques": lists(
            UniqueEntry(k, u.job_id, u.expires_ms, u.end, u.results)
            for k, u in tables.uniques.items()
        ),
        "end": [FORMAT],
    }


def _record(section: str, body: object) -> bytes:
    encoded = encode_with_values((section, body))
    return _LENGTH.pack(len(encoded)) + encoded


def _header(state: State) -> tuple[object, ...]:
    header = Header(
        FORMAT, state.now_ms, state.epoch, state.digest, state.next_job_id,
        state.next_worker_id, state.next_schedule_id, state.totals, state.releases, state.missed,
        state.level, state.awaits_life, state.counts_from, state.first_own_id, state.setbacks,
        state.leaps, state.version_gone, state.attempts_from, state.tokens_from, state.next_token,
    )  # fmt: skip
    fields = msgspec.structs.astuple(header)
    return fields if state.level >= ISOLATION else fields[:HEADER_FIELDS_BEFORE_ISOLATION]


def load(
    chunks: Iterable[bytes],
    highest_level: int = HIGHEST_LEVEL,
    spill: Callable[[Functions], None] | None = None,
) -> State:
    """Rebuild a state from a snapshot. Raises ValueError if a section is malformed or the feature
    level is too high. `spill` may move the step results that were loaded so far out of memory."""
    loader = Loader(highest_level)
    for section, body in _sections(chunks):
        try:
            loader.take(section, body)
        except (ValueError, TypeError, KeyError, IndexError, OverflowError) as error:
            raise ValueError(f"snapshot section {section!r} is malformed: {error}") from error
        if spill is not None and section == Functions.section:
            spill(loader.functions)
    return loader.finish()


def changed(chunks: Iterable[bytes], change: Callable[[Any, str], Any]) -> Iterator[bytes]:
    """Yield the snapshot with each record replaced by `change(record, section)`. Raises
    ValueError."""
    for section, body in _sections(chunks):
        yield _record(section, change(body, section))


def digest_in(chunks: Iterable[bytes]) -> int:
    """Return the digest of the state that `load` would rebuild. Raises ValueError."""
    return header_in(chunks).digest


def header_in(chunks: Iterable[bytes]) -> Header:
    """Decode only the snapshot's header. Raises ValueError."""
    for section, body in _sections(chunks):
        if section == "header":
            header: Header = body
            return header
        break
    raise ValueError("snapshot does not begin with its header")


def _sections(chunks: Iterable[bytes]) -> Iterator[tuple[str, Any]]:
    for record in _complete_records(chunks):
        section = "?"
        try:
            section, raw = _envelope.decode(record)
            decoder = _bodies.get(section)
            if decoder is None:
                raise ValueError(
                    "the snapshot has an unknown section, probably written by a newer release"
                )
            body = decoder.decode(raw)
        except (msgspec.MsgspecError, ValueError, RecursionError) as error:
            raise ValueError(f"snapshot section {section!r} is malformed: {error}") from error
        yield section, body


def _complete_records(chunks: Iterable[bytes]) -> Iterator[bytes]:
    """Reassemble length-prefixed records from chunks of any size."""
    buffer = bytearray()
    for chunk in chunks:
        buffer += chunk
        start = 0
        while len(buffer) - start >= _LENGTH.size:
            (length,) = _LENGTH.unpack_from(buffer, start)
            if length > RECORD_BYTES_MAX:
                raise ValueError("snapshot record is longer than any that is written")
            body, end = start + _LENGTH.size, start + _LENGTH.size + length
            if len(buffer) < end:
                break
            yield bytes(memoryview(buffer)[body:end])
            start = end
        del buffer[:start]
    if buffer:
        raise ValueError("snapshot ends inside a record")
