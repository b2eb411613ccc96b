"""Runs a module of this installation as a program, ignoring the working directory.

`python -m` searches the working directory first, where the user may have a module named
`cluster`.
"""

import runpy
import sys
from pathlib import Path


def module_command_line(module: str, *arguments: str) -> list[str]:
    """Returns the command line that safely replaces `python -m module arguments`."""
    return [sys.executable, "-P", __file__, module, *arguments]


if __name__ == "__main__":
    sys.path.append(str(Path(__file__).parents[1]))  # a checkout need not be installed
    wanted = sys.argv.pop(1)
    try:
        runpy.run_module(wanted, run_name="__main__", alter_sys=True)
    except KeyboardInterrupt:  # The interrupt came during the imports.
        sys.exit(130)
