"""Runs ESLint and `tsc --checkJs` on every JavaScript file that `unchecked.txt` does not list."""

import os
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

HERE = Path(__file__).parent
ROOT = HERE.parents[1]
MODULES = HERE / "node_modules"
UNCHECKED = {*(HERE / "unchecked.txt").read_text().splitlines()[1:]}
GENERATED = ("node_modules", "build", "dist", "data", "site-packages", "__pycache__")
OPTIONS = {
    "eslint": ["--max-warnings", "0", "--config", str(HERE / "eslint.config.mjs")],
    "tsc": [
        *("--allowJs", "--checkJs", "--noEmit", "--skipLibCheck", "--pretty", "false"),
        *("--target", "esnext", "--module", "preserve", "--moduleDetection", "force"),
        *("--typeRoots", str(MODULES / "@types"), "--types", "node", "--strict", "false"),
    ],
}

pytestmark = [
    pytest.mark.real,
    pytest.mark.skipif(not MODULES.exists(), reason="needs `.ci/install javascript`"),
]


def scripts(root: Path) -> Iterator[str]:
    for folder, children, names in os.walk(root):
        children[:] = [name for name in children if name not in GENERATED and name[0] != "."]
        for name in names:
            if name.endswith((".js", ".mjs", ".cjs")):
                yield Path(folder, name).relative_to(root).as_posix()


def faults(tool: str, root: Path) -> str:
    command = [MODULES / ".bin" / tool, *OPTIONS[tool], *sorted({*scripts(root)} - UNCHECKED)]
    ended = subprocess.run(command, cwd=root, capture_output=True, text=True, check=False)
    assert ended.stdout or not ended.returncode, ended.stderr
    # tsc also reports the unchecked files that a checked file imports.
    reports = re.split(r"\n(?=\S)", ended.stdout)
    return "\n".join(each for each in reports if each.partition("(")[0] not in UNCHECKED)


@pytest.mark.parametrize("tool", OPTIONS)
def test_the_scripts_are_clean(tool: str) -> None:
    assert {*scripts(ROOT)} > UNCHECKED
    assert not (found := faults(tool, ROOT)), found


@pytest.mark.parametrize(("tool", "fault"), [("eslint", "no-unused-vars"), ("tsc", "'titel'")])
def test_only_the_new_file_is_reported(tmp_path: Path, tool: str, fault: str) -> None:
    (tmp_path / "docs").mkdir()
    (tmp_path / "docs" / "site.js").write_text("export const old = missing;")
    (tmp_path / "docs" / "new.js").write_text('import { old } from "./site.js"; document.titel;')
    found = faults(tool, tmp_path)
    assert fault in found
    assert "missing" not in found and "no-undef" not in found
