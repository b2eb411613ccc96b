"""Runs the tutorials as a reader does: saves their files, types their commands, reads the output.

A `text` block lists lines that the commands before it must print. A comment `<!-- test: ... -->`
stands for something that a reader does by hand, such as pressing Ctrl-C or waiting for a moment.
"""

import contextlib
import os
import re
import shlex
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

from chaos.live.processes import ROOT, free_ports

PART = re.compile(
    r"^(?:<!-- test: (?P<mode>skip|background) -->\n)?```(?P<language>\w+)\n(?P<code>.*?)^```"
    r"|^<!-- test: (?P<action>.*?) -->",
    re.MULTILINE | re.DOTALL,
)
PORTS = ("7001", "7002", "7003", "7004", "8001", "8002", "8003")


def commands(page: str, ports: dict[str, int]) -> Iterator[str]:
    """Translates the page into a shell script."""
    for part in PART.finditer(re.sub(r"(?<=:)[78]00\d", lambda old: str(ports[old[0]]), page)):
        code = part["code"]
        if part["action"] == "stop":
            yield "kill $background; wait $background"
        elif part["action"]:
            yield part["action"].removeprefix("run ")
        elif part["mode"] == "background":
            bases = f"--http-base {ports['8001']} --raft-base {ports['7001']}"
            yield f"{code.strip()} {bases} > background.log 2>&1 & background=$!"
        elif part["mode"] == "skip":
            continue
        elif part["language"] == "sh":
            yield f"{{\n{code}}} > output.txt; cat output.txt"
        elif part["language"] == "text":
            yield from (f"grep -qF {shlex.quote(line)} output.txt" for line in code.splitlines())
        else:
            name = code.splitlines()[0].split()[-1]
            yield f"printf %s {shlex.quote(code)} >> {name}"


def follow(page: str, folder: Path) -> None:
    follow_text((ROOT / page).read_text(encoding="utf-8"), folder)


def follow_text(text: str, folder: Path) -> None:
    ports = dict(zip(PORTS, free_ports(len(PORTS)), strict=True))
    programs = folder / "bin"
    programs.mkdir()
    for name, arguments in (("python", ""), ("quorate", "-m quorate")):
        (programs / name).write_text(
            f'#!/bin/sh\nexec {shlex.quote(sys.executable)} {arguments} "$@"\n'
        )
        (programs / name).chmod(0o755)
    environment = {name: value for name, value in os.environ.items() if "QUORATE_" not in name} | {
        "PATH": f"{programs}{os.pathsep}{os.environ['PATH']}",
        "PYTHONPATH": str(ROOT),
        "QUORATE_NODES": f"127.0.0.1:{ports['8001']}",
        "QUORATE_JSON": "0",  # The reader has a terminal.
        "QUORATE_RETRY_SECONDS": "60",  # The reader does not type faster than a node starts.
    }
    script = "\n".join([*commands(text, ports), "wait"])
    transcript = folder / "transcript.txt"
    with transcript.open("w") as output:
        shell = subprocess.Popen(
            ["bash", "-exc", script],
            cwd=folder,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
    try:
        assert shell.wait(200) == 0
    finally:
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(shell.pid, signal.SIGTERM)
        print(transcript.read_text())
