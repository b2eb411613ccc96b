"""Tests the messages of `wait_voting` while a new node is not yet a voter."""

from __future__ import annotations

from typing import Any

import pytest

from quorate.clients.resources import members
from quorate.clients.resources.members import Members
from quorate.clients.response_types import MemberView
from quorate.errors import NotCaughtUp


class Told(Members):
    """A fake `Members` API that lists one joining member with the given fields."""

    def __init__(self, **said: Any) -> None:
        self.said = MemberView(id="n4:7001", standing="joining", **said)

    async def list(self, **which: Any) -> list[MemberView]:
        return [self.said]


async def test_a_full_disk_is_named_at_once() -> None:
    with pytest.raises(NotCaughtUp, match="its disk is full: free space there"):
        await Told(connected=True, disk_full=True).wait_voting("n4:7001", 60)


async def test_a_node_that_is_not_running_is_reported_before_the_timeout(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(members, "SILENT_S", 0.0)
    told: list[str] = []
    with pytest.raises(NotCaughtUp, match="check that it was started"):
        await Told().wait_voting("n4:7001", 0.2, on_silence=told.append)
    (text,) = told
    assert "check its output for the reason" in text
