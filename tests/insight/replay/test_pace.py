"""How far the log has been looked through."""

import io
import sys

import pytest
from past_rig import limited

from cluster.insight.replay import recorded_log as pace
from cluster.machine.commands import Batch, encode_batch


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


def test_a_terminal_sees_how_far_the_log_is(monkeypatch: pytest.MonkeyPatch) -> None:
    entry = encode_batch(Batch(1, 1_797_984_000_000, [limited("ann", 5)]))
    monkeypatch.setattr(pace, "PROGRESS_INTERVAL_S", -1)
    for stream in (Terminal(), io.StringIO()):
        monkeypatch.setattr(sys, "stderr", stream)
        assert [*pace.with_progress(iter([(4711, None, entry)]))] == [(4711, None, entry)]
        first, *rest = stream.getvalue().split("\r")[1:] or [""]
        assert first == ("log entry 4,711, of 2026-12-23T00:00:00.000Z" if rest else "")
        assert [each.strip() for each in rest] == ["", ""] * stream.isatty()
