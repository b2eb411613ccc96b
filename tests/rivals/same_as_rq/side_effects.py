"""Reads the files that a sample has left."""

import hashlib
from pathlib import Path


def files_in(folder: Path) -> dict[str, str]:
    """Returns the text or digest of each file. Names that start with a dot are scratch space."""
    paths = [path.relative_to(folder) for path in sorted(folder.rglob("*")) if path.is_file()]
    return {
        str(path): _content_of(folder / path)
        for path in paths
        if not any(part.startswith(".") for part in path.parts)
    }


def _content_of(path: Path) -> str:
    content = path.read_bytes()
    try:
        return content.decode()
    except UnicodeDecodeError:
        return f"sha256:{hashlib.sha256(content).hexdigest()}"
