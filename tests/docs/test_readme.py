"""Runs the README's four ways to use Quorate, as they are written there."""

import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.docs.tutorial_reader import follow_text

pytestmark = [pytest.mark.real, pytest.mark.timeout(300)]

ROOT = Path(__file__).parents[2]
README = (ROOT / "README.md").read_text(encoding="utf-8")


def section(heading: str) -> str:
    return README.split(f"# {heading}\n")[1].split("\n##")[0]


def first_example(heading: str) -> str:
    return re.findall(r"(?ms)^```\w+\n(.*?)^```", section(heading))[0]


@pytest.mark.skipif(shutil.which("curl") is None, reason="needs curl")
def test_three_nodes_run_a_job_from_curl(tmp_path: Path) -> None:
    shutil.copy(ROOT / "node.py", tmp_path)
    follow_text(section("A cluster of three nodes") + section("The HTTP API"), tmp_path)
    assert {folder.name for folder in (tmp_path / "data").iterdir()} == {"1", "2", "3"}


@pytest.mark.parametrize(
    "line", first_example("The chaos scripts").splitlines(), ids=lambda line: line.split()[1]
)
def test_a_chaos_script_finds_no_fault(line: str) -> None:
    in_this_environment = ["--old-file=setup", f"BIN={Path(sys.executable).parent}"]
    command = [*shlex.split(line, comments=True), *in_this_environment]
    ended = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stdout + ended.stderr
    assert "seed" in ended.stdout


def test_the_sidecar_runs_a_job(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    program = first_example("Try it") + first_example("A sidecar")
    exec(compile(program, "README.md", "exec", dont_inherit=True), {"__name__": "shop"})
    assert "sent receipt 8\n" in capsys.readouterr().out
