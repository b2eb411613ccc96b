"""The command line that the storage benchmarks share."""

import argparse
from collections.abc import Collection
from pathlib import Path


def parser_for(description: str | None, names: Collection[str]) -> argparse.ArgumentParser:
    """Return a parser for `--folder`, and for some of these `names`, which default to all."""

    def known(name: str) -> str:
        if name not in names:
            raise argparse.ArgumentTypeError(f"unknown {name!r}: choose from {', '.join(names)}")
        return name

    parser = argparse.ArgumentParser(
        description=description, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "names", nargs="*", type=known, default=[*names], help=f"default: {' '.join(names)}"
    )
    parser.add_argument("--folder", type=Path, help="for the data; must be on a disk, not a tmpfs")
    return parser
