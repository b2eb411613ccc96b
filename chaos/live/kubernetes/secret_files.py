"""The files from which the trials create their Kubernetes Secrets."""

from collections.abc import Iterable
from pathlib import Path

from quorate.cli.cluster.keygen import write_missing_secrets


def new_secret_files(folder: Path, entries: Iterable[str]) -> list[str]:
    """Writes the files, and returns the flags of `kubectl create secret` for these entries."""
    write_missing_secrets(folder)
    return [f"--from-file={entry}={folder / entry.replace('_key', '.key')}" for entry in entries]
