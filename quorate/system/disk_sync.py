"""Makes written data survive a power failure. Use these functions instead of `os.fsync`.

On macOS, `fsync` only hands the data to the drive's cache, and `os.fdatasync` does not exist.
`F_FULLFSYNC` also flushes that cache.
"""

import errno
import fcntl
import os
import sys

# Some file systems, such as network shares, have no F_FULLFSYNC. Any other error is a failed sync.
_UNSUPPORTED = frozenset({errno.ENOTSUP, errno.EOPNOTSUPP, errno.EINVAL, errno.ENOTTY})


def sync_file(descriptor: int) -> None:
    """Syncs the contents and metadata of a file or directory. Raises OSError."""
    if hasattr(fcntl, "F_FULLFSYNC"):
        try:
            fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
            return
        except OSError as error:
            if error.errno not in _UNSUPPORTED:
                raise
    os.fsync(descriptor)


def sync_file_data(descriptor: int) -> None:
    """Syncs like `sync_file`, but may skip metadata such as timestamps."""
    if sys.platform != "darwin" and hasattr(os, "fdatasync"):
        os.fdatasync(descriptor)
    else:
        sync_file(descriptor)
