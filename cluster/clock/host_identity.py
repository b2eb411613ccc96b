"""Identifies the host whose clock a process reads. Containers on one kernel share a clock."""

import platform
import uuid
from hashlib import blake2b
from pathlib import Path

BOOT_ID = Path("/proc/sys/kernel/random/boot_id")  # The same in all containers of a host.


def host_id() -> str:
    """Return an opaque id that is equal for exactly the processes that share this kernel."""
    try:
        name = BOOT_ID.read_text(encoding="ascii").strip()
    except (OSError, UnicodeDecodeError):
        name = f"{platform.node()} {uuid.getnode()}"
    return blake2b(name.encode(), digest_size=8).hexdigest()
