"""Uploads and downloads large files through fsspec, with bounded memory.

By default s3fs reads ten parts of 50 MiB at once and copies each, which is too much for a node.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

CHUNK_BYTES = 16 << 20
CHUNKS_MAX = 10_000  # S3's limit on the parts of one object.


def put_file(files: Any, path: Path, target: str) -> None:
    bounds = {}
    if "s3" in files.protocol:
        chunk_bytes = max(CHUNK_BYTES, -(-path.stat().st_size // CHUNKS_MAX))
        bounds = {"chunksize": chunk_bytes, "max_concurrency": 2}
    elif "gs" in files.protocol:
        bounds = {"chunksize": CHUNK_BYTES}
    files.put_file(str(path), target, **bounds)


def get_file(files: Any, source: str, path: Path) -> None:
    bounds = {"max_concurrency": 1} if "s3" in files.protocol else {}
    files.get_file(source, str(path), **bounds)
