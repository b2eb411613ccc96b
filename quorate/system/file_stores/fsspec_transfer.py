"""Uploads and downloads large files through fsspec, with bounded memory.

By default s3fs reads ten parts of 50 MiB at once and copies each, which is too much for a node.
"""

import secrets
import stat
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
    target, mode = _real_path_and_mode(files, target)
    folder = f"{target.rpartition('/')[0]}/"
    part = f"{folder}.quorate-{secrets.token_hex(8)}.part"
    try:
        _put_with_mode(files, path, part, mode)
        rename_over_sftp(files, part, target)
    except BaseException as error:
        with suppress(Exception):  # The connection may be broken, and the first error matters.
            files.rm_file(part)
        if isinstance(error, PermissionError):
            raise PermissionError(
                f"Cannot write {target}: {error}. The upload uses a temporary file, so the SFTP "
                f"account needs the right to create and rename files in {folder}."
            ) from error
        raise


def _real_path_and_mode(files: Any, target: str) -> tuple[str, int | None]:
    """Follows a link. The mode is None for a new file, or if the account may only write."""
    mode = None
    with suppress(FileNotFoundError, PermissionError):
        if stat.S_ISLNK(sized(files, "ftp.lstat", 0)(target).st_mode or 0):
            target = sized(files, "ftp.normalize", 0)(target)
        mode = sized(files, "ftp.stat", 0)(target).st_mode
    return target, None if mode is None else mode & 0o777


def _put_with_mode(files: Any, path: Path, part: str, mode: int | None) -> None:
    if mode is None:
        put_file(files, path, part)
        return
    files.create_empty(part, mode | stat.S_IWUSR)
    put_file(files, path, part)
    with suppress(OSError):  # This only undoes the server's umask, and some servers have no chmod.
        sized(files, "ftp.chmod", 0)(part, mode)


def rename_over_sftp(files: Any, part: str, target: str) -> None:
    """Overwriting needs an OpenSSH extension, so this falls back to deleting the target first."""
    try:
        files.mv(part, target)
    except PermissionError, FileNotFoundError, TimeoutError, ConnectionError:
        raise  # The second rename would fail too, after the target was deleted.
    except OSError:
        if files.exists(target):
            files.rm_file(target)
        sized(files, "ftp.rename", 0)(part, target)


def get_file(files: Any, source: str, path: Path) -> None:
    transfer_options = {"max_concurrency": 1} if "s3" in files.protocol else {}
    size = files.size(source) or 0
    sized(files, "get_file", size)(source, str(path), **transfer_options)
