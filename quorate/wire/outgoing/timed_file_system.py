"""Opens an fsspec file system on which every call has a deadline.

The libraries' own timeouts have gaps: s3fs waits forever for `100 Continue`, and paramiko for any
response. A call of an asyncio library is cancelled at its deadline. Any other call runs in a
thread, and closing its connection ends that thread.
"""

from __future__ import annotations

import asyncio
import contextvars
import inspect
import io
import math
import os
import sys
import threading
from collections.abc import Callable
from contextlib import nullcontext, suppress
from functools import partial
from operator import attrgetter
from typing import Any, TypeVar, cast

T = TypeVar("T")

# Nodes would take a name with `TIMEOUT_SECONDS` for a misspelled setting, and refuse to start.
TIMEOUT_VARIABLE = "QUORATE_STORE_DEADLINE"
TIMEOUT_SECONDS = 30.0
TIMEOUT_SECONDS_MAX = 1e7  # Locks refuse much longer timeouts.
BYTES_PER_TIMEOUT = 16 << 20  # A transfer gets one more timeout for this many bytes.
LISTING_BYTES = 9 * BYTES_PER_TIMEOUT  # A listing of unknown length counts as this size.


class StoreTimeoutError(TimeoutError):
    """A call has missed its deadline. The store may still carry it out."""

    def __init__(self, seconds: float) -> None:
        super().__init__(
            f"the store did not answer within {seconds:.0f} s; if it is only slow, raise "
            f"{TIMEOUT_VARIABLE}"
        )


class StoreUnderGeventError(NotImplementedError):
    """The store's library needs a thread for its event loop, and gevent gives it a greenlet."""


def deadline_seconds(size: int = 0) -> float:
    """Returns the time for a call that transfers `size` bytes. Raises ValueError."""
    text = os.environ.get(TIMEOUT_VARIABLE, "").strip("\"' ")
    seconds = math.nan
    with suppress(ValueError):
        seconds = float(text or TIMEOUT_SECONDS)
    if not seconds > 0:
        raise ValueError(f"{TIMEOUT_VARIABLE} must be a positive number of seconds, not {text!r}")
    return min(seconds * (1 + size / BYTES_PER_TIMEOUT), TIMEOUT_SECONDS_MAX)


def open_file_system(address: str, **options: Any) -> tuple[Any, str]:
    """Works like `fsspec.url_to_fs`, but never returns a cached connection, which may have broken.
    Local and in-memory file systems get no deadlines."""
    import fsspec
    from fsspec.implementations.local import LocalFileSystem

    _require_no_gevent(address)
    connect = partial(fsspec.url_to_fs, address, skip_instance_cache=True, **options)
    if address.startswith(("file://", "memory://")):
        return cast(tuple[Any, str], connect())
    file_system, root = _in_thread(connect, deadline_seconds())
    if isinstance(file_system, LocalFileSystem):
        return file_system, root
    if hasattr(file_system, "call_s3"):
        file_system.close_session = _close_s3_session
    return TimedFileSystem(file_system), root


def _close_s3_session(loop: asyncio.AbstractEventLoop, session: Any) -> None:
    """s3fs would use the event loop of whichever thread collects the garbage, and log an error."""
    if loop.is_running():
        asyncio.run_coroutine_threadsafe(session.__aexit__(None, None, None), loop)


def sized(file_system: Any, method: str, size: int) -> Callable[..., Any]:
    """Returns a method of the file system, with the deadline for a transfer of `size` bytes."""
    if isinstance(file_system, TimedFileSystem):
        inner = attrgetter(method)(file_system._inner)
        return partial(file_system.call, inner, transfer_bytes=size)
    function: Callable[..., Any] = attrgetter(method)(file_system)
    return function


def _require_no_gevent(address: str) -> None:
    import fsspec

    monkey = sys.modules.get("gevent.monkey")
    if monkey is None or not monkey.is_module_patched("threading"):
        return
    for scheme in (link.partition("://")[0] for link in address.split("::") if "://" in link):
        if fsspec.get_filesystem_class(scheme).async_impl:
            raise StoreUnderGeventError(
                f"the library for {scheme} addresses does not work under gevent: run this process "
                "without gevent (for example with `gunicorn -k gthread`, or as a standalone node "
                "or worker), or use a file or sftp address"
            )


def _in_thread(work: Callable[[], T], seconds: float) -> T:
    results: list[T] = []
    errors: list[BaseException] = []

    def run() -> None:
        try:
            results.append(work())
        except BaseException as error:  # The caller raises it.
            errors.append(error)

    context = contextvars.copy_context()
    thread = threading.Thread(target=context.run, args=(run,), name="quorate-store", daemon=True)
    thread.start()
    thread.join(seconds)
    if errors:
        raise errors.pop()
    if not results:
        raise StoreTimeoutError(seconds)
    return results[0]


class TimedFileSystem:
    """Has the attributes of a file system. Its methods raise StoreTimeoutError."""

    def __init__(self, inner: Any) -> None:
        self._inner = inner
        self._is_sftp = "sftp" in inner.protocol
        # Threads that share a paramiko connection take each other's responses.
        self._turn = threading.Lock() if self._is_sftp else nullcontext()
        self._pid = os.getpid()
        self._closed_after = 0.0  # the deadline that has closed the connection

    def __getattr__(self, name: str) -> Any:
        value = getattr(self._inner, name)
        return partial(self.call, value) if callable(value) else value

    def call(
        self, function: Callable[..., T], /, *args: Any, transfer_bytes: int = 0, **options: Any
    ) -> T:
        seconds = deadline_seconds(transfer_bytes)
        if inspect.iscoroutinefunction(getattr(function, "__wrapped__", None)):
            try:
                return function(*args, timeout=seconds, **options)
            except TimeoutError as error:
                raise StoreTimeoutError(seconds) from error
        if self._is_sftp and self._pid != os.getpid():
            raise ConnectionError("the connection belongs to the parent process")
        with self._turn:
            if self._closed_after:
                raise StoreTimeoutError(self._closed_after)
            try:
                return _in_thread(partial(function, *args, **options), seconds)
            except StoreTimeoutError:
                if self._is_sftp:
                    self._closed_after = seconds
                    self._inner.client.close()
                raise

    def open(self, path: str, mode: str = "rb") -> io.BufferedReader:
        """Opens a file for reading."""
        assert mode == "rb"
        return io.BufferedReader(_TimedReader(self, self.call(self._inner.open, path, mode)))


class _TimedReader(io.RawIOBase):
    def __init__(self, file_system: TimedFileSystem, file: Any) -> None:
        self._call = file_system.call
        self._file = file

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        self._call(self._file.seek, offset, whence)  # paramiko returns no position.
        return self.tell()

    def tell(self) -> int:
        return int(self._file.tell())

    def readinto(self, buffer: Any) -> int:
        read_ahead = getattr(self._file, "blocksize", 0) or 0
        data = self._call(self._file.read, len(buffer), transfer_bytes=len(buffer) + read_ahead)
        buffer[: len(data)] = data
        return len(data)

    def close(self) -> None:
        if not self.closed:
            with suppress(OSError, EOFError):  # Nothing was written, so nothing is lost.
                self._call(self._file.close)
        super().close()
