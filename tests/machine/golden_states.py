"""Reduces the end of a golden run to one checksum for each table.

A digest covers only results and counts, so it misses a wrong value in a row. These checksums cover
every value of the snapshot, and the outcomes that the run has reported for the history. They leave
out empty tables and fields with their default, so appending either does not change them.

`NAME.states` has one line for each run of the log `NAME.bin`.
"""

import zlib
from collections import defaultdict
from collections.abc import Iterable, Iterator
from functools import cache
from typing import Any

from golden_logs import GOLDEN
from msgspec import NODEFAULT, Struct, msgpack
from msgspec.structs import astuple, fields, replace

from cluster.machine import snapshot
from cluster.machine.apply import apply
from cluster.machine.commands import decode_batch
from cluster.machine.effects import Effects
from cluster.machine.state import State
from cluster.machine.stored.jobs.storage.snapshot_columns import job_columns
from cluster.utils.fast_zlib import decompress

Checksums = dict[str, str]


class Replay:
    """A state that has applied a log, and the outcomes that it has reported on the way."""

    def __init__(self, entries: Iterable[bytes] = ()) -> None:
        self.state = State()
        self._outcomes: dict[str, list[Any]] = defaultdict(list)
        for entry in entries:
            self.apply(entry)

    def apply(self, entry: bytes) -> None:
        _, effects = apply(self.state, decode_batch(entry))
        for kind, outcome in _outcomes_in(effects):
            self._outcomes[kind].append(without_defaults(outcome))

    def checksums(self) -> Checksums:
        tables = _rows_by_table(self.state) | self._outcomes
        return {name: _checksum(rows) for name, rows in sorted(tables.items()) if rows}


def _outcomes_in(effects: Effects) -> Iterator[tuple[str, object]]:
    for finished in (*effects.jobs_finished, *effects.jobs_undone):
        job = finished.job.spec_row.spec, job_columns([finished.job], [0])
        yield "finished_jobs", replace(finished, job=job)
    for job, function in effects.functions_ended:
        yield "finished_functions", (job.id, function)
    for event in effects.schedule_events:
        yield "schedule_events", event


def _rows_by_table(state: State) -> dict[str, list[Any]]:
    rows: dict[str, list[Any]] = defaultdict(list)
    for section, record, _ in snapshot._sections(snapshot.dump(state)):
        if section == "header":  # Before level 12, releases left this field out.
            rows[section].append(replace(record, attempts_from=state.attempts_from))
        elif section == "key_pages":  # The compressed bytes depend on the library.
            is_unique, page = record
            rows[section].append((is_unique, replace(page, data=decompress(page.data))))
        elif section != "end":
            rows[section] += record if isinstance(record, list) else [record]
    return {section: without_defaults(values) for section, values in rows.items()}


def without_defaults(value: Any) -> Any:
    """Returns plain values. A struct becomes a dict from positions to the fields that are set."""
    if isinstance(value, Struct):
        pairs = enumerate(zip(astuple(value), _defaults(type(value)), strict=True))
        return {at: without_defaults(field) for at, (field, default) in pairs if field != default}
    if isinstance(value, dict):
        return [without_defaults(item) for item in value.items()]
    if isinstance(value, set | frozenset):
        return sorted(value)
    if isinstance(value, list | tuple):
        return [without_defaults(item) for item in value]
    return value


@cache
def _defaults(kind: type[Struct]) -> list[object]:
    return [
        each.default if each.default_factory is NODEFAULT else each.default_factory()
        for each in fields(kind)
    ]


def _checksum(rows: list[Any]) -> str:
    return f"{zlib.crc32(msgpack.encode(rows)):08x}"[:5]


def read_states(name: str) -> list[Checksums]:
    lines = (GOLDEN / f"{name}.states").read_text().splitlines()
    return [dict(word.split("=") for word in line.split()) for line in lines]


def write_states(name: str, runs: Iterable[list[bytes]]) -> None:
    """Only the release that writes a log may write its states."""
    ends = (Replay(entries).checksums() for entries in runs)
    lines = (" ".join(f"{table}={checksum}" for table, checksum in end.items()) for end in ends)
    (GOLDEN / f"{name}.states").write_text("".join(f"{line}\n" for line in lines))
