"""What others may see of a running node without being able to change anything.

Apart from the public interface, because nothing that decides anything may depend on it.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple, SupportsBytes

from cluster.scratch import Spilled

from .consensus import Consensus
from .members.members import NOBODY, MemberList
from .replication.applier import COMMAND


@dataclass(frozen=True)
class Health:
    """What keeps a member from doing its part. `disk_silent_ms`: for how long the journal's disk
    has owed an answer. `snapshot_is_arriving`: the log here was so far behind that the leader began
    to send the whole state."""

    disk_is_full: bool = False
    disk_silent_ms: int = 0
    disk_stall_ms: int = 0  # from which silence on a leader counts its disk as hung
    snapshot_is_arriving: bool = False


def health_of(consensus: Consensus) -> Health:
    core, receiver = consensus._core, consensus._receiver
    if core is None:
        return Health()
    return Health(
        core.counters.disk_full,
        round(core.disk_watch.silent_s() * 1000),
        core.config.disk_stall_ms,
        receiver is not None and receiver.is_receiving,
    )


def applied_members(consensus: Consensus) -> MemberList:
    """The configuration as of what this node has applied: committed, but perhaps an old one."""
    core = consensus._core
    return core.roster.at(core.engine.applied_index) if core is not None else NOBODY


def applied_entries(consensus: Consensus, after: int) -> list[tuple[int, SupportsBytes]] | None:
    """What the machine was given behind the entry `after`, by index; None if the log no longer has
    that. Elections and changes of members have an index, too, and are left out. `bytes()` of an
    entry may read from disk."""
    core, journal = consensus._core, consensus._journal
    if core is None or journal is None or not journal.first_index <= after:
        return None
    count = core.engine.applied_index - after
    entries = journal.held_entries(after + 1, journal.log_bytes, count) if count > 0 else []
    return [
        (index, _Applied(command))
        for command, index, _ in entries
        if isinstance(command, Spilled) or command[:1] == COMMAND
    ]


class _Applied(NamedTuple):
    command: bytes | Spilled

    def __bytes__(self) -> bytes:
        return bytes(self.command)[1:]


def observe_timer(consensus: Consensus, listener: Callable[[float], None]) -> None:
    """`listener(due_at)` each time the one timer of this node fires, which it does many times a
    second, idle or not; `due_at`, on the monotonic clock, is when it should have."""
    consensus._ticker.on_due = listener
