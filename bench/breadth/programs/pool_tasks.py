"""The functions that run in the process pools of both Quorate and Celery."""

import fcntl
import os
from pathlib import Path


def meet(folder: str) -> int:
    """Creates a file that is named after this process, and waits until the folder is unlocked."""
    Path(folder, str(os.getpid())).touch()
    descriptor = os.open(folder, os.O_RDONLY)
    fcntl.flock(descriptor, fcntl.LOCK_SH)
    os.close(descriptor)
    return os.getpid()


def process_id(number: int) -> list[int]:
    return [number, os.getpid()]
