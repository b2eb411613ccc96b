"""Tests the stream of applied log entries that a rehearsal replays outside the cluster."""

import struct
from collections.abc import Callable
from typing import Any, cast

import pytest

from cluster.actors.maintenance import log_streaming_for_rehearsals
from cluster.actors.maintenance.log_streaming_for_rehearsals import LogFeed, LogGoneError
from cluster.raft_state import RaftState
from quorate.wire.archived_log_format import (
    MAGIC,
    LogStreamParser,
    encode_record,
    encode_sync_marker,
)


class Raft:
    """Entries 1 to 3 were applied, of which the first is no longer in memory."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.applied_index, self.consensus = 3, None
        self.listeners: list[Callable[..., None]] = []
        self.on_entry = self.on_restored = self.listeners.append
        known = [(2, b"two"), (3, b"three")]
        monkeypatch.setattr(
            log_streaming_for_rehearsals,
            "applied_entries",
            lambda _, after: known[after - 1 :] if after else None,
        )

    async def between_entries(self) -> None:
        """Returns immediately, because no entry is ever partly applied here."""

    def forget(self, *listeners: Callable[..., None]) -> None:
        for each in listeners:
            self.listeners.remove(each)


def feed_of(raft: Raft, after: int) -> LogFeed:
    return LogFeed(cast(RaftState, raft), after)


async def test_past_entries_come_first_and_without_digests(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    raft = Raft(monkeypatch)
    with feed_of(raft, 2) as feed:
        raft.listeners[0](4, 17, b"four")
        raft.applied_index = 5  # an election
        told = encode_record(3, 0, b"three") + encode_record(4, 17, b"four") + encode_sync_marker(5)
        assert await feed.take(60) == told
        assert await feed.take(0) == encode_sync_marker(5)
    assert not raft.listeners
    assert [*LogStreamParser().feed(MAGIC + told)] == [3, 4, 5]


async def test_a_slow_reader_is_cut_off(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_streaming_for_rehearsals, "WAITING_BYTES_MAX", 50)
    raft = Raft(monkeypatch)
    with feed_of(raft, 3) as feed:
        raft.listeners[0](4, 17, bytes(20))
        assert not feed.is_cut_off
        raft.listeners[0](5, 17, bytes(20))
        assert feed.is_cut_off
        assert await feed.take(60) == b""


def test_compacted_entries_cannot_be_streamed(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(LogGoneError):
        feed_of(Raft(monkeypatch), 0)


def test_the_parser_accepts_a_stream_split_at_any_byte() -> None:
    told, reached, found = (
        MAGIC + encode_record(1, 2, b"one") + encode_sync_marker(3),
        LogStreamParser(),
        list[Any](),
    )
    for byte in struct.unpack(f"{len(told)}c", told):
        found += reached.feed(byte)
    assert found == [1, 3]
    with pytest.raises(ValueError, match="not a stream of Raft log entries"):
        next(LogStreamParser().feed(b"<html></html>"))
