"""The earlier releases against which the nightly run tests this code."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
RELEASES = {"0.2.0": "cca27a22", "0.3.0": "93097543a"}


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
