"""`quorate node`: runs one node of a cluster, with the same settings as `node.py`.

The server is a separate program that replaces this one through exec, and keeps the process id.
"""

import argparse
import os
import sys

from ...run_installed_module import module_command_line
from .worker_supervisor import fork_under_supervisor


def add(parser: argparse.ArgumentParser) -> None:
    """Sets up the command. The server parses all its arguments, including `--help`."""
    parser.set_defaults(run=run)


def run(args: argparse.Namespace) -> int:
    """Replaces this process with the server, and does not return."""
    fork_under_supervisor()
    os.execv(sys.executable, module_command_line("cluster.main", *args.rest))
