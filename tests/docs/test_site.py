"""The site builds without a broken link or anchor, and its reference is complete."""

from __future__ import annotations

import os
import re
import runpy
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

import quorate
from cluster.api.errors import KINDS
from quorate.cli.command_line import COMMANDS
from quorate.node import Settings

ROOT = Path(__file__).parents[2]


def test_the_page_of_limits_is_current() -> None:
    """After you change a limit, run `python docs/tools/limits_page.py`."""
    generator = runpy.run_path(str(ROOT / "docs/tools/limits_page.py"))
    assert generator["PAGE"].read_text(encoding="utf-8") == generator["text"]()


def test_the_package_and_the_project_have_the_same_version() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    assert quorate.__version__ == project["version"]


@pytest.mark.e2e
@pytest.mark.timeout(300)
def test_the_site_builds(tmp_path: Path) -> None:
    for package in ("material", "mkdocstrings"):
        pytest.importorskip(package, reason="install the dependency group `docs`")
    environment = {name: value for name, value in os.environ.items() if "QUORATE_" not in name}
    built = subprocess.run(
        [sys.executable, "-m", "mkdocs", "build", "--site-dir", tmp_path],
        cwd=ROOT,
        env={**environment, "DOCS_LINE_LENGTH": "100000"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert built.returncode == 0, built.stderr  # The build is strict, so every warning fails it.

    def read(pattern: str) -> str:
        return "".join(path.read_text(encoding="utf-8") for path in tmp_path.glob(pattern))

    public = [name for name in quorate.__all__ if not name.startswith("_")]
    for pages, form, names in (
        ("reference/python/*.md", "## `{}", public),
        ("reference/cli.md", "## quorate {}\n", COMMANDS),
        ("reference/settings.md", "## `{}`", Settings.__struct_fields__),
        ("reference/errors.md", "| `{}` |", KINDS),
        ("reference/frames.md", "### `{}`", ("register", "done", "jobs", "ack")),
        ("reference/metrics.md", "| `{}` |", ("queue_depth", "quorate_worker_attempts_total")),
        ("reference/python/*/index.html", '.{}"', ("Scheduler.task", "Context.run", "Jobs.list")),
        ("llms.txt", "]({})", [p.relative_to(ROOT / "docs") for p in ROOT.glob("docs/**/*.md")]),
        ("search/search_index.json", "{}", ("Glossary", "payload_max_bytes")),
    ):
        text = read(pages)
        assert [name for name in names if form.format(name) not in text] == [], pages

    html = read("**/*.html")
    assert re.findall(r'<(?:script|link|img)\b[^>]*(?:src|href)="(?:https?:)?//[^"]*', html) == []
    assert 'class="mermaid"' not in html  # It would load a script from another host.
