"""Uploads and downloads large files through fsspec, with bounded memory.

By default s3fs reads ten parts of 50 MiB at once and copies each, which is too much for a node.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

PIECE_BYTES = 16 << 20
PIECES_MAX = 10_000  # S3's limit on the parts of one object.


def put_file(files: Any, path: Path, target: str) -> None:
    bounds = {}
    if "s3" in files.protocol:
        piece_bytes = max(PIECE_BYTES, -(-path.stat().st_size // PIECES_MAX))
        bounds = {"chunksize": piece_bytes, "max_concurrency": 2}
    elif "gs" in files.protocol:
        bounds = {"chunksize": PIECE_BYTES}
    files.put_file(str(path), target, **bounds)


def get_file(files: Any, source: str, path: Path) -> None:
    bounds = {"max_concurrency": 1} if "s3" in files.protocol else {}
    files.get_file(source, str(path), **bounds)
