"""Tests that the site builds without a broken link or anchor, and has a complete reference."""

import os
import re
import runpy
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

import quorate
from cluster.api.http.errors import KINDS
from quorate.cli.command_line import COMMANDS
from quorate.node import Settings
from tests.nightly import first

ROOT = Path(__file__).parents[2]


def test_the_page_of_limits_is_current() -> None:
    """After you change a limit, run `python docs/tools/limits_page.py`."""
    generator = runpy.run_path(str(ROOT / "docs/tools/limits_page.py"))
    assert generator["PAGE"].read_text(encoding="utf-8") == generator["text"]()


def test_the_package_and_the_project_have_the_same_version() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    assert quorate.__version__ == project["version"]


def test_every_list_item_is_rendered_in_its_kind_of_list(monkeypatch: pytest.MonkeyPatch) -> None:
    """Python-Markdown has other rules for lists than GitHub, and can merge numbered steps."""
    pytest.importorskip("material", reason="install the dependency group `docs`")
    markdown = pytest.importorskip("markdown")
    config = pytest.importorskip("mkdocs.config").load_config(str(ROOT / "mkdocs.yml"))
    monkeypatch.setattr(sys, "path", [*sys.path])  # The hooks add to it.
    hooks = runpy.run_path(str(ROOT / "docs/tools/site_hooks.py"))
    wrong = []
    for page in sorted(ROOT.glob("docs/**/*.md")):
        text = page.read_text(encoding="utf-8")
        markers = re.findall(r"(?m)^ *([*-]|\d+\.) ", hooks["FENCED"].sub("", text))
        html = markdown.markdown(
            hooks["indent_lists"](text),
            extensions=config.markdown_extensions,
            extension_configs={"pymdownx.highlight": {"use_pygments": False}},
        )
        open_lists: list[str] = []
        rendered = []
        for tag in re.findall(r"<(/?[ou]l|li)\b", html):
            if tag == "li":
                rendered.append(open_lists[-1])
            elif tag.startswith("/"):
                open_lists.pop()
            else:
                open_lists.append(tag)
        if rendered != ["ul" if marker in "*-" else "ol" for marker in markers]:
            wrong.append(page.name)
    assert wrong == []


@pytest.mark.real
@pytest.mark.timeout(300)
@pytest.mark.parametrize("colours", first(1, ["false", "true"]))
def test_the_site_builds(tmp_path: Path, colours: str) -> None:
    pytest.importorskip("material", reason="install the dependency group `docs`")
    environment = {name: value for name, value in os.environ.items() if "QUORATE_" not in name}
    built = subprocess.run(
        [sys.executable, "-m", "mkdocs", "build", "--site-dir", tmp_path],
        cwd=ROOT,
        env={**environment, "DOCS_HIGHLIGHT": colours},
        capture_output=True,
        text=True,
        check=False,
    )
    assert built.returncode == 0, built.stderr  # The build is strict, so every warning fails it.

    def read(pattern: str) -> str:
        return "".join(path.read_text(encoding="utf-8") for path in tmp_path.glob(pattern))

    in_folders = [page.relative_to(ROOT / "docs") for page in ROOT.glob("docs/*/**/*.md")]
    for pages, form, names in (
        ("reference/cli.md", "## quorate {}\n", COMMANDS),
        ("reference/settings.md", "## `{}`", Settings.__struct_fields__),
        ("reference/errors.md", "| `{}` |", KINDS),
        ("reference/frames.md", "### `{}`", ("register", "done", "jobs", "ack")),
        ("reference/metrics.md", "| `{}` |", ("queue_depth", "quorate_worker_attempts_total")),
        ("reference/python/*/index.html", 'id="{}"', ("schedulertask", "clientjobslist")),
        ("llms.txt", "]({})", ["index.md", *in_folders]),
        ("search/search_index.json", "{}", ("Glossary", "payload_max_bytes")),
    ):
        text = read(pages)
        assert [name for name in names if form.format(name) not in text] == [], pages

    assert "stopWordFilter" not in read("search/search_index.json")  # It would drop `why`.
    assert not re.search(r'"location":"(changelog|understand)/', read("search/search_index.json"))

    html = read("**/*.html")
    assert re.findall(r'<(?:script|link|img)\b[^>]*(?:src|href)="(?:https?:)?//[^"]*', html) == []
    assert ">retry, release</text>" in read("use/jobs/index.html")
    assert 'class="mermaid"' not in html  # It would load a script from another host.
