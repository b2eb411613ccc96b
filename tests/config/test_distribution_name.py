"""The name `quorate` on PyPI belongs to another project, so no file may fetch it."""

import re
import tomllib
from collections.abc import Iterator
from pathlib import Path

import pytest

from cluster.startup.consensus_settings import release

ROOT = Path(__file__).parents[2]
FOLDERS = (".ci", ".github", "bench", "chaos", "cluster", "config", "docs", "examples", "quorate")
NAME = r"(?<![\w./-])quorate"
INSTALLER = r"\b(?:(?:pip3?|pipx|uv tool) (?:install|download|run)|(?:uv|poetry|pdm) add|uvx)"
FETCH = re.compile(
    rf"{NAME}\[[a-z{{]"  # with an extra
    rf"|{NAME}(?:[=~><]=| [=~><]= ?)\d"  # with a version
    rf"|{INSTALLER}(?: [\w'\"=./-]+)*? ['\"]?quorate(?![\w./-])"
    r"|pypi\.org/project/quorate(?![\w-])"
)


def texts() -> Iterator[tuple[Path, str]]:
    paths = [*ROOT.iterdir()]
    for folder in FOLDERS:
        paths += (ROOT / folder).rglob("*")
    for path in paths:
        if path.is_file() and not {"__pycache__", "node_modules"} & {*path.parts}:
            yield path.relative_to(ROOT), path.read_text(encoding="utf-8", errors="replace")


def test_no_file_fetches_quorate_from_an_index() -> None:
    found = [
        f"{path}: {line}"
        for path, text in texts()
        for line in text.splitlines()
        if "quorate" in line and FETCH.search(line)
    ]
    assert found == []


@pytest.mark.parametrize(
    ("line", "is_fetch"),
    [
        ("pip install quorate", True),
        ("pip install --upgrade s3fs 'quorate'", True),
        ("install quorate[secrets] on every node", True),
        ("pip install 'quorate[{extra}]'", True),
        ("uvx quorate mcp", True),
        ('dependencies = ["quorate>=0.7"]', True),
        ("pip install 'quorate-scheduler[tables]'", False),
        ("pip install '/path/to/quorate[tables]'", False),
        ("pip uninstall quorate", False),
        ("helm install quorate config/helm/quorate", False),
    ],
)
def test_a_fetch_is_recognised(line: str, is_fetch: bool) -> None:
    assert bool(FETCH.search(line)) == is_fetch


def test_a_node_finds_its_version_under_the_name_of_the_distribution(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    name = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]["name"]
    for package, version in (("quorate", "0.1.1"), (name, "9.8.7")):
        folder = tmp_path / f"{package.replace('-', '_')}-{version}.dist-info"
        folder.mkdir()
        (folder / "METADATA").write_text(f"Name: {package}\nVersion: {version}\n")
    monkeypatch.syspath_prepend(tmp_path)
    assert release.__wrapped__() == "9.8.7"
