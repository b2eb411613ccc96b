"""Tests which files a selection does not even import."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from tests.lanes import plugin, shards


@pytest.mark.parametrize(
    ("markers", "selection", "is_ignored"),
    [
        ("pytest.mark.nightly", "not real and not nightly", True),
        ("[\n    pytest.mark.timeout(9),\n    pytest.mark.real,\n]", "not real and nightly", True),
        ("pytest.mark.nightly", "not real and nightly", False),
        ("pytest.mark.nightly", "", False),
        ("pytest.mark.nightly", "real or not nightly", False),
        ("pytest.mark.nightly", "not oracle and not (real and not nightly)", False),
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


@pytest.mark.parametrize("count", [1, 2, 4, 7])
def test_each_file_is_in_exactly_one_part(count: int) -> None:
    def is_imported(file: Path, number: int) -> bool:
        config: Any = SimpleNamespace(getoption=lambda name: f"{number}/{count}")
        return not shards.pytest_ignore_collect(file, config)

    for file in Path(__file__).parent.glob("test_*.py"):
        assert sum(is_imported(file, number) for number in range(1, count + 1)) == 1
