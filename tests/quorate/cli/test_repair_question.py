"""On a real terminal, only a repair that was typed at a prompt waits for an answer."""

from __future__ import annotations

import os
import pty
import subprocess
import sys
from contextlib import suppress

import pytest

pytestmark = [pytest.mark.real, pytest.mark.slow]

PROGRAM = """
from quorate.cli import command_helpers, repairs
command_helpers.COUNTDOWN_SECONDS = 0
print("agrees:", repairs._agrees())
"""


@pytest.mark.parametrize(
    ("launcher", "is_asked"),
    [
        (["sh", "-i", "-c", '"$@"; exit', "sh"], True),
        (["sh", "-c", '"$@"; exit', "sh"], False),
        ([], False),
    ],
    ids=["prompt", "script", "own session"],
)
def test_who_is_asked(launcher: list[str], is_asked: bool) -> None:
    screen, terminal = pty.openpty()
    os.write(screen, b"n\n")
    command = [*launcher, sys.executable, "-c", PROGRAM]
    subprocess.run(command, preexec_fn=lambda: os.login_tty(terminal), check=True)
    os.close(terminal)
    text = ""
    with suppress(OSError):
        while chunk := os.read(screen, 4096):
            text += chunk.decode()
    os.close(screen)
    assert ("Go ahead?" in text, "press Ctrl-C" in text) == (is_asked, not is_asked)
    assert f"agrees: {not is_asked}" in text
