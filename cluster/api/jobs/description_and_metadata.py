"""Converts a job's notes (its description and metadata) to their stored form, and parses the
filters that search them."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from itertools import chain
from typing import Any, cast

from msgspec import Struct

from cluster.api.errors import ProblemError
from cluster.api.jobs.keys_and_worker_requirements import (
    are_fast_decoded,
    has_keys_or_requirements,
    key_set_of_clone,
    keys_of,
)
from cluster.api.jobs.name_validation import validation_error
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.jobs.description_and_metadata import (
    Notes,
    Search,
    note_texts,
    split_search_words,
)
from cluster.machine.jobs.keys.limit_key_table import KeySet
from cluster.machine.views import JobView
from quorate.wire.jobs import JobChangesRequest, JobRequest
from quorate.wire.parsing.job_fields import LaterRequest

JOBS_AT_ONCE = 1_000  # jobs processed between yields
_NAME_VALUE_SEPARATOR = re.compile("[:=]")


def notes_of(request: JobRequest | LaterRequest) -> bytes:
    """Returns the request's notes in stored form, or b"" if it has none. Raises ProblemError."""
    if request.description is None and request.metadata is None:
        return b""
    return encode_notes(request.description, request.metadata)


def encode_notes(description: str | None, metadata: Mapping[str, str] | None) -> bytes:
    """Encodes a description and metadata for storage. Raises ProblemError for an invalid name."""
    for name in metadata or ():
        if _NAME_VALUE_SEPARATOR.search(name):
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


def take_notes(
    requests: Sequence[JobRequest | ProblemError], keys: dict[int, Any]
) -> Yielding[dict[int, Any]]:
    """Removes the notes from the requests, so that otherwise equal jobs can share a group.

    `keys` has the keys that were removed earlier. Returns each job's keys and notes by position.
    The notes stay in the requests if any job must be checked individually.
    """
    jobs = cast(Sequence[JobRequest], requests)
    if not are_fast_decoded(requests) or "metadata" not in jobs[0].__struct_fields__:
        return keys
    if any(job.keys is not None for job in jobs):  # Even empty keys make a job differ.
        return keys
    if any(
        map(
            _NAME_VALUE_SEPARATOR.search,
            {*chain.from_iterable([job.metadata or () for job in jobs])},
        )
    ):
        for position, each in keys.items():
            jobs[position].keys = each
        return {}
    extras = dict(keys)
    for start in range(0, len(jobs), JOBS_AT_ONCE):
        if start:
            yield
        batch = jobs[start : start + JOBS_AT_ONCE]
        texts = note_texts([Notes(job.description or "", job.metadata or {}) for job in batch])
        extras.update(
            [
                (position, KeysAndNotes(keys.get(position), text))
                for position, text in enumerate(texts, start)
                if text
            ]
        )
        for job in batch:
            job.description = job.metadata = None
    return extras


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
