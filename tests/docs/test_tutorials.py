"""The tutorials work as they are written."""

from pathlib import Path

import pytest

from tests.docs.tutorial_reader import follow

pytestmark = [pytest.mark.counts_work, pytest.mark.real, pytest.mark.timeout(240)]


def test_the_tutorial(tmp_path: Path) -> None:
    follow("docs/start/tutorial.md", tmp_path)
    assert (tmp_path / "ledger.txt").read_text() == "charged 42\nshipped 42\n"


def test_a_single_node_is_restored_and_grows_to_three(tmp_path: Path) -> None:
    follow("docs/run/single-node.md", tmp_path)
