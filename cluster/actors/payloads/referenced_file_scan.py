"""Finds which files in an external payload store the replicated state still refers to.

References can be in any payload or result. So a forked child scans everything that a snapshot would
contain, and no table can be missed. This takes as long as a snapshot but writes nothing. It runs
only when a store is being cleaned up.
"""

import asyncio
import os
import re
import signal
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from functools import partial

from cluster.actors.payloads.encryption_envelopes import MARK
from cluster.consensus.snapshots.forked_child import ERROR_BYTES, run_child
from cluster.raft_state import RaftState
from cluster.state_memory.bounded_copying import CHECK_S_MIN, ForkBrake
from cluster.utils.under_gevent import call_blocking, fork, wait_for_child

_FILE = re.compile(rb"-([0-9a-f]{32})\.json")
ID_BYTES = 32
END = b"."
NO_MEMORY = "the node has too little free memory; all files are kept until it has more"


class StateScanError(Exception):
    """The scan failed, so it is unknown which files are in use."""

    def __init__(self, why: str) -> None:
        super().__init__(
            "the cluster's state could not be scanned to find which files of the external store "
            f"are in use: {why}"
        )


async def used_files(
    raft: RaftState, decrypt: Callable[[bytes], bytes] | None, files: Collection[str]
) -> set[str]:
    """Return those of `files` (ids of 32 hex digits) that the state refers to. `decrypt` decrypts
    envelopes. Raises StateScanError."""
    await raft.before_fork()
    if raft.fork_brake is not None and not raft.fork_brake.has_room_for_scan():
        raise StateScanError(NO_MEMORY)
    reader, writer = os.pipe()
    try:
        parent = os.getpid()
        child = fork()  # sees the state as it is now
        if not child:
            wanted = {each.encode() for each in files}
            run_child(
                lambda: _write_result(_scan(raft.dump(), decrypt, wanted, parent), writer),
                writer,
            )
    finally:
        os.close(writer)
    result = asyncio.create_task(asyncio.to_thread(partial(_read_result, reader, child)))
    if raft.fork_brake is not None:
        await _watch_memory(raft.fork_brake, child, result)
    output, status = await result
    if status or not output.endswith(END):
        why = output[-ERROR_BYTES:].decode(errors="replace") or f"it ended with status {status}"
        raise StateScanError(why)
    text = output[: -len(END)].decode()
    return {text[start : start + ID_BYTES] for start in range(0, len(text), ID_BYTES)}


async def _watch_memory(brake: ForkBrake, child: int, result: asyncio.Task[object]) -> None:
    """Wait for the child, whose memory grows with each page that the node changes. Kills it if this
    is cancelled, or before the kernel would. Raises StateScanError."""
    try:
        while not result.done():
            if not brake.has_room_for_scan():
                raise StateScanError(NO_MEMORY)
            await asyncio.wait([result], timeout=CHECK_S_MIN)
    finally:
        if not result.done():
            with suppress(ProcessLookupError):
                os.kill(child, signal.SIGKILL)


def _scan(
    records: Iterable[bytes],
    decrypt: Callable[[bytes], bytes] | None,
    wanted: set[bytes],
    parent: int,
) -> set[bytes]:
    found: set[bytes] = set()
    for record in records:
        if os.getppid() != parent:
            raise OSError(
                "the node's process has exited, so its child process stops scanning the state "
                "for references to stored files"
            )
        text = decrypt(record) if decrypt is not None and MARK in record else record
        found.update(wanted.intersection(_FILE.findall(text)))
    return found


def _write_result(found: set[bytes], pipe: int) -> None:
    unwritten = memoryview(b"".join(found) + END)
    while unwritten:
        unwritten = unwritten[os.write(pipe, unwritten) :]


def _read_result(reader: int, child: int) -> tuple[bytes, int | None]:
    with os.fdopen(reader, "rb") as pipe_file:
        output = call_blocking(pipe_file.read)
    return output, wait_for_child(child)
