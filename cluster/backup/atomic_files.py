"""Writes files atomically and durably. Only the owner can read them, as they contain payloads."""

import contextlib
import os
import secrets
from collections.abc import Iterable
from pathlib import Path

from cluster.consensus.log.file_system_interface import OS_FILES
from cluster.utils.under_gevent import call_blocking, let_loop_run
from quorate.system.disk_sync import sync_file

TEMPORARY_SUFFIX = ".part"  # The suffix of a file that is still being written.


def temporary_name(name: str, writer: str = "") -> str:
    """Return the temporary name for `name`. It includes `writer` (8 hex digits, random by default),
    because several nodes may write the same file into a shared folder."""
    return f"{name}.{writer or secrets.token_hex(4)}{TEMPORARY_SUFFIX}"


def final_name(name: str) -> str:
    """Return the final name of a file, removing any temporary suffix."""
    return name.rsplit(".", 2)[0] if name.endswith(TEMPORARY_SUFFIX) else name


def replace_file(path: Path, chunks: Iterable[bytes]) -> None:
    """Create or replace a file, atomically and durably. On any error the temporary file is removed,
    so that failed attempts do not fill the disk."""
    temporary = path.with_name(temporary_name(path.name))
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    try:
        with os.fdopen(descriptor, "wb") as file:
            for chunk in chunks:
                file.write(chunk)
                let_loop_run()
            file.flush()
            call_blocking(sync_file, file.fileno())
        temporary.replace(path)
    except BaseException:
        with contextlib.suppress(OSError):  # Raise the original error instead.
            temporary.unlink()
        raise
    OS_FILES.sync_folder(path.parent)


def make_folder(path: Path) -> None:
    """Create a folder and its parents durably. The folder's entry is synced even if it exists,
    because its creator may have died before syncing. Raises OSError."""
    missing = [folder for folder in path.parents if not folder.exists()]
    path.mkdir(parents=True, exist_ok=True)
    for folder in (*reversed(missing), path):
        with contextlib.suppress(PermissionError):  # The parent may be writable but not readable.
            OS_FILES.sync_folder(folder.parent)
