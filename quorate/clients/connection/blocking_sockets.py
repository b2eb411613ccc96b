"""The connections of the blocking client: plain sockets, used by the calling thread.

A call takes an idle connection or opens a new one, so calls never wait for each other, and no lock
is held during I/O. Sockets and TLS contexts are looked up when they are needed, which makes them
cooperative after gevent has patched the standard library.
"""

import os
import select
import socket
import ssl
import sys
import weakref
from collections import deque
from collections.abc import Mapping
from contextlib import suppress
from socket import socket as Socket
from threading import get_native_id
from time import monotonic
from typing import Any

from yarl import URL

from ...errors import ClosedMeanwhile
from ...system.fork_safety import import_module
from .credentials import Credentials, problem_with_redirect
from .gevent_threads import gevent_monkey
from .host_rotation import UNAVAILABLE, HostRotation
from .http1 import (
    IDLE_SECONDS,
    REDIRECTS,
    AnswerLostError,
    NotConnectedError,
    Origin,
    Response,
    ResponseParser,
    Timeout,
    origin_of,
    require_same_method,
)
from .signal_exceptions import reraise_if_from_caller
from .silence import AbandonedError, SilenceListener

IDLE_MAX = 64  # Connections that are kept for one node.
REDIRECTS_MAX = 10
RECEIVE_BYTES = 64 << 10
SLACK_SECONDS = 0.02  # Setting a timeout is a system call, so one that is this close is kept.
EARLY_ANSWER_SECONDS = 0.5
UNBLOCKED_BYTES = 4096  # An idle socket takes this much without blocking.


class Connection:
    """A blocking HTTP/1.1 connection to a node, which sends one request at a time."""

    __slots__ = ("_poll", "_timeout_seconds", "address", "parser", "socket", "used_at")

    def __init__(self, opened: Socket, address: str | None = None) -> None:
        self.address = address  # Set if the host name has several addresses.
        self.socket = opened
        self.parser = ResponseParser()
        self.used_at = 0.0
        self._timeout_seconds = -1.0
        self._poll = select.poll() if hasattr(select, "poll") else None
        if self._poll is not None:
            self._poll.register(opened, select.POLLIN)

    def is_usable(self, now: float) -> bool:
        """Returns False if the peer has closed the idle connection. A request that was sent over it
        would fail in a way that leaves its outcome unknown."""
        if now - self.used_at > IDLE_SECONDS:
            return False
        if self._poll is None:
            return not select.select([self.socket], [], [], 0)[0]
        return not self._poll.poll(0)

    def exchange(
        self,
        request: bytes,
        seconds: float,
        deadline: float,
        bytes_max: int,
        listener: SilenceListener | None,
    ) -> Response:
        """Sends a request and reads its response. Raises OSError and ValueError."""
        if listener and listener.silence_seconds < seconds and len(request) <= UNBLOCKED_BYTES:
            seconds = listener.silence_seconds  # This saves two system calls.
        if not -SLACK_SECONDS <= seconds - self._timeout_seconds <= SLACK_SECONDS:
            self._set_timeout(seconds)
        try:
            self.socket.sendall(request)
        except (ConnectionError, ssl.SSLError) as error:
            reraise_if_from_caller(error)
            # A server may refuse a large body and close the connection before it has read it all.
            self.parser.is_reusable = False
            self._set_timeout(EARLY_ANSWER_SECONDS)
        else:
            if len(request) > RECEIVE_BYTES:
                self._set_timeout(deadline - monotonic())
        if listener is not None and self.parser.is_reusable:
            data = self._receive_first(listener, deadline)
        else:
            data = self.socket.recv(RECEIVE_BYTES)
        while (response := self.parser.feed(data)) is None:
            bytes_max -= len(data)
            if bytes_max < 0:
                raise ValueError("the node's response is too long")
            self._set_timeout(deadline - monotonic())
            data = self.socket.recv(RECEIVE_BYTES)
        return response

    def _receive_first(self, listener: SilenceListener, deadline: float) -> bytes:
        seconds: float | None = listener.silence_seconds
        while seconds is not None:
            begun_at = monotonic()
            if begun_at + seconds > deadline:
                seconds = deadline - begun_at
            if seconds != self._timeout_seconds:
                self._set_timeout(seconds)
            try:
                return self.socket.recv(RECEIVE_BYTES)
            except TimeoutError as error:
                is_due = monotonic() - begun_at > 0.9 * seconds - SLACK_SECONDS
                reraise_if_from_caller(error, may_time_out=is_due)
            seconds = listener.on_silence()
        raise AbandonedError

    def _set_timeout(self, seconds: float) -> None:
        if seconds <= 0:
            raise TimeoutError("the request timed out")
        self._timeout_seconds = seconds
        self.socket.settimeout(seconds)


class SocketPool:
    """The connection pool of one client, for any number of threads and forked processes."""

    def __init__(self, credentials: Credentials, answer_bytes_max: int = sys.maxsize) -> None:
        self._response_bytes_max = answer_bytes_max
        self._credentials = credentials
        self._idle: dict[str, deque[Connection]] = {}  # By node, the most recently used last.
        self.busy: set[Connection] = set()
        self._pid = os.getpid()
        self.rotation = HostRotation()
        self._is_closed = False
        weakref.finalize(self, _close_idle, self._idle)

    def ask(
        self,
        method: str,
        node: str,
        target: str,
        body: bytes | None,
        head: Mapping[str, str],
        timeout: Timeout,
        *,
        listener: SilenceListener | None = None,
    ) -> Response:
        """Sends a request and follows redirects. Raises NotConnectedError if nothing was sent,
        ClosedMeanwhile, and otherwise AnswerLostError."""
        key = self._credentials.key()
        for _ in range(REDIRECTS_MAX):
            origin = origin_of(node)
            request = origin.request(method, target, head, key, body)
            response = self._exchange(node, origin, request, timeout, listener)
            if response.status not in REDIRECTS or "Location" not in response.headers:
                return response
            current_url = URL(node + target, encoded=True)
            redirect_url = _redirect_url(current_url, response.headers["Location"])
            if key is not None and (problem := problem_with_redirect(current_url, redirect_url)):
                raise AnswerLostError(problem)
            require_same_method(method, response.status, str(redirect_url))
            if redirect_url.origin() == current_url.origin():
                redirect_url = redirect_url.with_user(current_url.user).with_password(
                    current_url.password
                )
            node, target = str(redirect_url.with_path("")).rstrip("/"), redirect_url.raw_path_qs
        raise AnswerLostError(
            f"the request was redirected {REDIRECTS_MAX} times, which is the limit: check the "
            "node's address and any proxy"
        )

    def _exchange(
        self,
        node: str,
        origin: Origin,
        request: bytes,
        timeout: Timeout,
        listener: SilenceListener | None,
    ) -> Response:
        if self._pid != os.getpid():  # Servers such as uWSGI fork without Python's fork hooks.
            self._forget_parent()
        now, seconds = monotonic(), timeout.total
        deadline = now + seconds
        # A socket of gevent works only in the thread that has opened it.
        place = f"{node} {get_native_id()}" if gevent_monkey() else node
        idle = self._idle.get(place)
        if idle is None:
            idle = self._idle.setdefault(place, deque())
        connection = self._take_usable(origin, idle, now)
        if connection is None:
            connection = self._open(origin, timeout.connect, deadline)
            seconds = deadline - monotonic()
        self.busy.add(connection)
        is_reusable = False
        try:
            if self._is_closed:
                raise ClosedMeanwhile
            response = connection.exchange(
                request, seconds, deadline, self._response_bytes_max, listener
            )
            is_reusable = connection.parser.is_reusable and len(idle) < IDLE_MAX
            if response.status in UNAVAILABLE:
                self.rotation.failed(origin.host_and_port, connection.address)
            return response
        except (OSError, ValueError) as error:
            # After a failed send, `exchange` uses a shorter timeout.
            is_due = monotonic() > deadline - seconds / 10 - SLACK_SECONDS
            reraise_if_from_caller(error, may_time_out=is_due or not connection.parser.is_reusable)
            if self._is_closed:
                raise ClosedMeanwhile from None
            self.rotation.failed(origin.host_and_port, connection.address)
            raise AnswerLostError(str(error) or type(error).__name__) from error
        finally:
            self.busy.discard(connection)
            if is_reusable and not self._is_closed:
                connection.used_at = monotonic()
                idle.append(connection)
            else:  # Also after an interrupt: the next request must not read this one's response.
                connection.socket.close()

    def _take_usable(
        self, origin: Origin, idle: deque[Connection], now: float
    ) -> Connection | None:
        while True:
            try:
                connection = idle.pop()
            except IndexError:
                return None
            if connection.is_usable(now) and (
                connection.address is None
                or connection.address == self.rotation.current(origin.host_and_port)
            ):
                return connection
            connection.socket.close()

    def _open(self, origin: Origin, seconds: float, deadline: float) -> Connection:
        """Connects to the best address of the host that accepts within `seconds`."""
        _close_idle(self._idle, monotonic() - IDLE_SECONDS)
        import_module("encodings.idna")  # The lookup would import it without regard to forks.
        host = origin.host_and_port
        try:
            found = socket.getaddrinfo(*host, type=socket.SOCK_STREAM)
            by_address = {str(info[4][0]): info for info in found}
            addresses = self.rotation.in_turn(host, by_address)
            for address in addresses:
                family, *_, target = by_address[address]
                try:
                    sock = self._connect(
                        origin, family, target, min(seconds, deadline - monotonic())
                    )
                except OSError as error:
                    reraise_if_from_caller(error)
                    self.rotation.failed(host, address)
                    if address == addresses[-1] or monotonic() >= deadline:
                        raise
                else:
                    return Connection(sock, address if len(addresses) > 1 else None)
        except (OSError, UnicodeError) as error:
            reraise_if_from_caller(error)
            raise NotConnectedError(str(error) or type(error).__name__) from error
        raise NotConnectedError("the host name has no address")

    def _connect(
        self, origin: Origin, family: int, target: tuple[object, ...], seconds: float
    ) -> socket.socket:
        sock = socket.socket(family, socket.SOCK_STREAM)
        try:
            sock.settimeout(max(seconds, 0.001))
            sock.connect(target)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if not origin.is_tls:
                return sock
            context = self._credentials.tls.context()
            return context.wrap_socket(sock, server_hostname=origin.host.rstrip("."))
        except BaseException:
            sock.close()
            raise

    def _forget_parent(self) -> None:
        """Drops the connections inherited through a fork. They stay open in the parent."""
        _close_idle(self._idle)
        self.busy, self._pid = set(), os.getpid()

    def close(self) -> None:
        """Closes the connections. Calls in progress raise ClosedMeanwhile in their threads."""
        if self._pid != os.getpid():
            self._forget_parent()
        self._is_closed = True
        _close_idle(self._idle)
        for connection in list(self.busy):
            with suppress(OSError):
                _shut_down(connection.socket)


def _shut_down(sock: Any) -> None:
    if isinstance(sock, socket.SocketType):
        # `SSLSocket.shutdown` would let a concurrent send go out unencrypted.
        socket.SocketType.shutdown(sock, socket.SHUT_RDWR)
    else:  # eventlet's wrapper of a socket without TLS
        sock.shutdown(socket.SHUT_RDWR)


def _close_idle(pools: dict[str, deque[Connection]], used_before: float = float("inf")) -> None:
    for idle in list(pools.values()):
        with suppress(IndexError):  # Other threads take connections meanwhile.
            while idle[0].used_at < used_before:
                idle.popleft().socket.close()


def _redirect_url(current_url: URL, location: str) -> URL:
    with suppress(ValueError):
        redirect_url = current_url.join(URL(location))
        if redirect_url.scheme in ("http", "https") and redirect_url.host:
            return redirect_url
    raise AnswerLostError(
        f"the request was redirected to {location[:100]!r}, which is not an HTTP URL"
    )
