"""Tests which files are not even imported, because `-m` excludes all their tests."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from tests.lanes import plugin


@pytest.mark.parametrize(
    ("markers", "selection", "is_ignored"),
    [
        ("pytest.mark.slow", "not real and not slow", True),
        ("[\n    pytest.mark.timeout(9),\n    pytest.mark.real,\n]", "not real and slow", True),
        ("pytest.mark.slow", "not real and slow", False),
        ("pytest.mark.slow", "", False),
        ("pytest.mark.slow", "real or not slow", False),
        ("pytest.mark.slow", "not nightly and not (real and not slow)", False),
        ("pytest.mark.counts_work\n\n@pytest.mark.real", "not real", False),
    ],
)
def test_a_file_is_ignored_only_if_all_its_tests_are_excluded(
    tmp_path: Path, markers: str, selection: str, is_ignored: bool
) -> None:
    file = tmp_path / "test_sample.py"
    file.write_text(f"import pytest\n\npytestmark = {markers}\n")
    config: Any = SimpleNamespace(option=SimpleNamespace(markexpr=selection))
    assert bool(plugin.pytest_ignore_collect(file, config)) == is_ignored
