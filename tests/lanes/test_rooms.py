"""Tests that `make room` selects tests by their folders, and that tests/README.md maps them."""

import re
import subprocess
from pathlib import Path

import pytest

from tests.lanes.rooms import (
    BROWSER_TEST,
    SUBJECTS_IN_BROWSER,
    TESTS,
    folders_of,
    folders_with_tests,
)

FILES = (
    "machine/locks/test_waiters.py",
    "machine/jobs/test_blocks.py",
    "machine/jobs/test_locks.py",
    "machine/clocks/test_guard.py",
    "machine/golden/make.py",
    "services/locks/long/test_waits.py",
    "compare/programs/locks/bank.py",
    "javascript/node_modules/locks/test_vendored.py",
)


@pytest.fixture
def root(tmp_path: Path) -> Path:
    for name in FILES:
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()
    return tmp_path


def test_a_subject_selects_the_folders_with_exactly_its_name(root: Path) -> None:
    assert folders_of("locks", root) == [root / "machine/locks", root / "services/locks"]
    assert folders_of("services", root) == [root / "services"]


@pytest.mark.parametrize("subject", ["", "lock", "blocks", "*", "golden"])
def test_an_unknown_subject_gets_the_list_of_subjects(root: Path, subject: str) -> None:
    with pytest.raises(ValueError, match=r": clocks, jobs, locks\.$"):
        folders_of(subject, root)


def make_room(*variables: str) -> subprocess.CompletedProcess[str]:
    """Runs the target without its installation, and with `echo` in the place of pytest."""
    command = [
        "make",
        "--no-print-directory",
        "--old-file=setup",
        "room",
        "PYTEST=echo",
        *variables,
    ]
    return subprocess.run(command, cwd=TESTS.parent, capture_output=True, text=True, check=False)


@pytest.mark.real
def test_make_passes_those_folders_to_pytest() -> None:
    selected = re.findall(r"tests/\S+", make_room("ROOM=locks").stdout)
    assert {"tests/machine/locks", "tests/quorate/locks", "tests/services/locks"} <= {*selected}
    assert {Path(each).name for each in selected} == {"locks"}


@pytest.mark.real
def test_make_includes_the_real_and_the_browser_tests_of_the_subject() -> None:
    command = make_room("ROOM=templates").stdout
    assert "tests/api/dashboard/test_templates_in_browser.py" in command
    assert "not real" not in command


def test_every_browser_test_belongs_to_a_subject_that_exists() -> None:
    listed = {TESTS / BROWSER_TEST.format(name) for name in SUBJECTS_IN_BROWSER}
    assert listed == set(TESTS.glob(BROWSER_TEST.format("*")))
    named = {subject for subjects in SUBJECTS_IN_BROWSER.values() for subject in subjects}
    assert named <= {folder.name for folder in folders_with_tests(TESTS)}


@pytest.mark.real
def test_make_runs_nothing_without_a_subject() -> None:
    ended = make_room()
    assert (ended.returncode, ended.stdout) == (2, "")
    assert "ROOM is missing." in ended.stderr


def test_the_readme_names_exactly_the_top_level_folders() -> None:
    named = re.findall(r"`(\w+)/`", (TESTS / "README.md").read_text(encoding="utf-8"))
    folders = {each.name for each in TESTS.iterdir() if any(each.glob("**/*.py"))}
    assert {*named} == folders


def test_every_test_file_lies_in_a_folder() -> None:
    assert [file.name for file in TESTS.glob("test_*.py")] == []
