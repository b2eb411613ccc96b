"""Tests which changes of files restart the workers of `--reload`."""

import time
from pathlib import Path

import pytest

from quorate.utils.source_change_detection import SourceWatcher

pytestmark = pytest.mark.real


@pytest.fixture
def sources(tmp_path: Path) -> SourceWatcher:
    for folder in ("shop", ".venv", "node_modules"):
        (tmp_path / folder).mkdir()
    (tmp_path / "shop/tasks.py").write_text("one")
    (tmp_path / "shop/loop").symlink_to(tmp_path)
    (tmp_path / "dangling").symlink_to(tmp_path / "gone")
    return SourceWatcher(tmp_path)


def next_change(sources: SourceWatcher) -> str:
    deadline_s = time.monotonic() + 30
    while (path := sources.changed()) is None:
        assert time.monotonic() < deadline_s
    return path


def test_only_the_projects_python_files_count(sources: SourceWatcher, tmp_path: Path) -> None:
    assert sources.changed() is None
    for name in (".venv/a.py", "node_modules/a.py", "notes.txt", "shop/notes.txt"):
        (tmp_path / name).write_text("")
    (tmp_path / "shop/tasks.py").write_text("two")
    assert next_change(sources) == "shop/tasks.py"


def test_a_removed_file_counts(sources: SourceWatcher, tmp_path: Path) -> None:
    (tmp_path / "shop/tasks.py").unlink()
    assert next_change(sources) == "shop/tasks.py"


def test_a_package_that_is_moved_in_counts_and_is_watched(
    sources: SourceWatcher, tmp_path: Path
) -> None:
    (tmp_path / ".venv/billing").mkdir()
    (tmp_path / ".venv/billing/tasks.py").write_text("")
    (tmp_path / ".venv/billing").rename(tmp_path / "billing")
    assert next_change(sources) == "billing/tasks.py"
    (tmp_path / "billing/models.py").write_text("")
    assert next_change(sources) == "billing/models.py"


@pytest.mark.parametrize("is_link_new", [False, True])
def test_the_target_of_a_linked_file_counts(tmp_path: Path, is_link_new: bool) -> None:
    project = tmp_path / "project"
    project.mkdir()
    (tmp_path / "shared.py").write_text("one")
    sources = SourceWatcher(project)
    (project / "linked.py").symlink_to("../shared.py")
    if is_link_new:
        assert next_change(sources) == "linked.py"
    else:
        sources = SourceWatcher(project)
    (tmp_path / "a_neighbour.py").write_text("one")
    (tmp_path / "shared.py").write_text("two")
    assert next_change(sources) == "linked.py"
