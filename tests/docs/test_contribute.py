"""Tests that the files and lines in the recipe of `contribute.md` add a working resource type."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from cluster.machine.commands import TAGS

ROOT = Path(__file__).parents[2]
PAGE = (ROOT / "docs/understand/contribute.md").read_text(encoding="utf-8")
RESOURCE_TYPE = Path(__file__).with_name("resource_type")
FILE = re.compile(r"\[`(\S+)`\]\(\.\./\.\./tests/docs/resource_type/\1(?:/__init__\.py)?\)")
LINE = re.compile(r"^\| `(\S+\.py)` \| `(.+)` \|$", re.MULTILINE)
# Maps the start of each line in the page to the source line before which it is inserted.
PLACES = {
    "from cluster": "from cluster.machine.stored.splits",
    "SNIPPET_TYPE,": "    CLUSTER_TYPE,",
    "from .": "from .resources.workers",
    "snippets:": "    secrets: Secrets",
    '"snippets":': '    "tls": ',
}
USE = """
import asyncio, sys
from pathlib import Path
from quorate import Client
from quorate.cli import main
from quorate.errors import NotFound
from quorate.testing import local_node

async def use(folder):
    async with local_node(folder) as url, Client(url) as client:
        for name in ("b", "a"):
            stored = await client.snippets.set(name, "Dear Ann")
            assert (stored.name, stored.text) == (name, "Dear Ann") and stored.changed_at
        assert (await client.snippets.set("a", "Dear Bob")).version > stored.version
        assert [each.name for each in await client.snippets.list()] == ["a", "b"]
        code = await asyncio.to_thread(main, ["snippets", "show", "a", "--nodes", url])
        await client.snippets.delete("a")
        try:
            await client.snippets.get("a")
        except NotFound as error:
            assert "no snippet has this name" in str(error)
            return code

sys.exit(asyncio.run(use(Path(sys.argv[1]))))
"""


@pytest.mark.real
def test_six_modules_and_five_lines_make_a_resource_type(tmp_path: Path) -> None:
    copy = tmp_path / "copy"
    for package in ("cluster", "quorate"):
        # The bytecode is copied too, except for files that another process is writing.
        shutil.copytree(ROOT / package, copy / package, ignore=shutil.ignore_patterns("*.pyc.*"))
    section = PAGE.partition("## A replicated thing")[2]
    files, lines = FILE.findall(section), LINE.findall(section)
    assert (len(files), len(lines)) == (6, 5)
    modules = [path.relative_to(RESOURCE_TYPE) for path in RESOURCE_TYPE.rglob("*.py")]
    for name in modules:
        assert any(map(name.is_relative_to, files)) and not (copy / name).exists()
        text = (RESOURCE_TYPE / name).read_text(encoding="utf-8")
        free = re.sub(r"tag=13(\d)", lambda tag: f"tag={max(TAGS) + 1 + int(tag[1])}", text)
        (copy / name).parent.mkdir(exist_ok=True)
        (copy / name).write_text(free, encoding="utf-8")
    for name, line in lines:
        place = next(PLACES[start] for start in PLACES if line.startswith(start))
        old = (copy / name).read_text(encoding="utf-8")
        indent = place[: len(place) - len(place.lstrip())]
        assert old.count(f"\n{place}") == 1, f"{name}: where is {place!r}?"
        new = old.replace(f"\n{place}", f"\n{indent}{line}\n{place}")
        (copy / name).write_text(new, encoding="utf-8")
    env = {**os.environ, "PYTHONPATH": str(copy)}
    subprocess.run(
        [sys.executable, "-P", str(ROOT / "tests/api/make_route_locations.py")], env=env, check=True
    )
    ended = subprocess.run(
        [sys.executable, "-P", "-c", USE, str(tmp_path / "data")],
        env=env,
        capture_output=True,
        text=True,
        check=False,
        timeout=100,
    )
    assert ended.returncode == 0, ended.stderr
    assert '"text":"Dear Bob"' in ended.stdout


def test_the_files_of_the_feature_have_the_names_that_the_page_gives() -> None:
    section = PAGE.partition("## One feature through the layers")[2].partition("\n## ")[0]
    rows = re.findall(r"^\| \[`(\S+)`\]\(\S+\) \| (.+) \|$", section, re.MULTILINE)
    assert len(rows) == 10
    for file, description in rows:
        source = (ROOT / file).read_text(encoding="utf-8")
        names = re.findall(r"`(\w+)`", description)
        assert [name for name in names if name not in source] == [], file
