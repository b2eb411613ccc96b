"""Tests in a copy of the code that a new resource type takes only one module and its entry."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from machine_replicas import book

from cluster.machine import commands as c
from cluster.machine.feature_level_support import LEVEL_9
from cluster.machine.state import State

HERE = Path(__file__).parent
ROOT = HERE.parent.parent


@pytest.mark.real
def test_one_module_and_its_entry_make_a_resource_type(tmp_path: Path) -> None:
    copy = tmp_path / "cluster"
    shutil.copytree(ROOT / "cluster", copy, ignore=shutil.ignore_patterns("__pycache__"))
    resource_type = (HERE / "example_resource_type.py").read_text(encoding="utf-8")
    free = re.sub(r"tag=13(\d)", lambda tag: f"tag={max(c.TAGS) + 1 + int(tag[1])}", resource_type)
    (copy / "machine" / "stored" / "snippets.py").write_text(free, encoding="utf-8")
    resource_types = copy / "machine" / "resource_types.py"
    with resource_types.open("a") as source:
        source.write("from cluster.machine.stored.snippets import SNIPPET_TYPE\n")
        source.write("RESOURCE_TYPES += (SNIPPET_TYPE,)\n")
    shutil.copy(HERE / "new_resource_type_story.py", tmp_path)
    ended = subprocess.run(
        [sys.executable, "new_resource_type_story.py"],
        cwd=tmp_path, env={**os.environ, "PYTHONPATH": f"{tmp_path}:{ROOT}"},
        capture_output=True, text=True, timeout=120, check=False,
    )  # fmt: skip
    assert ended.returncode == 0, ended.stderr
    state = State()
    book(state, c.encode_batch(c.Batch(1, 1, [c.RaiseLevel(LEVEL_9)])))
    for now_ms in range(2, 202):
        book(state, c.encode_batch(c.Batch(1, now_ms, [])))
    assert int(ended.stdout) == state.digest
