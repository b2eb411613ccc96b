"""Opens an fsspec file system on which every call has a deadline.

The libraries' own timeouts have gaps: s3fs waits forever for `100 Continue`, and paramiko for any
response. A call of an asyncio library is cancelled at its deadline. Any other call runs in a
thread, and closing its connection ends that thread.

A call cannot know how many calls and processes share its link. So a late call continues for as
long as the store shows that it is responding.

Whoever opens a file system owns its connection, and closes it.

A late call ends when its store stops responding. For SFTP, that is when the connection has received
nothing for 30 seconds. For other stores, it is when a small request on a second connection gets no
response in that time. The store may still carry out a call that has ended.
"""

import asyncio
import contextvars
import inspect
import io
import logging
import math
import os
import re
import sys
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from concurrent.futures import Future, wait
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext, suppress
from functools import partial
from operator import attrgetter
from typing import Any, cast

logger = logging.getLogger("quorate.wire.outgoing")

# Nodes would take a name with `TIMEOUT_SECONDS` for a misspelled setting, and refuse to start.
TIMEOUT_VARIABLE = "QUORATE_STORE_DEADLINE"
TIMEOUT_SECONDS = 30.0
TIMEOUT_SECONDS_MAX = 1e7  # Locks refuse much longer timeouts.
BYTES_PER_TIMEOUT = 16 << 20  # A transfer gets one more timeout for this many bytes.
LISTING_BYTES = 9 * BYTES_PER_TIMEOUT  # A listing of unknown length counts as this size.
DEADLINES_MAX = 60  # A single call can hang although the store responds to other calls.
# SFTP is registered under a scheme of its own. So the package sshfs, which takes over `sftp://`,
# cannot replace the check of host keys, and the application's own use of fsspec stays as it is.
SFTP_SCHEMES = ("sftp", "ssh")
CHECKED_SFTP = "quoratesftp"
_SFTP_LINK = re.compile(r"(^|::)(?:sftp|ssh)://")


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


def file_system_class(scheme: str) -> Any:
    """Returns the class that serves a scheme. Raises ImportError, or ValueError for an unknown
    scheme."""
    import fsspec

    if scheme in SFTP_SCHEMES:
        scheme = CHECKED_SFTP
        fsspec.register_implementation(
            scheme,
            f"{__package__}.sftp_file_system.CheckedSFTPFileSystem",
            errtxt="SFTP needs the package paramiko",
        )
    return fsspec.get_filesystem_class(scheme)


def open_file_system(address: str, **options: Any) -> tuple[Any, str]:
    """Works like `fsspec.url_to_fs`, but never returns a cached connection, which may have broken.
    Local and in-memory file systems get no deadlines. The caller must call `close_file_system`."""
    import fsspec
    from fsspec.implementations.local import LocalFileSystem

    _require_no_gevent(address)
    if _SFTP_LINK.search(address):
        file_system_class("sftp")
        address = _SFTP_LINK.sub(rf"\1{CHECKED_SFTP}://", address)
        options = {
            CHECKED_SFTP if name in SFTP_SCHEMES else name: options[name] for name in options
        }
    connect = partial(fsspec.url_to_fs, address, skip_instance_cache=True, **options)
    if address.startswith(("file://", "memory://")):
        return cast(tuple[Any, str], connect())
    file_system, root = _result(_in_thread(connect), deadline_seconds())
    if isinstance(file_system, LocalFileSystem):
        return file_system, root
    return TimedFileSystem(file_system, partial(_probe, connect)), root


def close_file_system(file_system: Any) -> None:
    """Closes the connection, as soon as no thread is inside `kept_open`."""
    if isinstance(file_system, TimedFileSystem):
        file_system.close()


def kept_open(file_system: Any) -> AbstractContextManager[None]:
    """Defers the closing of a connection that another thread owns."""
    return file_system.kept_open() if isinstance(file_system, TimedFileSystem) else nullcontext()


@contextmanager
def connected(address: str, **options: Any) -> Iterator[tuple[Any, str]]:
    """Yields the result of `open_file_system`, and closes the connection afterwards."""
    file_system, root = open_file_system(address, **options)
    try:
        yield file_system, root
    finally:
        close_file_system(file_system)


def _run_finalizers(file_system: Any) -> None:
    """fsspec's file systems have no `close`. The libraries for S3, GCS, Azure and HTTP register
    their clean-up with `weakref.finalize`, and Azure's would run only when the process exits."""
    for reference in weakref.getweakrefs(file_system):
        clean_up = getattr(reference, "__callback__", None)
        if isinstance(clean_up, weakref.finalize):
            clean_up()
    wrapped = getattr(file_system, "fs", None)  # as in `simplecache::sftp://`
    if wrapped is not None and not wrapped.cachable:  # fsspec's cache owns and shares the others.
        _run_finalizers(wrapped)


def _probe(connect: Callable[[], tuple[Any, str]]) -> bool:
    """Returns whether the store responds. The probe has its own connection, because transfers may
    occupy the library's whole pool."""
    try:
        file_system, root = _result(_in_thread(connect), deadline_seconds())
        with closing(TimedFileSystem(file_system, None)) as timed:
            timed.info(f"{root.rstrip('/')}/probe")
    except Exception as error:  # Each storage library has its own exceptions.
        return isinstance(error, FileNotFoundError | PermissionError)
    return True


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
    monkey = sys.modules.get("gevent.monkey")
    if monkey is None or not monkey.is_module_patched("threading"):
        return
    for scheme in (link.partition("://")[0] for link in address.split("::") if "://" in link):
        if file_system_class(scheme).async_impl:
            raise StoreUnderGeventError(
                f"the library for {scheme} addresses does not work under gevent: run this process "
                "without gevent (for example with `gunicorn -k gthread`, or as a standalone node "
                "or worker), or use a file or sftp address"
            )


def _in_thread[T](work: Callable[[], T]) -> Future[T]:
    future = Future[T]()
    future.set_running_or_notify_cancel()

    def run() -> None:
        try:
            future.set_result(work())
        except BaseException as error:  # The caller raises it.
            future.set_exception(error)

    context = contextvars.copy_context()
    threading.Thread(target=context.run, args=(run,), name="quorate-store", daemon=True).start()
    return future


def _result[T](
    future: Future[T], seconds: float, responds: Callable[[], bool] = lambda: False
) -> T:
    """Waits for `seconds`, and then for as long as the store responds."""
    start = time.monotonic()
    try:
        wait([future], seconds)
        while not future.done() and time.monotonic() - start < seconds * DEADLINES_MAX:
            if not responds():
                break
            wait([future], deadline_seconds())
        return future.result(0)
    except TimeoutError as error:
        raise StoreTimeoutError(time.monotonic() - start) from error
    finally:
        future.cancel()


class TimedFileSystem:
    """Has the attributes of a file system. Its methods raise StoreTimeoutError."""

    def __init__(self, inner: Any, probe: Callable[[], bool] | None) -> None:
        self._inner = inner
        self._is_sftp = "sftp" in inner.protocol
        # Threads that share a paramiko connection take each other's responses.
        self._turn = threading.Lock() if self._is_sftp else nullcontext()
        self._pid = os.getpid()
        self._closed_after = 0.0  # the deadline that has closed the connection
        self._probe = probe  # None if this is the connection of a probe.
        self._late_since: dict[Future[Any], float] = {}  # by call
        self._probe_turn = threading.Lock()
        self._responded_at = -math.inf
        self._probe_failed_at = -math.inf
        self._users: set[object] = set()  # It needs no lock, which a fork might copy while held.
        self._is_closing = False
        if self._is_sftp:
            self._watch(inner.ftp.get_channel())
        if hasattr(inner, "call_s3"):
            inner.close_session = _close_s3_session

    def close(self) -> None:
        self._is_closing = True
        if not self._users and self._pid == os.getpid():
            _run_finalizers(self._inner)

    @contextmanager
    def kept_open(self) -> Iterator[None]:
        user = object()
        self._users.add(user)
        try:
            yield
        finally:
            self._users.remove(user)
            if self._is_closing:
                self.close()

    def _watch(self, channel: Any) -> None:
        """An SFTP server responds to every block of a transfer, so it needs no probe."""
        receive = channel.recv

        def recv(size: int) -> Any:
            data = receive(size)
            self._responded_at = time.monotonic()
            return data

        channel.recv = recv

    def _responds(self) -> bool:
        """Calls that are late at the same time share one probe."""
        asked_at = time.monotonic()
        with self._probe_turn:
            if asked_at - self._responded_at < deadline_seconds():
                return True
            if self._is_sftp or self._probe is None or self._probe_failed_at >= asked_at:
                return False
            if not self._probe():
                self._probe_failed_at = time.monotonic()
                return False
            self._responded_at = time.monotonic()
            return True

    def late_seconds(self) -> float:
        """Returns for how long the most overdue of the running calls has been late, or 0."""
        now = time.monotonic()
        return now - min(self._late_since.copy().values(), default=now)

    def _wait[T](self, future: Future[T], seconds: float) -> T:
        def when_late() -> bool:
            if future not in self._late_since and self._probe is not None:
                self._late_since[future] = time.monotonic()
                logger.warning(
                    "a call to the object store has not finished within %.0f s. It continues while "
                    "the store responds, for up to %.0f s; if the store is only slow, raise %s",
                    seconds,
                    seconds * DEADLINES_MAX,
                    TIMEOUT_VARIABLE,
                )
            return self._responds()

        try:
            return _result(future, seconds, when_late)
        finally:
            self._late_since.pop(future, None)

    def __getattr__(self, name: str) -> Any:
        value = getattr(self._inner, name)
        return partial(self.call, value) if callable(value) else value

    def call[T](
        self, function: Callable[..., T], /, *args: Any, transfer_bytes: int = 0, **options: Any
    ) -> T:
        seconds = deadline_seconds(transfer_bytes)
        if inspect.iscoroutinefunction(wrapped := getattr(function, "__wrapped__", None)):
            owner = [function.__self__] if inspect.ismethod(function) else []
            loop = self._inner.loop
            future = asyncio.run_coroutine_threadsafe(wrapped(*owner, *args, **options), loop)
            return cast(T, self._wait(future, seconds))
        if self._is_sftp and self._pid != os.getpid():
            raise ConnectionError("the connection belongs to the parent process")
        with self._turn:
            if self._closed_after:
                raise StoreTimeoutError(self._closed_after)
            try:
                work = partial(function, *args, **options)
                return self._wait(_in_thread(work), seconds)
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
