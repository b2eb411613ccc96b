"""Runs a file from `quorate incident export` as a regression test."""

import json
import os
import subprocess

from ..clients.texts.bisect_report import replay_lines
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
        report = "\n".join(replay_lines(json.loads(completed.stdout)))
        raise AssertionError(
            "the problem recorded by `quorate incident export` still occurs when its log is "
            f"replayed:\n{report}\n"
        )
