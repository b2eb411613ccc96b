"""Looks up the version of an installed package cheaply."""

import sys
from pathlib import Path

ENDING = ".dist-info"


def package_version(package: str, otherwise: str = "") -> str:
    """Returns a package's version from the name of its dist-info folder. Falls back to
    `importlib.metadata`, which costs 1 MiB. For a missing package, returns `otherwise` or
    raises."""
    prefix = package.replace("-", "_")
    for folder in sys.path:
        for found in Path(folder).glob(f"{prefix}-*{ENDING}"):
            return found.name.removesuffix(ENDING).rpartition("-")[2]
    from importlib.metadata import PackageNotFoundError, version

    try:
        return version(package)
    except PackageNotFoundError:
        if not otherwise:
            raise
        return otherwise
