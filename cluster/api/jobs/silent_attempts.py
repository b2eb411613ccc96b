"""Tells attempts that sent no stream chunks from attempts whose chunks may be lost.

Chunks are not replicated, so a leader knows that an attempt was silent only if it has witnessed the
attempt. It has if the attempt started under this leader, or if the worker reported the end to this
leader, because a worker first resends its chunks.
"""

from __future__ import annotations

from cluster.actors.workers.stream_chunks import StreamBuffers
from cluster.machine.jobs import lifecycle
from cluster.machine.views import JobView

UNREPORTED_OUTCOMES = ("lost", "timeout")


def last_ended_attempt(view: JobView) -> int:
    return view.attempt - 1 if view.state == lifecycle.RUNNING else view.attempt


class SilentAttempts:
    """What the leader knows about the attempts of one job, for a reader that connects now."""

    def __init__(self, streams: StreamBuffers, view: JobView) -> None:
        self._streams = streams
        self._first_unfinished = last_ended_attempt(view) + 1

    def are_silent(self, view: JobView, attempts: range) -> bool:
        """Returns whether these attempts, which have no buffered chunks, certainly sent none."""
        streams = self._streams
        counts = streams.chunk_counts_of(view.id)
        if any(count for attempt, count in counts.items() if attempt in attempts):
            return False
        is_old = attempts.start < self._first_unfinished
        if is_old and streams.may_have_dropped(view.id, attempts.start):
            return False
        return attempts.start >= self._first_witnessed(view)

    def _first_witnessed(self, view: JobView) -> int:
        streams = self._streams
        if streams.has_seen_submission(view.id, view.created_ms):
            return 1
        witnessed = [self._first_unfinished]
        reported_ms = view.finished_ms if view.state == lifecycle.COMPLETED else 0
        if streams.is_after_election(max(view.started_ms, reported_ms)):
            witnessed.append(view.attempt)
        buffer = streams.stream_of(view.id, view.worker_id, view.attempt)
        if buffer is not None and buffer.last_attempt:
            witnessed.append(buffer.first_attempt_from(1))
        for each in view.attempts or ():
            if not streams.is_after_election(each.ended_ms):
                continue
            is_inherited = not streams.is_after_election(each.started_ms)
            if is_inherited and each.outcome in UNREPORTED_OUTCOMES:
                return each.number + 1
            witnessed.append(each.number)
        return min(witnessed)
