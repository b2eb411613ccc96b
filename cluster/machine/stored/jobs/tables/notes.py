"""Notes of jobs: a description, searchable metadata, and the job that has submitted them.

Notes are in a side table, so jobs with different notes still share a spec and the dispatcher
ignores them. They are stored as JSON text, which is compact and can be searched without parsing.
"""

import re
from array import array
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate, chain, islice, repeat
from typing import Any

import msgspec
from msgspec import Struct

from cluster.machine.base.clock_correction import ClockCorrection
from cluster.machine.base.cold_values import ColdBytes, ColdField, WarmRows
from cluster.machine.base.snapshot_record_splitting import DictRecords
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.stored.jobs.commands import NoteJobs
from cluster.machine.stored.jobs.rows import NoteText

JOBS_PER_YIELD = 1_000  # jobs that get their notes between yields
NOTES_PER_YIELD = 250  # notes that are searched between yields
NOTES_PER_GROUP = 64
GROUP_BYTES_MIN = 512  # A group takes more memory than less text than this.


class Notes(Struct, omit_defaults=True, frozen=True, gc=False):
    description: str = ""
    metadata: dict[str, str] = {}
    parent: int = 0  # From level 17 on: the job that has submitted this one.
    ancestry: dict[str, str] = {}  # Fingerprints of its ancestors' metadata values, by name.
    # The names in `ancestry` that were inherited through work with a key that others can use.
    shared_names: tuple[str, ...] = ()
    # It is a step of a submitted workflow with such a key, or a callback or undo of such a call.
    in_shared_run: bool = False
    # The names in `metadata` that were inherited through a call with such a key.
    shared_metadata: tuple[str, ...] = ()

    @property
    def parent_terms(self) -> list[str]:
        return _parent_terms([self.parent], self.ancestry.items()) if self.parent else []

    @property
    def text(self) -> bytes:
        """The stored form: JSON, or empty bytes if there are no notes."""
        text = _encode(self)
        return b"" if text == b"{}" else text


NO_NOTES = Notes()

_encode = msgspec.json.Encoder().encode
_encode_lines = msgspec.json.Encoder().encode_lines
_decode = msgspec.json.Decoder(Notes).decode
_decode_all = msgspec.json.Decoder(list[Notes]).decode
_WORD = re.compile(r"\w+")


def _parent_terms(parents: Iterable[int], ancestry: Iterable[tuple[str, str]]) -> list[str]:
    return [*(f"\n{each}" for each in parents), *(f"\n{mark}" for _, mark in ancestry)]


def note_texts(notes: Iterable[Notes]) -> list[bytes]:
    """Return the `text` of many notes, encoded in one call. JSON text has no line breaks."""
    lines = _encode_lines([*notes]).split(b"\n")[:-1]
    return [b"" if line == b"{}" else line for line in lines]


def decode_notes(text: bytes) -> Notes:
    return _decode(text) if text else NO_NOTES


def split_search_words(text: str) -> list[str]:
    """Split text into the lower-case words that a search compares."""
    return _WORD.findall(text.lower())


class Search(Struct, frozen=True, gc=False):
    """A query for notes that have all these metadata pairs and words. `parts` are substrings that
    every matching text contains, for a quick pre-check. If `parents` is given, the notes must name
    one of them."""

    metadata: tuple[tuple[str, str], ...] = ()
    words: tuple[str, ...] = ()
    parts: tuple[bytes, ...] = ()
    parents: frozenset[int] = frozenset()
    ancestry: tuple[tuple[str, str], ...] = ()

    @classmethod
    def of(cls, metadata: Iterable[tuple[str, str]], words: Iterable[str]) -> Search:
        pairs = tuple(dict.fromkeys(metadata))
        parts = tuple(_encode(name) + b":" + _encode(value) for name, value in pairs)
        return cls(pairs, tuple(dict.fromkeys(words)), parts)

    def fits(self, text: bytes) -> bool:
        if not text:
            return False
        for part in self.parts:
            if part not in text:
                return False
        notes = _decode(text)  # a substring may also occur in the description
        for name, value in self.metadata:
            if notes.metadata.get(name) != value:
                return False
        if self.parents and notes.parent not in self.parents:
            return False
        if self.ancestry and not notes.ancestry.items() >= {*self.ancestry}:
            return False
        return not self.words or {*self.words} <= {*split_search_words(notes.description)}

    def may_fit(self, texts: Iterable[bytes]) -> bool:
        """Return False if none of these texts can match, by scanning them all in one pass."""
        text = b"\n".join(texts)
        if not all(part in text for part in self.parts):
            return False
        if not self.words or not text.isascii():
            return True
        text = text.lower()
        return all(word.encode() in text for word in self.words)

    @property
    def term_groups(self) -> list[list[str]]:
        """Groups of index terms. Every matching note has at least one term of each group."""
        pairs = (f"{name}\n{value}" for name, value in self.metadata)
        groups = [[term] for term in (*pairs, *self.words, *_parent_terms((), self.ancestry))]
        if self.parents:
            groups.append(_parent_terms(sorted(self.parents), ()))
        return groups


def index_terms(texts: Iterable[bytes]) -> set[str]:
    """Return the index terms of these notes: words, and metadata pairs joined by a line break."""
    notes = _decode_all(b"[%b]" % b",".join(texts))
    pairs = chain.from_iterable([each.metadata.items() for each in notes])
    words = [split_search_words(each.description) for each in notes if each.description]
    words += [each.parent_terms for each in notes if each.parent]
    return {*map("\n".join, pairs), *chain.from_iterable(words)}


class NotedJob(Struct, array_like=True, frozen=True, gc=False):
    """The notes of one job in a snapshot."""

    id: int
    text: NoteText


class NoteGroup(Struct, gc=False, eq=False):
    """The notes of several old jobs, joined so that they can move to disk under one handle. Job
    `ids[i]` has `texts[ends[i]:ends[i + 1]]`. Each node forms its own groups."""

    ids: array[int]  # ascending
    ends: array[int]
    texts: ColdBytes


class JobNotes:
    """The table of notes, by job id. It includes dead letters."""

    section = "job_notes"
    row = NotedJob

    def __init__(self) -> None:
        self.by_job: dict[int, bytes | NoteGroup] = {}
        self.warm = WarmRows()  # shared with `Tables`
        self._last_read: tuple[object, bytes] = None, b""  # the `ids` and `texts` of a group

    def __len__(self) -> int:
        return len(self.by_job)

    def records_in_parts(self) -> DictRecords:
        return DictRecords([self.by_job], lambda rows: [[*map(NotedJob, rows, map(self.of, rows))]])

    def rows(self) -> Iterator[NotedJob]:
        return (NotedJob(job_id, self.of(job_id)) for job_id in self.by_job)

    def load(self, rows: Iterable[Any]) -> None:
        texts = {row.id: row.text for row in rows}
        self.by_job.update(texts)
        self.warm.jobs.update(texts)

    def of(self, job_id: int) -> bytes:
        stored = self.by_job.get(job_id, b"")
        return stored if isinstance(stored, bytes) else self._read(stored, job_id)

    def _read(self, group: NoteGroup, job_id: int) -> bytes:
        ids, texts = self._last_read
        if ids is not group.ids:
            _, texts = self._last_read = group.ids, bytes(group.texts)
        index = bisect_left(group.ids, job_id)
        return texts[group.ends[index] : group.ends[index + 1]]

    def cold_fields(self, job_ids: Iterator[int]) -> Iterator[ColdField]:
        """Join the notes of these jobs into groups, and yield the field of each group."""
        while chunk := sorted(islice(job_ids, NOTES_PER_GROUP)):
            texts = {i: text for i in chunk if isinstance(text := self.by_job.get(i), bytes)}
            # The jobs of a batch may share one text, which then costs nothing.
            if sum({id(text): len(text) for text in texts.values()}.values()) >= GROUP_BYTES_MIN:
                ends = array("I", [*accumulate(map(len, texts.values()), initial=0)])
                group = NoteGroup(array("Q", [*texts]), ends, b"".join(texts.values()))
                self.by_job.update(dict.fromkeys(texts, group))
            for stored in dict.fromkeys(map(self.by_job.get, chunk)):
                if isinstance(stored, NoteGroup):
                    yield stored, "texts"

    def unshare(self) -> Iterator[int]:
        """Dissolve the groups that have removed notes, and yield the bytes that each step loads."""
        job_ids = [*self.by_job]
        for start in range(0, len(job_ids), NOTES_PER_GROUP):
            stored = map(self.by_job.get, job_ids[start : start + NOTES_PER_GROUP])
            for group in dict.fromkeys(each for each in stored if isinstance(each, NoteGroup)):
                kept = [job_id for job_id in group.ids if self.by_job.get(job_id) is group]
                if len(kept) < len(group.ids):
                    self.by_job.update({job_id: self._read(group, job_id) for job_id in kept})
                    self.warm.jobs.update(kept)
                    yield len(group.texts)
            yield 0

    def put(self, job_id: int, text: bytes) -> None:
        """Set a job's notes. An empty text removes them."""
        if text:
            self.by_job[job_id] = text
        else:
            self.by_job.pop(job_id, None)

    def put_all(self, job_ids: range, command: NoteJobs) -> Yielding[None]:
        """Set the notes of many new jobs from a command."""
        texts, text_numbers = (b"", *command.texts), command.places
        for start in range(0, min(len(job_ids), len(text_numbers)), JOBS_PER_YIELD):
            if start:
                yield
            chunk = zip(job_ids[start:], text_numbers[start : start + JOBS_PER_YIELD], strict=False)
            self.by_job.update(
                [(job_id, texts[text_number]) for job_id, text_number in chunk if text_number]
            )

    def take(self, job_id: int) -> bytes:
        """Remove and return a job's notes."""
        stored = self.by_job.pop(job_id, b"")
        return stored if isinstance(stored, bytes) else self._read(stored, job_id)

    def take_each(self, job_ids: Sequence[int]) -> list[bytes]:
        """Do `take` for each of these jobs."""
        pairs = zip(map(self.by_job.pop, job_ids, repeat(b"")), job_ids, strict=True)
        return [each if isinstance(each, bytes) else self._read(each, i) for each, i in pairs]

    def matching_ids(self, search: Search, before_id: int) -> Iterator[list[int]]:
        """Yield the matching job ids below `before_id` in descending order, in chunks that may be
        empty. The table may change between chunks."""
        by_job, fits = self.by_job, search.fits
        ids = sorted(by_job)  # fast, because the ids are almost sorted
        for end in range(bisect_left(ids, before_id), 0, -NOTES_PER_YIELD):
            chunk = ids[max(end - NOTES_PER_YIELD, 0) : end]
            texts = [*map(self.of, chunk)]
            if not search.may_fit(texts):
                yield []
                continue
            found = [i for i, text in zip(chunk, texts, strict=True) if fits(text)]
            yield found[::-1]

    def set_back(self, shift: ClockCorrection) -> None:
        """Do nothing, because notes have no timestamps."""

    def check(self) -> None:
        assert all(self.by_job.values()), "empty notes are stored"
