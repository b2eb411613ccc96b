"""Runs commands that need the server's code but no running node, each in a subprocess."""

import argparse
import contextlib
import json
import subprocess
from collections.abc import Callable
from functools import partial
from typing import Any

from ..run_installed_module import module_command_line
from .output import wants_json

CLEANUP_SECONDS = 10.0


def run_and_print(
    args: argparse.Namespace, module: str, show: Callable[[Any], None], *arguments: str
) -> int:
    """Runs `python -m module arguments` and returns its exit code. The subprocess prints JSON,
    which is passed through in JSON mode and otherwise formatted by `show`."""
    return _run(not wants_json(args), module, show, *arguments)


def run_and_capture(module: str, *arguments: str) -> tuple[int, Any]:
    """Runs the module and returns its exit code and its parsed output, or None for no output."""
    outputs: list[Any] = []
    return _run(True, module, outputs.append, *arguments), outputs[0] if outputs else None


def _run(captures_output: bool, module: str, show: Callable[[Any], None], *arguments: str) -> int:
    command = module_command_line("quorate.cli.processes.run_server_module", module, *arguments)
    popen = (
        partial(subprocess.Popen, stdout=subprocess.PIPE) if captures_output else subprocess.Popen
    )
    with popen(command) as process:
        try:
            stdout = (
                process.stdout.read() if captures_output and process.stdout is not None else b""
            )
            code: int = process.wait()
            if captures_output and stdout:
                show(json.loads(stdout))
            return code
        except KeyboardInterrupt:  # The subprocess got Ctrl-C too. Let it clean up.
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(CLEANUP_SECONDS)
            raise
        finally:
            process.kill()  # No effect if it has exited.
