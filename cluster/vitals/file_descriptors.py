"""Reads and raises the process's file descriptor limit, and counts open descriptors."""

import errno
import logging
import os
import resource

import psutil

log = logging.getLogger("quorate.vitals")

RESERVED_DESCRIPTORS = (
    128  # The node's own needs: journal, snapshots, history, peers and pending handshakes.
)
RESERVED_SHARE_MAX = 0.05  # of a low limit


def limit() -> int:
    """Return the soft limit on descriptors, or 0 if it is unlimited."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return 0 if soft == resource.RLIM_INFINITY else soft


def raise_limit() -> None:
    """Raise the soft limit to the hard limit. The low default exists only for legacy programs."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == hard:
        return
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    except (ValueError, OSError) as error:
        log.warning("the node could not raise its limit of %d file descriptors: %s", soft, error)
    else:
        log.info("the limit of file descriptors was raised from %d to %d", soft, hard)


def shortage_warning(expected_connections: int) -> str | None:
    """Return a warning if the limit is too low for the expected connections."""
    allowed, needed = limit(), expected_connections + RESERVED_DESCRIPTORS
    if not allowed or allowed >= needed:
        return None
    return (
        f"this process may open {allowed} files and connections, but {expected_connections} "
        "connections are expected (connections_expected) and the node itself needs about "
        f"{RESERVED_DESCRIPTORS}: raise the limit to {needed} (ulimit -n, LimitNOFILE=) or lower "
        "connections_expected"
    )


def require_spare(open_descriptor: int) -> None:
    """Raise OSError if only the descriptors for the node's own needs are left."""
    lowest_free = os.dup(open_descriptor)
    os.close(lowest_free)
    allowed = limit()
    reserved = min(RESERVED_DESCRIPTORS, allowed * RESERVED_SHARE_MAX)
    if allowed and lowest_free >= allowed - reserved:
        raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))


def count() -> int:
    """Count the open descriptors, in linear time. Return 0 if they cannot be read."""
    try:
        return int(psutil.Process().num_fds())
    except psutil.Error, OSError:
        return 0
