"""The earlier releases, and today's wheel.

Today's code reads the data that any release stored. It runs the programs of the last release only.
"""

import os
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
RELEASES = {
    "0.2.0": "cca27a22",
    "0.3.0": "93097543a",
    "0.4.0": "e3faf8d12",
    "0.5.0": "d43703f3c",
    "0.6.0": "1c82d4ab8",
    "0.7.0": "e31f9795e",
    "0.8.0": "d795e41f7",
    "0.9.0": "41391f6c7",
}
LAST_RELEASE = [*RELEASES][-1]
INSTALLER_ENVIRONMENT = dict(os.environ)  # read before a fixture hides the CA certificates


def unpack(commit: str, folder: Path, *paths: str) -> Path:
    """Puts these files of a commit, or all of them, into `folder`. Skips the test if the checkout
    lacks the commit."""
    archive = folder / "code.tar"
    folder.mkdir(parents=True, exist_ok=True)
    command = ["git", "archive", "-o", str(archive), commit, *paths]
    if not shutil.which("git") or subprocess.run(command, cwd=ROOT, check=False).returncode:
        pytest.skip(f"needs git and a checkout that contains commit {commit}")
    subprocess.run(["tar", "-xf", archive, "-C", folder], check=True)
    archive.unlink()
    return folder


def python_of_old_releases() -> str:
    """Returns Python 3.11, for which the releases up to 0.8.0 were written. Skips the test if there
    is none."""
    python = ROOT / "build/python3.11/bin/python"
    if not python.exists():
        pytest.skip("needs `.ci/install python3.11`")
    return str(python)


def install_wheel(folder: Path) -> Path:
    """Returns an interpreter with the wheel, and with the third-party packages of this one."""
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", folder], check=True)
    install = [sys.executable, "-m", "pip", "--python", folder, "install", "--no-deps", ROOT]
    subprocess.run(install, env=INSTALLER_ENVIRONMENT, check=True)
    (packages,) = folder.glob("lib/*/site-packages")
    # Some tests pass this folder on to environments of their own, where a .pth file is not read.
    for shared in Path(sysconfig.get_path("purelib")).iterdir():
        if shared.suffix != ".pth" and not (packages / shared.name).exists():
            (packages / shared.name).symlink_to(shared)
    return folder / "bin" / "python"


def run(*command: str | Path, cwd: Path, exit_codes: tuple[int, ...] = (0,)) -> str:
    """Runs a command that cannot import this checkout, and returns its output."""
    environment = {**os.environ, "PYTHONPATH": ""}
    ended = subprocess.run(
        command, cwd=cwd, env=environment, capture_output=True, text=True, check=False
    )
    assert ended.returncode in exit_codes, ended.stdout + ended.stderr
    return ended.stdout


def lay_out_release(commit: str, folder: Path, python: Path) -> Path:
    """Fills `folder` with a release's examples and manual, and with today's tests. It gets no
    source of Quorate, so `python` can import only its wheel there."""
    unpack(commit, folder, "README.md", "docs", "examples")
    for name in ("tests", "chaos", "bench"):
        ignored = shutil.ignore_patterns("node_modules", "__pycache__")
        shutil.copytree(ROOT / name, folder / name, ignore=ignored)
    for name in ("pyproject.toml", "node.py"):
        shutil.copy(ROOT / name, folder)
    origin = run(python, "-c", "import quorate; print(quorate.__file__)", cwd=folder)
    assert Path(origin).is_relative_to(python.parents[1])
    return folder
