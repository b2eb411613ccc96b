"""Identifies the build under test, because results are valid only for that build."""

import shutil
import subprocess

from chaos.live.processes import ROOT


def commit() -> str:
    """Returns the commit, with `-dirty` if files have changed, or "" outside a repository."""
    if shutil.which("git") is None or not (ROOT / ".git").exists():
        return ""
    words = ["git", "describe", "--always", "--dirty"]
    answer = subprocess.run(words, cwd=ROOT, check=False, capture_output=True, text=True)
    return answer.stdout.strip()
