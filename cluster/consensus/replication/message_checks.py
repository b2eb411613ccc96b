"""Detects Raft messages that contradict themselves, so that they can be dropped.

The decoder checks types and ranges, and Raft assumes that members do not lie. These checks only
keep a bug in one member from causing irreversible harm, especially a term so high that no election
could follow it.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from cluster.consensus.network.message_format import (
    Append,
    Message,
    PreVote,
    RequestVote,
    SnapshotChunk,
)

# This allows several elections per second for longer than any node could be offline. A faulty node
# could still leap this far a billion times before terms run out. The limit also keeps
# generations apart, so it must stay below half of `TERMS_PER_GENERATION`.
TERM_LEAP_MAX = 1 << 32


def implausibility_of(message: Message, blob_bytes: int, own_term: int) -> str:
    """Return the counter name for an impossible message, or "" if the message is plausible."""
    if getattr(message, "term", 0) > own_term + TERM_LEAP_MAX:
        return "absurd_term"
    contradicts = CONTRADICTIONS.get(type(message))
    return "absurd_message" if contradicts and contradicts(message, blob_bytes) else ""


def _append(message: Append, blob_bytes: int) -> bool:
    return message.prev_term > message.term or bool(blob_bytes) != bool(message.count)


def _campaign(message: RequestVote | PreVote, blob_bytes: int) -> bool:
    return message.last_term > message.term


def _chunk(message: SnapshotChunk, blob_bytes: int) -> bool:
    return message.index_term > message.term or message.offset + blob_bytes > message.size


CONTRADICTIONS: dict[type[Message], Callable[[Any, int], bool]] = {
    Append: _append,
    RequestVote: _campaign,
    PreVote: _campaign,
    SnapshotChunk: _chunk,
}
