"""Converts a job's notes (its description and metadata) to their stored form, and parses the
filters that search them."""

import re
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from functools import cache
from itertools import chain, compress, repeat
from operator import attrgetter, is_not
from typing import Any

from msgspec import Struct

from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.stored.jobs.rows import KeySet
from cluster.machine.stored.jobs.tables.notes import Notes, Search, note_texts, split_search_words
from cluster.machine.views import JobView
from cluster.services.base.errors import ProblemError
from cluster.services.base.name_validation import validation_error
from cluster.services.jobs.keys_and_worker_requirements import (
    PLACEMENT,
    SIDE_TABLE_FIELDS,
    has_keys_or_requirements,
    key_set_of,
    key_set_of_clone,
    keys_of,
    requirements_of,
)
from quorate.wire.jobs import JobChangesRequest, JobRequest
from quorate.wire.parsing.job_fields import LaterRequest

JOBS_AT_ONCE = 1_000  # jobs processed between yields
VALIDATED_AT_ONCE = 64  # the same, for jobs that are validated one by one
_EMPTY_JOB = JobRequest()
_COLUMN_FIELDS = frozenset(("keys", "description", "metadata"))
_READERS = [(name, attrgetter(name)) for name in SIDE_TABLE_FIELDS]
_requirements = attrgetter(*PLACEMENT, "release")
_NAME_VALUE_SEPARATOR = re.compile("[:=]")


def notes_of(request: LaterRequest) -> bytes:
    """Returns the request's notes in stored form, or b"" if it has none. Raises ProblemError."""
    if request.description is None and request.metadata is None:
        return b""
    return encode_notes(request.description, request.metadata)


def encode_notes(description: str | None, metadata: Mapping[str, str] | None) -> bytes:
    """Encodes a description and metadata for storage. Raises ProblemError for an invalid name."""
    for name in metadata or ():
        if ":" in name or "=" in name:
            message = (
                f"{name!r:.50}: write the name without : and =, because filters use them "
                "to separate name and value"
            )
            raise validation_error("/metadata", message)
    return Notes(description or "", dict(metadata or {})).text


class KeysAndNotes(Struct, frozen=True, gc=False):
    """The keys and the encoded notes of a submitted job that has notes."""

    keys: Mapping[str, str] | KeySet | None
    notes: bytes


def take_keys_and_notes(
    requests: Sequence[JobRequest | ProblemError], errors: dict[int, ProblemError]
) -> Yielding[dict[int, Any]]:
    """Removes the keys, worker requirements and notes from the requests, so that jobs that differ
    only in these can share a group. Returns them by position, and adds invalid jobs to `errors`."""
    if len(requests) == 1 and type(requests[0]) is JobRequest:  # Columns would cost more.
        return _take_from_one(requests[0], errors)
    taken: dict[int, Any] = {}
    for start in range(0, len(requests), JOBS_AT_ONCE):
        if taken or errors:
            yield
        jobs: Sequence[Any] = requests[start : start + JOBS_AT_ONCE]
        fields = _possible_fields(*set(map(type, jobs)))
        if fields is None:
            jobs = [_EMPTY_JOB if isinstance(job, ProblemError) else job for job in jobs]
        columns: dict[str, list[Any]] = {}
        absent = [None] * len(jobs)
        for name, read in _READERS if fields is None else fields:
            if (column := [*map(read, jobs)]) != absent:
                columns[name] = column
        if not columns:
            continue
        values = _read_columns(columns) or (yield from _read_each(jobs, start, errors))
        taken.update(compress(enumerate(values, start), values))
        for name, column in columns.items():  # A reduced-field request cannot set absent fields.
            given = jobs if all(column) else compress(jobs, map(is_not, column, absent))
            deque(map(setattr, given, repeat(name), absent), 0)
    return taken


def _take_from_one(job: JobRequest, errors: dict[int, ProblemError]) -> dict[int, Any]:
    try:
        value = keys_and_notes_of(job)
    except ProblemError as error:
        errors[0], value = error.detached(), None
    for name in SIDE_TABLE_FIELDS:
        setattr(job, name, None)
    return {0: value} if value else {}


@cache
def _possible_fields(*kinds: type[Any]) -> list[tuple[str, Any]] | None:
    """Returns the `_READERS` of the fields that these types have, or None if one is an error."""
    if any(issubclass(kind, ProblemError) for kind in kinds):
        return None
    names = set().union(*(kind.__struct_fields__ for kind in kinds))
    return [(name, read) for name, read in _READERS if name in names]


def _read_columns(columns: Mapping[str, Sequence[Any]]) -> Sequence[Any] | None:
    """Validates keys and notes a column at a time. Returns None if a job has costs or worker
    requirements, or may be invalid."""
    if not columns.keys() <= _COLUMN_FIELDS:
        return None
    keys = columns.get("keys")
    if keys is not None:
        given = [*filter(None, keys)]
        text = "|".join(
            ["", *set().union(*given), *chain.from_iterable(map(dict.values, given)), ""]
        )
        if not text.isprintable() or " |" in text or "| " in text:
            return None
        if len(given) < len(keys):
            keys = [each or None for each in keys]
        if len(columns) == 1:
            return keys
    metadata, absent = columns.get("metadata", ()), repeat(None)
    if any(map(_NAME_VALUE_SEPARATOR.search, set().union(*filter(None, metadata)))):
        return None
    pairs = zip(columns.get("description", absent), metadata or absent, strict=False)
    texts = note_texts([Notes(description or "", values or {}) for description, values in pairs])
    combine: Any = KeysAndNotes if all(texts) else with_notes
    return [*map(combine, keys or absent, texts)]


def _read_each(
    jobs: Sequence[JobRequest], start: int, errors: dict[int, ProblemError]
) -> Yielding[list[KeySet | KeysAndNotes | None]]:
    """Validates the jobs one by one, and their worker requirements whenever these change."""
    values: list[KeySet | KeysAndNotes | None] = []
    requirements, wants = _requirements(_EMPTY_JOB), None
    for position, job in enumerate(jobs, start):
        if (position + 1) % VALIDATED_AT_ONCE == 0:
            yield
        try:
            if _requirements(job) != requirements:
                requirements, wants = _requirements(job), requirements_of(job)
            values.append(with_notes(key_set_of(job, wants), notes_of(job)))
        except ProblemError as error:
            errors[position] = error.detached()
            values.append(None)
    return values


def with_notes(keys: KeySet | None, notes: bytes) -> KeySet | KeysAndNotes | None:
    return KeysAndNotes(keys, notes) if notes else keys


def keys_and_notes_of(request: JobRequest) -> KeySet | KeysAndNotes | None:
    """Returns the keys, worker requirements and notes of a request. Raises ProblemError."""
    return with_notes(
        keys_of(request) if has_keys_or_requirements(request) else None, notes_of(request)
    )


def extras_of_clone(view: JobView, changes: JobChangesRequest) -> KeySet | KeysAndNotes | None:
    """Returns the keys, worker requirements and notes for a clone of this job."""
    return with_notes(key_set_of_clone(view, changes), view.notes)


def parse_metadata_filters(texts: Iterable[str]) -> list[tuple[str, str]]:
    """Parses metadata filters such as `order:42` from a query string. Raises ProblemError."""
    pairs = [*dict.fromkeys(map(_pair_of, texts))]
    if len({name for name, _ in pairs}) < len(pairs):
        raise validation_error(
            "/metadata",
            "the metadata filter gives the same name with two values, so no job can match",
        )
    return pairs


def _pair_of(text: str) -> tuple[str, str]:
    name, *value = _NAME_VALUE_SEPARATOR.split(text, maxsplit=1)
    if not (name and value):
        raise validation_error(
            "/metadata",
            "this metadata filter is not valid: write a name and its value, as order:42",
        )
    return name, value[0]


def build_notes_search(
    metadata: Mapping[str, str] | Iterable[str] | None, words: str | None
) -> Search | None:
    """Builds the search for metadata and description words, or returns None if neither is given.
    Raises ProblemError."""
    if not metadata and not words:
        return None
    pairs = (
        metadata.items()
        if isinstance(metadata, Mapping)
        else parse_metadata_filters(metadata or ())
    )
    search_words = split_search_words(words or "")
    if words and not search_words:
        raise validation_error(
            "/description",
            "the search text contains no word; descriptions are searched by whole words",
        )
    return Search.of(pairs, search_words)
