"""Runs a file from `quorate incident export` as a regression test."""

from __future__ import annotations

import io
import json
import os
import subprocess
from contextlib import redirect_stdout

from ..cli.bisect_and_incident import show_replay
from ..run_installed_module import module_command_line


def check_incident(file: str | os.PathLike[str]) -> None:
    """Replays a recorded incident with the installed release. Raises AssertionError if the
    recorded problem occurs, and ValueError if the file is not an incident. No cluster is contacted,
    so fixing the cluster does not change the result.

    def test_mail_is_sent() -> None:
        check_incident("mail.incident")
    """
    command = module_command_line("cluster.insight.replay", "run", os.fspath(file))
    completed = subprocess.run(command, capture_output=True, text=True, check=False)
    if completed.returncode and not completed.stdout:
        raise ValueError(completed.stderr.strip())
    if completed.returncode:
        with redirect_stdout(io.StringIO()) as report:
            show_replay(json.loads(completed.stdout))
        raise AssertionError(
            "the problem recorded by `quorate incident export` still occurs when its log is "
            f"replayed:\n{report.getvalue()}"
        )
