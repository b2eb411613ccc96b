"""Ends this process when its parent exits, even if the parent was killed."""

import ctypes
import os
import signal
import threading
import time

PARENT_DEATH_SIGNAL = 1  # PR_SET_PDEATHSIG of Linux
POLL_SECONDS = 1.0


def signal_on_parent_exit(parent: int, sent: signal.Signals) -> None:
    """Arranges for this process to receive the signal `sent` when `parent` exits."""
    try:
        ctypes.CDLL(None).prctl(PARENT_DEATH_SIGNAL, sent)
    except AttributeError, OSError:  # Not Linux.
        threading.Thread(target=_poll_parent, args=(parent, sent), daemon=True).start()
    if os.getppid() != parent:
        os._exit(1)


def _poll_parent(parent: int, signum: signal.Signals) -> None:
    while os.getppid() == parent:
        time.sleep(POLL_SECONDS)
    os.kill(os.getpid(), signum)
