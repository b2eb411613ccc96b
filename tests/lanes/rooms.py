"""Prints the folders that `make room ROOM=locks` runs: `python -m tests.lanes.rooms locks`."""

import os
import sys
import textwrap
from pathlib import Path

TESTS = Path(__file__).parents[1]
LAYERS_WITH_SUBJECTS = ("machine", "services")


def folders_with_tests(root: Path) -> set[Path]:
    """Returns the folders that have a test file at any depth, relative to `root`."""
    files = (file.relative_to(root) for file in root.rglob("test_*.py"))
    ours = (file for file in files if "node_modules" not in file.parts)
    return {folder for file in ours for folder in file.parents[:-1]}


def folders_of(subject: str, root: Path) -> list[Path]:
    """Returns the folders with exactly this name. Raises `ValueError` if there is none."""
    folders = folders_with_tests(root)
    if found := sorted(root / each for each in folders if each.name == subject):
        return found
    subjects = sorted({each.name for each in folders if str(each.parent) in LAYERS_WITH_SUBJECTS})
    problem = f"No folder of tests is named {subject!r}." if subject else "ROOM is missing."
    raise ValueError(
        f"{problem} Run `make room ROOM=locks` with one of these subjects, or with the name of "
        f"another folder in tests/: {', '.join(subjects)}."
    )


def main() -> None:
    try:
        folders = folders_of(" ".join(sys.argv[1:]), TESTS)
    except ValueError as error:
        sys.exit(textwrap.fill(str(error), 100))
    print(*map(os.path.relpath, folders))


if __name__ == "__main__":
    main()
