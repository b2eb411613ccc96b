"""Tests which changes of files restart the workers of `--reload`."""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import watchfiles

from quorate.utils import source_change_detection
from quorate.utils.source_change_detection import SourceWatcher

pytestmark = pytest.mark.real


@pytest.fixture(params=["events", "no watches left"])
def sources(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> SourceWatcher:
    watch = watchfiles.watch

    def watch_only_by_polling(*paths: Path, **options: Any) -> Iterator[object]:
        if not options.get("force_polling"):
            raise OSError("OS file watch limit reached")
        yield from watch(*paths, **options)

    if request.param == "no watches left":
        monkeypatch.setattr(watchfiles, "watch", watch_only_by_polling)
        monkeypatch.setattr(source_change_detection, "POLL_MS", 20)
    for folder in ("shop", ".venv", "node_modules"):
        (tmp_path / folder).mkdir()
    (tmp_path / "shop/tasks.py").write_text("one")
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
    time.sleep(1.1)  # Polling compares whole seconds.
    (tmp_path / "shop/log.txt").write_text("")
    (tmp_path / "shop/tasks.py").write_text("two")
    assert next_change(sources) == "shop/tasks.py"


def test_a_removed_file_counts(sources: SourceWatcher, tmp_path: Path) -> None:
    (tmp_path / "shop/tasks.py").unlink()
    assert next_change(sources) == "shop/tasks.py"


def test_a_package_that_is_moved_in_counts(sources: SourceWatcher, tmp_path: Path) -> None:
    (tmp_path / ".venv/billing").mkdir()
    (tmp_path / ".venv/billing/tasks.py").write_text("")
    (tmp_path / ".venv/billing").rename(tmp_path / "billing")
    assert next_change(sources) == "billing/tasks.py"
