"""Counts the Python calls of every process that has this folder on its PYTHONPATH.

Each process keeps its count in a memory-mapped file in the folder PEERS_CALLS, named after its id.
Resuming a coroutine or a generator is a call too.
"""

import mmap
import os
import sys
import threading
from pathlib import Path

with Path(os.environ["PEERS_CALLS"], str(os.getpid())).open("w+b") as file:
    file.truncate(8)
    calls = memoryview(mmap.mmap(file.fileno(), 0)).cast("q")


def count(frame: object, event: str, argument: object) -> None:
    calls[0] += 1


sys.settrace(count)
threading.settrace(count)
