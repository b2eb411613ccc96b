"""Tests the list of nightly parts, and the table of their results."""

from pathlib import Path

import pytest

from tests.lanes.nightly_parts import (
    RELEASE_PARTS,
    ROOT,
    Part,
    all_parts,
    chosen,
    in_shards,
    run_part,
    run_parts,
    table,
)

SEEDED = """
import pytest, time

@pytest.mark.nightly
@pytest.mark.parametrize("seed", [1, 2, 3, 4, 5, 9])
def test_seeded(seed):
    assert seed != 9

def test_hanging():
    time.sleep(600)
"""


def test_every_part_names_files_that_exist() -> None:
    words = [word.removeprefix("--ignore=") for part in all_parts() for word in part.arguments]
    assert [word for word in words if word.startswith("tests") and not (ROOT / word).exists()] == []


def test_a_name_selects_a_part_or_all_its_shards() -> None:
    names = [part.name for part in chosen(all_parts(), ["rig", "recovery-2"])]
    assert names == ["rig-1", "rig-2", "rig-3", "rig-4", "recovery-2"]
    with pytest.raises(ValueError, match="no part 'live'"):
        chosen(all_parts(), ["live"])


def test_a_release_is_checked_against_the_last_release() -> None:
    names = {part.name for part in chosen(all_parts(), RELEASE_PARTS)}
    assert {"upgrade", "released-programs", "released-tests-1"} <= names


@pytest.mark.real
def test_the_year_has_ended_before_other_parts_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ended: list[str] = []

    def run(part: Part, folder: Path) -> bool:
        follows_year = "year" in ended
        ended.append(part.name)
        return follows_year

    monkeypatch.setattr("tests.lanes.nightly_parts.run_part", run)
    parts = chosen(all_parts(), ["rig", "year"])
    first, *others = run_parts(parts, tmp_path, jobs=3)
    assert (first, set(others)) == (False, {True})


@pytest.fixture
def sample(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.setenv("PYTEST_PLUGINS", "pytest_timeout,tests.lanes.results,tests.lanes.shards")
    (tmp_path / "test_sample.py").write_text(SEEDED)
    return str(tmp_path / "test_sample.py")


@pytest.mark.real
def test_the_table_shows_the_result_and_the_seeds_of_each_part(sample: str, tmp_path: Path) -> None:
    outcomes = [run_part(part, tmp_path) for part in in_shards(2, Part("few", [sample]))]
    _, first, second, failed = [line.split() for line in table(outcomes).splitlines()]
    del first[2], second[2]  # the durations
    assert first == ["few-1", "passed", "3", "0", "0", "1-3"]
    assert second == ["few-2", "FAILED", "2", "1", "0", "4-5,", "9"]
    assert failed[-1].endswith("test_seeded[9]")


@pytest.mark.real
def test_a_part_that_takes_too_long_is_stopped(sample: str, tmp_path: Path) -> None:
    assert run_part(Part("hang", [sample], "not nightly"), tmp_path, 1).verdict == "TOO SLOW"
