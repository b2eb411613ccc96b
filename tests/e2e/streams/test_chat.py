"""Tests that a job's live output reaches every reader once, although the leader is killed."""

from pathlib import Path

import pytest

from chaos.live.chat import play

pytestmark = [pytest.mark.counts_work, pytest.mark.real]


async def test_every_reader_gets_every_word_once_while_the_leader_is_killed(tmp_path: Path) -> None:
    assert await play(8, 300, 2.0, 1, tmp_path) == []
