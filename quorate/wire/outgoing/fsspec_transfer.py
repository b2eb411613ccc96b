"""Uploads and downloads large files through fsspec, with bounded memory.

By default s3fs reads ten parts of 50 MiB at once and copies each, which is too much for a node.
"""

from __future__ import annotations

import secrets
from contextlib import suppress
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


def put_whole_file(files: Any, path: Path, target: str) -> None:
    """Uploads a file, so that an interruption leaves the previous file. An object store does that
    by itself. Over SFTP, the upload has a hidden name, which wildcards skip."""
    if "sftp" not in files.protocol:
        put_file(files, path, target)
        return
    part = f"{target.rpartition('/')[0]}/.quorate-{secrets.token_hex(8)}.part"
    try:
        put_file(files, path, part)
        rename_over_sftp(files, part, target)
    except BaseException:
        with suppress(Exception):  # The connection may be broken, and the first error matters.
            files.rm_file(part)
        raise


def rename_over_sftp(files: Any, part: str, target: str) -> None:
    """Overwriting needs an OpenSSH extension, so this falls back to deleting the target first."""
    try:
        files.mv(part, target)
    except (PermissionError, FileNotFoundError, TimeoutError, ConnectionError):
        raise  # The second rename would fail too, after the target was deleted.
    except OSError:
        if files.exists(target):
            files.rm_file(target)
        sized(files, "ftp.rename", 0)(part, target)


def get_file(files: Any, source: str, path: Path) -> None:
    transfer_options = {"max_concurrency": 1} if "s3" in files.protocol else {}
    size = files.size(source) or 0
    sized(files, "get_file", size)(source, str(path), **transfer_options)
