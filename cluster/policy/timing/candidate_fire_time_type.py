"""Defines `FireCandidate`, a candidate fire time that a schedule's trigger produces. Later filters
keep a hit or mark it as omitted."""

from collections.abc import Iterable, Iterator
from datetime import UTC, datetime
from heapq import merge
from typing import NamedTuple

from msgspec import Struct


class TimingNote(Struct, frozen=True, gc=False):
    """Explains why an occurrence was moved, or is at an unexpected time."""

    code: str  # "gap", "repeated", "holiday", "deferred", "jitter"
    text: str


class FireCandidate(NamedTuple):
    """A candidate instant. `reason` is empty if it runs, and otherwise says why it is omitted."""

    at_ms: int
    notes: tuple[TimingNote, ...] = ()
    reason: str = ""
    text: str = ""


def merge_candidates(streams: Iterable[Iterator[FireCandidate]]) -> Iterator[FireCandidate]:
    """Merge sorted streams of hits. Hits at one instant become one, which runs if any of them
    does."""
    pending: FireCandidate | None = None
    for hit in merge(*streams, key=_at):
        if pending is None:
            pending = hit
        elif pending.at_ms != hit.at_ms:
            yield pending
            pending = hit
        else:
            pending = _combine_hits(pending, hit)
    if pending is not None:
        yield pending


def clock_text(local_s: int) -> str:
    timestamp = datetime.fromtimestamp(local_s, UTC)
    return timestamp.strftime("%H:%M:%S" if timestamp.second else "%H:%M")


def day_text(local_s: int) -> str:
    return datetime.fromtimestamp(local_s, UTC).strftime("%Y-%m-%d")


def _at(hit: FireCandidate) -> int:
    return hit.at_ms


def _combine_hits(one: FireCandidate, other: FireCandidate) -> FireCandidate:
    if one.reason or other.reason:
        return other if one.reason else one
    notes = (*one.notes, *(note for note in other.notes if note not in one.notes))
    return one._replace(notes=notes)
