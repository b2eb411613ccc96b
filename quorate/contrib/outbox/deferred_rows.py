"""Sets aside the outbox rows that the relay cannot submit yet, so that they do not block later
rows.

The column `batch` holds the state of a row. It is indexed together with `id`:

    ''                      not examined yet
    '<relay>.<number>'      claimed; the name of a relay is hexadecimal
    'refused'               refused by the cluster
    'refused.<key>'         refused, and later jobs of its key wait for it
    'serial.<key>'          waiting for an earlier job of its key
    'wait.<queue>.<key>'    waiting in the lane of its queue; <key> is empty for a job without one

<key> and <queue> are digests. The names sort in this order, so each state is a range of the index.
Relays of earlier releases ignore everything that sorts after 'refused'.
"""

from __future__ import annotations

import re
import time
from hashlib import blake2b
from typing import Any, NamedTuple

import msgspec

from .table import REFUSED

HOLDING, SERIAL, WAITING = f"{REFUSED}.", "serial.", "wait."
QUEUE_DIGEST_BYTES, KEY_DIGEST_BYTES = 8, 12
LANE_CHARACTERS = len(WAITING) + 2 * QUEUE_DIGEST_BYTES + 1
KEY_FIELD = '"unique_key"'
# With the other values of `on_conflict`, a second job of a key is only a duplicate of the first.
ORDERED = ("replace", "after", "in_order", "in_strict_order")
PAUSE_MIN_SECONDS, PAUSE_MAX_SECONDS = 0.02, 1.0
# A lane that is slow to be refused rests this many times longer, to leave time for other queues.
PAUSE_PER_ATTEMPT, SLOW_PAUSE_MAX_SECONDS = 5, 15.0


class _Fields(msgspec.Struct):
    name: Any = None
    queue: Any = "default"
    unique_key: Any = None
    on_conflict: Any = None


_decode = msgspec.json.Decoder(_Fields).decode


class Route(NamedTuple):
    """The fields of a job that decide what it waits for. `key` is a digest of the task's name and
    the unique key, or empty."""

    queue: str
    key: str
    is_ordered: bool

    @property
    def lane(self) -> str:
        """The common prefix of `batch` for all rows that wait for this queue."""
        return f"{WAITING}{_digest(self.queue, QUEUE_DIGEST_BYTES)}."

    @property
    def refused(self) -> str:
        """The value of `batch` after the cluster has refused the job."""
        return HOLDING + self.key if self.key and self.is_ordered else REFUSED


def route_of(job: str) -> Route:
    """Returns the route of a job's JSON. An invalid job gets no key, and the cluster will refuse
    it."""
    try:
        fields = _decode(job)
    except (msgspec.MsgspecError, ValueError, RecursionError):
        fields = _Fields()
    key = ""
    if fields.unique_key is not None:
        key = _digest(f"{fields.name}\0{fields.unique_key}", KEY_DIGEST_BYTES)
    return Route(str(fields.queue), key, fields.on_conflict in ORDERED)


def _digest(text: str, size: int) -> str:
    return blake2b(text.encode(), digest_size=size).hexdigest()


def is_lane(name: str) -> bool:
    """Returns whether the name is a valid lane. Names from the table are put into SQL
    statements."""
    return re.fullmatch(rf"{re.escape(WAITING)}[0-9a-f]+\.", name) is not None


def end_of(prefix: str) -> str:
    """Returns the first name that sorts after all names with this prefix, which ends in a dot."""
    return f"{prefix[:-1]}/"


def starts_with(prefix: str) -> str:
    """Returns an SQL prefix condition on `batch` that can use the index."""
    return f"batch >= '{prefix}' AND batch < '{end_of(prefix)}'"


class Lane:
    """One relay's retry backoff for one queue. The batch size halves with each refusal and doubles
    with each success. When even a single job is refused, the relay pauses this lane."""

    def __init__(self, rows_max: int = 1) -> None:
        self.rows_max = rows_max
        self.due_at = 0.0
        self._pause_seconds = 0.0

    def accepted(self, rows_max: int) -> None:
        self.rows_max = min(self.rows_max * 2, rows_max)
        self.due_at, self._pause_seconds = time.monotonic(), 0.0

    def refused(self, rows: int, attempt_seconds: float) -> None:
        is_slow = attempt_seconds > PAUSE_MAX_SECONDS
        self.rows_max = 1 if is_slow else max(1, rows // 2)
        self.due_at = time.monotonic()
        if rows == 1 or is_slow:
            self.pause(attempt_seconds)

    def pause(self, attempt_seconds: float = 0.0) -> None:
        longer = max(self._pause_seconds * 2, PAUSE_MIN_SECONDS)
        self._pause_seconds = min(longer, PAUSE_MAX_SECONDS)
        fair_seconds = min(attempt_seconds * PAUSE_PER_ATTEMPT, SLOW_PAUSE_MAX_SECONDS)
        self.due_at = time.monotonic() + max(self._pause_seconds, fair_seconds)
