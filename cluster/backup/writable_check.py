"""Checks that a backup folder is writable, and suggests a fix if it is not."""

import errno
import os
from pathlib import Path

from quorate.system.disk_sync import sync_file

from .atomic_files import make_folder, temporary_name
from .errors import BackupError

PROBE = "probe"
PROBE_BYTES = 4096
FIXES = {
    errno.EROFS: "mount it for writing",
    errno.ENOSPC: "free space there",
    errno.EDQUOT: "free space there, or raise the quota",
    errno.EEXIST: "a file is in its place: move that away, or name another folder",
    errno.ENOTDIR: "a file is in its place: move that away, or name another folder",
    errno.ENOENT: "mount it, or name another folder",
}
PERMISSION_ERRORS = (errno.EACCES, errno.EPERM)
DEFAULT_FIX = "check the disk or the mount that it is on"


def require_writable(folder: Path) -> None:
    """Create the folder if needed, then write and delete a test file. Raises OSError, and may hang
    on an unresponsive mount."""
    make_folder(folder)
    path = folder / temporary_name(PROBE)
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    try:
        os.write(descriptor, bytes(PROBE_BYTES))
        sync_file(descriptor)
    finally:
        os.close(descriptor)
        path.unlink()


def describe_with_fix(error: OSError) -> str:
    """Describe a folder's I/O error together with a suggested fix."""
    if error.errno in PERMISSION_ERRORS:
        fix = f"let the user that runs this node (uid {os.geteuid()}) write there"
    elif error.errno is None:
        return str(error) or type(error).__name__
    else:
        fix = FIXES.get(error.errno, DEFAULT_FIX)
    return f"{error.strerror or error}: {fix}"


def require_folder(folder: Path) -> None:
    """Raise BackupError if the folder is not writable. This may hang on an unresponsive mount."""
    try:
        require_writable(folder)
    except OSError as error:
        raise BackupError(
            f"backups cannot be written to {folder}: {describe_with_fix(error)}"
        ) from error
