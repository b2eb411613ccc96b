"""Which files of a store the replicated state refers to.

References stand wherever payloads and results do: in waiting jobs and dead letters, in schedules,
workflows and what functions have saved. So all that a snapshot would have is looked through, and no
table can be forgotten. It takes as long as a snapshot, in a forked child like that, but nothing is
written; only who cleans up a store asks for it, for files whose jobs are gone.
"""

from __future__ import annotations

import asyncio
import os
import re
from collections.abc import Callable, Collection, Iterable
from functools import partial

from cluster.actors.payloads.envelopes import MARK
from cluster.consensus.snapshots.child import ERROR_BYTES, run_child
from cluster.raft_state import RaftState

_FILE = re.compile(rb"-([0-9a-f]{32})\.json")
ID_BYTES = 32
END = b"."


class LookFailedError(Exception):
    """Nobody knows what is referred to."""


async def used_files(
    raft: RaftState, opened: Callable[[bytes], bytes] | None, files: Collection[str]
) -> set[str]:
    """Those of `files`, 32 hex digits each, that the state refers to. `opened` decrypts what is in
    envelopes. Raises LookFailedError."""
    await raft.before_fork()
    reader, writer = os.pipe()
    try:
        parent = os.getpid()
        child = os.fork()  # sees the state as it is now
        if not child:
            wanted = {each.encode() for each in files}
            run_child(lambda: _tell(_look(raft.snapshot(), opened, wanted, parent), writer), writer)
    finally:
        os.close(writer)
    told, status = await asyncio.to_thread(partial(_heard, reader, child))
    if status or not told.endswith(END):
        why = told[-ERROR_BYTES:].decode(errors="replace") or f"it ended with status {status}"
        raise LookFailedError(f"the state cannot be looked through: {why}")
    text = told[: -len(END)].decode()
    return {text[start : start + ID_BYTES] for start in range(0, len(text), ID_BYTES)}


def _look(
    records: Iterable[bytes],
    opened: Callable[[bytes], bytes] | None,
    wanted: set[bytes],
    parent: int,
) -> set[bytes]:
    found: set[bytes] = set()
    for record in records:
        if os.getppid() != parent:
            raise OSError("the node is gone")
        text = opened(record) if opened is not None and MARK in record else record
        found.update(wanted.intersection(_FILE.findall(text)))
    return found


def _tell(found: set[bytes], pipe: int) -> None:
    left = memoryview(b"".join(found) + END)
    while left:
        left = left[os.write(pipe, left) :]


def _heard(reader: int, child: int) -> tuple[bytes, int]:
    with os.fdopen(reader, "rb") as answers:
        told = answers.read()
    return told, os.waitpid(child, 0)[1]
