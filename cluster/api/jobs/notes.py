"""What people note of a job, and what they find it by: from requests to what the machine keeps."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from itertools import chain
from typing import Any, cast

from msgspec import Struct

from cluster.api.errors import ProblemError
from cluster.api.jobs.labels import refuse
from cluster.api.jobs.placement import are_plain, keys_of, needs_of_copy, needs_something
from cluster.machine.base.steps import Steps
from cluster.machine.jobs.keys.table import KeySet
from cluster.machine.jobs.notes import Notes, Search, texts_of, words_of
from cluster.machine.views import JobView
from quorate.wire.jobs import JobChangesRequest, JobRequest
from quorate.wire.parsing.job_fields import LaterRequest

AT_ONCE = 1_000  # jobs whose notes are taken; others may run before the next ones
_SPLIT = re.compile("[:=]")


def notes_of(request: JobRequest | LaterRequest) -> bytes:
    """As they are stored; empty: it says nothing of this. Raises ProblemError."""
    if request.description is None and request.metadata is None:
        return b""
    return text_of(request.description, request.metadata)


def text_of(description: str | None, metadata: Mapping[str, str] | None) -> bytes:
    """Raises ProblemError."""
    for name in metadata or ():
        if _SPLIT.search(name):
            told = (
                f"{name!r:.50}: write the name without : and =, which end it where jobs are listed"
            )
            raise refuse("/metadata", told)
    return Notes(description or "", dict(metadata or {})).text


class Noted(Struct, frozen=True, gc=False):
    """What a submission says of a job that has notes."""

    keys: Mapping[str, str] | KeySet | None
    notes: bytes


def take_notes(
    requests: Sequence[JobRequest | ProblemError], keys: dict[int, Any]
) -> Steps[dict[int, Any]]:
    """What stands beside these jobs, by position, of which `keys` were taken before. Without notes
    they are like others. These stay where some have to be looked at one by one."""
    jobs = cast(Sequence[JobRequest], requests)
    if not are_plain(requests) or "metadata" not in jobs[0].__struct_fields__:
        return keys
    if any(job.keys is not None for job in jobs):  # also empty ones make a job unlike the others
        return keys
    if any(map(_SPLIT.search, {*chain.from_iterable([job.metadata or () for job in jobs])})):
        for at, each in keys.items():
            jobs[at].keys = each
        return {}
    said = dict(keys)
    for start in range(0, len(jobs), AT_ONCE):
        if start:
            yield
        some = jobs[start : start + AT_ONCE]
        texts = texts_of([Notes(job.description or "", job.metadata or {}) for job in some])
        said.update(
            [(at, Noted(keys.get(at), text)) for at, text in enumerate(texts, start) if text]
        )
        for job in some:
            job.description = job.metadata = None
    return said


def with_notes(keys: KeySet | None, notes: bytes) -> KeySet | Noted | None:
    return Noted(keys, notes) if notes else keys


def said_of(request: JobRequest) -> KeySet | Noted | None:
    """All that stands beside a job. Raises ProblemError."""
    return with_notes(keys_of(request) if needs_something(request) else None, notes_of(request))


def said_again(view: JobView, changes: JobChangesRequest) -> KeySet | Noted | None:
    """The same for a job like this one."""
    return with_notes(needs_of_copy(view, changes), view.notes)


def pairs_of(texts: Iterable[str]) -> list[tuple[str, str]]:
    """Of an address, where a name and its value are one text. Raises ProblemError."""
    pairs = [*dict.fromkeys(map(_pair_of, texts))]
    if len({name for name, _ in pairs}) < len(pairs):
        raise refuse("/metadata", "a name is given with two values, and no job has both")
    return pairs


def _pair_of(text: str) -> tuple[str, str]:
    name, *value = _SPLIT.split(text, maxsplit=1)
    if not (name and value):
        raise refuse("/metadata", "write a name and its value, as order:42")
    return name, value[0]


def search_of(
    metadata: Mapping[str, str] | Iterable[str] | None, words: str | None
) -> Search | None:
    """What a filter says of notes; None: nothing. Raises ProblemError."""
    if not metadata and not words:
        return None
    pairs = metadata.items() if isinstance(metadata, Mapping) else pairs_of(metadata or ())
    found = words_of(words or "")
    if words and not found:
        raise refuse("/description", "there is no word in this: jobs are found by whole words")
    return Search.of(pairs, found)
