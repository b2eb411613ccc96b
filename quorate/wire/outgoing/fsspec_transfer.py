"""Uploads and downloads large files through fsspec, with bounded memory.

By default s3fs reads ten parts of 50 MiB at once and copies each, which is too much for a node.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

from .timed_file_system import sized

CHUNK_BYTES = 16 << 20
CHUNKS_MAX = 10_000  # S3's limit on the parts of one object.


def put_file(files: Any, path: Path, target: str) -> None:
    size = path.stat().st_size
    transfer_options = {}
    if "s3" in files.protocol:
        chunk_bytes = max(CHUNK_BYTES, -(-size // CHUNKS_MAX))
        transfer_options = {"chunksize": chunk_bytes, "max_concurrency": 2}
    elif "gs" in files.protocol:
        transfer_options = {"chunksize": CHUNK_BYTES}
    sized(files, "put_file", size)(str(path), target, **transfer_options)


def get_file(files: Any, source: str, path: Path) -> None:
    transfer_options = {"max_concurrency": 1} if "s3" in files.protocol else {}
    size = files.size(source) or 0
    sized(files, "get_file", size)(source, str(path), **transfer_options)
