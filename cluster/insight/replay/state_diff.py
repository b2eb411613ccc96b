"""Lists the differences between the state that this release replayed and the cluster's state."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice, zip_longest
from typing import Any, NamedTuple
from zlib import crc32

from msgspec import Struct

from cluster.machine import snapshot
from cluster.machine.base.reducer_registry import RecordTable
from cluster.machine.jobs.storage.rows import Job
from cluster.machine.schedules.snapshot_conversion import schedule_entry
from cluster.machine.state import State
from cluster.timerwheel import Timer

EACH_MAX = 3  # differences per kind; further ones usually follow from these
CHARACTERS_MAX = 200


class Place(NamedTuple):
    """A location in the state, such as field `priority` of `job` 17. An empty field means the whole
    row."""

    kind: str
    name: str
    field: str


class Difference(NamedTuple):
    """The value at a place in this release's state (`here`) and in the cluster's (`there`)."""

    place: Place
    here: str
    there: str


def differences(here: State, there: State) -> Iterator[Difference]:
    """Yields the first differences of each kind. Equal states take a second per million jobs."""
    if _checksum(here) == _checksum(there):
        return
    for kind in ("cluster", "job", "schedule", "request", "unique", *here.tables.standalone):
        yield from islice(_of_kind(kind, here, there), EACH_MAX)


def value(state: State, place: Place) -> str | None:
    """Returns the value at a place as text, or None if the row does not exist."""
    row = _row(state, place.kind, place.name)
    if row is None:
        return None
    for step in filter(None, place.field.split(".")):
        if isinstance(row, (list, tuple)):
            row = row[int(step)] if int(step) < len(row) else None
        else:
            row = row.get(step) if isinstance(row, dict) else getattr(row, step, None)
    return _as_text(row)


def _checksum(state: State) -> int:
    found = 0
    for record in snapshot.dump(state):
        found = crc32(record, found)
    return found


def _of_kind(kind: str, here: State, there: State) -> Iterator[Difference]:
    for one, other in zip_longest(_rows(here, kind), _rows(there, kind)):
        if one is None or other is None or one[0] != other[0]:
            name, is_here = (one or other)[0], one is not None
            if one is not None and _row(there, kind, one[0]) is not None:
                name, is_here = (other or one)[0], False
            texts = ("is there", "is missing")
            yield Difference(Place(kind, name, ""), *(texts if is_here else texts[::-1]))
            return  # later rows are no longer aligned
        for field, *values in _differing_fields(one[1], other[1], ""):
            yield Difference(Place(kind, one[0], field), *map(_as_text, values))


def _differing_fields(here: Any, there: Any, path: str) -> Iterator[tuple[str, Any, Any]]:
    """Recursively yields the path and both values of each field that differs."""
    if type(here) is not type(there):
        yield path, here, there
    elif isinstance(here, Struct):
        for name in here.__struct_fields__:
            yield from _differing_fields(
                getattr(here, name), getattr(there, name), _inner(path, name)
            )
    elif isinstance(here, dict) and here.keys() == there.keys():
        for name, each in here.items():
            yield from _differing_fields(each, there[name], _inner(path, str(name)))
    elif isinstance(here, (list, tuple)) and len(here) == len(there):
        for place, each in enumerate(here):
            yield from _differing_fields(each, there[place], _inner(path, str(place)))
    elif here != there:
        yield path, here, there


def _inner(path: str, name: str) -> str:
    return f"{path}.{name}" if path else name


def _as_text(found: Any) -> str:
    try:
        text = found.decode() if isinstance(found, bytes) else str(found)
    except UnicodeDecodeError:
        text = found.hex()
    return text if len(text) <= CHARACTERS_MAX else text[: CHARACTERS_MAX - 3] + "..."


# -- rows ------------------------------------------------------------------------------------------


def _rows(state: State, kind: str) -> Iterator[tuple[str, Any]]:
    """Yields (name, row) for all rows of a kind, in a deterministic order."""
    tables = state.tables
    if kind == "cluster":
        return iter([("", _row(state, kind, ""))])
    if kind == "job":
        return ((str(each), _job(tables.jobs[each])) for each in sorted(tables.jobs))
    if kind == "schedule":
        return ((name, schedule_entry(row)) for name, row in tables.schedules.items())
    if kind in ("request", "unique"):
        named = tables.requests if kind == "request" else tables.uniques
        return ((name, _plain(row)) for name, row in named.items())
    table = tables.standalone[kind]
    if isinstance(table, RecordTable):
        return ((str(place), record) for place, record in enumerate(table.records()))
    return ((_as_text(getattr(row, row.__struct_fields__[0])), row) for row in table.rows())


def _row(state: State, kind: str, name: str) -> Any:
    tables = state.tables
    if kind == "cluster":
        names = (
            "now_ms", "epoch", "next_job_id", "next_worker_id", "next_schedule_id", "totals",
            "releases", "missed", "level", "setbacks", "leaps", "version_gone",
        )  # fmt: skip
        return {each: getattr(state, each) for each in names}
    if kind == "job":
        return _job(tables.jobs[int(name)]) if int(name) in tables.jobs else None
    if kind == "schedule":
        return schedule_entry(tables.schedules[name]) if name in tables.schedules else None
    return next((row for each, row in _rows(state, kind) if each == name), None)


def _job(job: Job) -> dict[str, Any]:
    return {**_plain(job.kind.spec), **_plain(job), **_plain(job.extra)}


def _plain(row: Struct | None) -> dict[str, Any]:
    """Returns a row's fields, with timers as due times and without `kind` and `extra`."""
    if row is None:
        return {}
    fields = ((name, getattr(row, name)) for name in row.__struct_fields__ if name != "kind")
    return {
        name: each.due_ms if isinstance(each, Timer) else each
        for name, each in fields
        if name != "extra"
    }
