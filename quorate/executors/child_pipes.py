"""The pipes to a job's child process, which show whether the child is a helper.

A helper, such as GitPython's `git cat-file`, runs for as long as the code that talks to it keeps
its pipes. It is no unfinished work. CPython's reference counts tell whether any code keeps them.
"""

import os
import socket
import stat
import sys
import threading
import weakref
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, suppress
from io import BufferedReader, BufferedWriter
from types import SimpleNamespace
from typing import IO, Any

STREAMS = ("stdin", "stdout", "stderr")
DISCARDED_BYTES_AT_ONCE = 64 * 1024


class ChildPipes:
    """The pipes of one `Popen` or asyncio `Process`. The methods take that child as an argument,
    because a further reference would make it look kept."""

    def __init__(self, options: Mapping[str, Any]) -> None:
        passed = [options.get("stdin"), *options.get("pass_fds", ())]
        self._has_own_channel = any(map(_is_channel, passed))
        self._may_be_read = False

    def watch(self, child: Any, waiting: Callable[[], AbstractContextManager[None]]) -> None:
        """Makes each call that can block on a pipe of the `Popen` run inside `waiting()`."""
        for stream in _open_streams(child):
            buffer = getattr(stream, "buffer", stream)
            if isinstance(buffer, BufferedReader | BufferedWriter):
                for name in ("readinto", "readall", "write"):
                    setattr(buffer.raw, name, self._watched(buffer.raw, name, waiting))
            else:
                self._may_be_read = True

    def _watched(
        self, file: object, name: str, waiting: Callable[[], AbstractContextManager[None]]
    ) -> Callable[..., Any]:
        method = getattr(type(file), name)
        reference = weakref.ref(file)

        def call(*args: Any) -> Any:
            self._may_be_read |= name != "write"
            with waiting():
                return method(reference(), *args)

        return call

    def is_open(self, child: Any) -> bool:
        return self._has_own_channel or bool(_open_streams(child))

    def takes_input(self, child: Any) -> bool:
        """Returns whether code can still send requests to the child."""
        return self._has_own_channel or _is_open(child.stdin)

    def abandon(self, child: Any) -> None:
        """Closes the pipes that no code keeps, so that the child cannot block on them. If nobody
        has read its output, the pipes only silence the child, so its output is discarded first."""
        for stream in _open_streams(child):
            discards = stream is not child.stdin and not self._may_be_read
            threading.Thread(target=_close, args=(stream, discards), daemon=True).start()


def _is_channel(passed: object) -> bool:
    """Returns whether this argument of `Popen` is a pipe or socket that the caller has created."""
    if isinstance(passed, int) and passed > len(STREAMS) - 1:
        with suppress(OSError):
            mode = os.fstat(passed).st_mode
            return stat.S_ISFIFO(mode) or stat.S_ISSOCK(mode) or os.isatty(passed)
    return isinstance(passed, socket.socket)


def _open_streams(child: Any) -> list[Any]:
    return [*filter(_is_open, (getattr(child, name) for name in STREAMS))]


def _is_open(stream: Any) -> bool:
    if hasattr(stream, "is_closing"):  # asyncio's writer
        return not stream.is_closing()
    try:
        return stream is not None and not getattr(stream, "closed", False)
    except ValueError:  # The caller has detached the underlying file, and uses that.
        return True


def _close(stream: IO[Any], discards: bool) -> None:
    with suppress(OSError, ValueError), stream:
        while discards and os.read(stream.fileno(), DISCARDED_BYTES_AT_ONCE):
            pass


# -- references ------------------------------------------------------------------------------------


def _reference_count(holder: object, name: str) -> int:
    return sys.getrefcount(getattr(holder, name))


_ONLY_THE_HOLDER = _reference_count(SimpleNamespace(value=object()), "value")


def is_kept(holder: Any) -> bool:
    """Returns whether anything but the holder refers to `holder.child` or to one of its pipes."""
    if _reference_count(holder, "child") > _ONLY_THE_HOLDER:
        return True
    names = [name for name in STREAMS if _is_open(getattr(holder.child, name))]
    return any(_reference_count(holder.child, name) > _ONLY_THE_HOLDER for name in names)
