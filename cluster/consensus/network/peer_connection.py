"""One TCP connection to another member: the handshake and framing, without Raft logic.

A link moves through the states GREETING, HELLO, UP and CLOSED, and never goes back. A reconnect
creates a new link with a higher epoch, so that frames from the old link can be recognized.
"""

import asyncio
import enum
import hmac
import logging
import os
import socket
import ssl
from typing import cast

import msgspec

from cluster.consensus.members.refused_connection_messages import COPIED_FOLDER, REPORTED_REASONS
from quorate.system.parent_only_descriptors import PARENT_ONLY_SOCKETS

from .message_format import (
    EMPTY_BLOB,
    FRAME_BYTES_MAX,
    HEAD_BYTES_MAX,
    Blob,
    FrameDecoder,
    FrameError,
    Hello,
    RaftMessage,
    RefusalFrame,
    encode_frame,
)
from .tls import certificate_node_ids, tls_failure_reason
lazy from .mesh import Mesh

logger = logging.getLogger("quorate.consensus.link")

WRITE_HIGH_BYTES = 4 << 20
WRITE_DROP_BYTES = 96 << 20  # A peer is disconnected if its write buffer exceeds this.
FULL_READ_BYTES = 256_000  # uvloop reads at most this much from a socket at a time.
UNACKNOWLEDGED_MAX_MS = 2000
JOIN_BYTES = 16 << 10  # small frames are joined into one write


class LinkState(enum.Enum):
    GREETING = 1
    HELLO = 2
    UP = 3
    CLOSED = 4


class PeerLink(asyncio.Protocol):
    """A dialed or accepted peer connection. `peer` is set once its `Hello` has arrived."""

    def __init__(self, mesh: Mesh, key: bytes, dialed_peer: str | None) -> None:
        self._mesh = mesh
        self._transport: asyncio.Transport | None = None
        self._decoder = FrameDecoder(HEAD_BYTES_MAX)  # The limit is raised after a valid Hello.
        self.dialed_peer = dialed_peer
        self.source = ""  # the address an accepted connection came from
        self.certificate_ids: frozenset[str] | None = None  # the ids in its certificate, with TLS
        self.handshake = Handshake(
            key, is_dialer=dialed_peer is not None, also_accepted=mesh.accepted_keys
        )
        self.state = LinkState.GREETING
        self.peer = ""
        self.epoch = 0
        self.hello: Hello | None = None
        # The incarnation id that this node last sent.
        self.announced_incarnation: str | None = None
        self.writable = True
        self.last_read = mesh.clock()
        self.has_written = False  # Whether anything was sent since the last keep-alive check.
        self.closed = asyncio.get_running_loop().create_future()
        self._handshake_timer: asyncio.TimerHandle | None = None

    @property
    def initiator(self) -> str:
        return self._mesh.node_id if self.dialed_peer is not None else self.peer

    @property
    def is_receiving(self) -> bool:
        return self._decoder.is_inside_frame

    def start_handshake_timer(self) -> None:
        """Start the handshake timeout."""
        self._handshake_timer = asyncio.get_running_loop().call_later(
            self._mesh.handshake_timeout_s, self._on_handshake_timeout
        )

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        if self.state is LinkState.CLOSED:
            self._transport.abort()
            return
        self._transport.set_write_buffer_limits(high=WRITE_HIGH_BYTES)
        if self._mesh.certificates is not None:
            self.certificate_ids = certificate_node_ids(transport.get_extra_info("peercert"))
            if self.dialed_peer is not None and self.dialed_peer not in self.certificate_ids:
                self.close("wrong_certificate")
                return
        self._set_socket_options()
        if self._handshake_timer is None:
            self.start_handshake_timer()
        greeting = self.handshake.begin()
        if greeting:
            self._transport.write(greeting)

    def _set_socket_options(self) -> None:
        """Disable Nagle's algorithm and set a short timeout for unacknowledged data. After a
        partition, TCP would back off for longer than the partition lasted, while reconnecting is
        immediate. A paused peer is not affected, because its kernel still acknowledges."""
        assert self._transport is not None
        sock = self._transport.get_extra_info("socket")
        if sock is None:
            return
        PARENT_ONLY_SOCKETS.add(self)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if hasattr(socket, "TCP_USER_TIMEOUT"):  # Linux
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, UNACKNOWLEDGED_MAX_MS)

    def fileno(self) -> int:
        """Return the descriptor of the connection, or -1 if it has none."""
        if self._transport is None or self.state is LinkState.CLOSED:
            return -1
        sock = None if self._transport.is_closing() else self._transport.get_extra_info("socket")
        return sock.fileno() if sock is not None and hasattr(sock, "fileno") else -1

    def data_received(self, data: bytes) -> None:
        mesh = self._mesh
        self.last_read = mesh.clock()
        mesh.counters.bytes_in += len(data)
        try:
            if self.state is LinkState.GREETING:
                self._feed_handshake(data)
            elif self.state is not LinkState.CLOSED:
                self._handle_frames(data)
        except (HandshakeError, FrameError) as error:
            self.close(error.reason)

    def send_hello(self) -> None:
        """Send this node's `Hello`."""
        hello = self._mesh.hello()
        if self.dialed_peer is not None:
            hello = self._mesh.complete_hello(hello, self.dialed_peer)
        self.announced_incarnation = hello.incarnation
        self.send(hello)

    def _feed_handshake(self, data: bytes) -> None:
        answer = self.handshake.feed(data)
        if answer and self._transport is not None:
            self._transport.write(answer)
        if self.handshake.rest is None:
            return
        self.state = LinkState.HELLO
        if self.dialed_peer is not None:
            self.send_hello()
        if self.handshake.rest:
            self._handle_frames(self.handshake.rest)

    def _handle_frames(self, data: bytes) -> None:
        mesh = self._mesh
        for message, blob in self._decoder.frames(data):
            if self.state is not LinkState.UP or isinstance(message, (Hello, RefusalFrame)):
                self._handle_control_message(message)
            else:
                mesh.counters.frames_in += 1
                mesh.receive(self, message, blob)
        if not mesh.inbox:
            return
        if len(data) < FULL_READ_BYTES:
            mesh.arrived()
        else:  # More data follows at once. Handling each read here would starve other callbacks.
            mesh.wake()

    def _handle_control_message(self, message: RaftMessage) -> None:
        if isinstance(message, RefusalFrame):
            self._mesh.on_refused(self, message.reason)
            raise HandshakeError("refused_by_peer")
        if self.state is LinkState.HELLO:
            self._handle_hello(message)
        elif isinstance(message, Hello):
            self._handle_repeated_hello(message)

    def _handle_hello(self, message: RaftMessage) -> None:
        if not isinstance(message, Hello):
            raise HandshakeError("no_hello")
        self.hello = message
        self.peer = message.node_id
        if self.certificate_ids is not None and message.node_id not in self.certificate_ids:
            raise HandshakeError("wrong_certificate")
        refusal = self._mesh.rejection_reason(self)
        if refusal:
            self.refuse(refusal)
            return
        if self._handshake_timer is not None:
            self._handshake_timer.cancel()
        if self.dialed_peer is None:
            self.send_hello()
        self.state = LinkState.UP
        self._decoder.bytes_max = FRAME_BYTES_MAX
        self._mesh.link_up(self)

    def _handle_repeated_hello(self, hello: Hello) -> None:
        """Handle a repeated `Hello`, in which only the peer's incarnation id may have changed."""
        assert self.hello is not None
        self.hello = msgspec.structs.replace(self.hello, incarnation=hello.incarnation)
        self._mesh.revalidate_peers()

    def announce_incarnation(self, incarnation: str) -> None:
        """Resend `Hello` if this node's incarnation id has changed."""
        if self.announced_incarnation != incarnation:
            self.send_hello()

    def refuse(self, reason: str) -> None:
        """Close the link, first sending the reason if the peer needs it, or `Hello` to a joining
        node. A node of another cluster gets `Hello` too, so that it can tell what is wrong."""
        if reason in ("introduction", "other_cluster", COPIED_FOLDER) and self.dialed_peer is None:
            self.send(self._mesh.hello())
        elif reason in REPORTED_REASONS:
            self.send(RefusalFrame(reason))
        transport, self._transport = self._transport, None
        self._finish(reason)
        if transport is not None:
            transport.close()  # unlike abort(), lets the last frame out

    def send(self, message: RaftMessage, blob: Blob = EMPTY_BLOB) -> bool:
        """Send a message. Return False if the link is closed, or is closed now because of
        overflow."""
        transport = self._transport
        if transport is None or self.state is LinkState.CLOSED:
            return False
        head = encode_frame(message, blob)
        if not self.writable and transport.get_write_buffer_size() > WRITE_DROP_BYTES:
            self.close("write_overflow")
            return False
        if not blob.size:
            transport.write(head)
        elif blob.size <= JOIN_BYTES:
            transport.write(b"".join((head, *blob.parts)))
        else:
            transport.writelines((head, *blob.parts))
        self.has_written = True
        counters = self._mesh.counters
        counters.frames_out += 1
        counters.bytes_out += len(head) + blob.size
        return True

    def pause_writing(self) -> None:
        self.writable = False

    def resume_writing(self) -> None:
        self.writable = True
        self._mesh.wake()

    def eof_received(self) -> bool:
        return False

    def connection_lost(self, exc: Exception | None) -> None:
        if exc is not None and self.state is LinkState.UP:
            logger.info("the Raft connection is lost: the link with %s broke: %r", self.peer, exc)
        if isinstance(exc, ssl.SSLError):
            self._finish(tls_failure_reason(exc))
        elif self.state is LinkState.UP:
            self._finish("")
        else:
            self._finish("connection_lost" if self.dialed_peer is None else "hung_up")

    def close(self, reason: str) -> None:
        """Drops the connection at once; `reason` is counted ("" counts nothing)."""
        self._finish(reason)
        if self._transport is not None:
            self._transport.abort()

    def _finish(self, reason: str) -> None:
        if self.state is LinkState.CLOSED:
            return
        was_up = self.state is LinkState.UP
        self.state = LinkState.CLOSED
        if self._handshake_timer is not None:
            self._handshake_timer.cancel()
        if reason:
            self._mesh.counters.dropped[reason] += 1
        if not self.closed.done():
            self.closed.set_result(None)
        self._mesh.link_down(self, reason, was_up=was_up)

    def _on_handshake_timeout(self) -> None:
        if self.state in (LinkState.GREETING, LinkState.HELLO):
            self.close("handshake_timeout")


# -- handshake -------------------------------------------------------------------------------------
# Mutual challenge-response authentication with the cluster secret, before any frame is parsed.
#
# Each side sends a fixed-size greeting with a fresh nonce, then an HMAC over both nonces and its
# role. This rejects replayed and reflected proofs. The handshake does not encrypt; use TLS for
# that.

MAGIC = b"QRTRAFT1"
NONCE_BYTES = 32
PROOF_BYTES = 32
TLS_RECORDS = (b"\x16\x03", b"\x15\x03")  # The first bytes of a TLS handshake and of a TLS alert.
GREETING_BYTES = len(MAGIC) + NONCE_BYTES


class HandshakeError(Exception):
    """The peer was not accepted as a member; `reason` is a counter name."""

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason


class Handshake:
    """One side of the handshake, without I/O. `begin()` and `feed()` return the bytes to send. On
    success, `rest` holds any bytes received after the handshake.

    The dialer proves itself first, so a listener never gives a proof to an unauthenticated peer.
    A listener accepts `key` and the keys in `also_accepted`, and answers with the dialer's key.
    """

    def __init__(
        self,
        key: bytes,
        *,
        is_dialer: bool,
        nonce: bytes | None = None,
        also_accepted: tuple[bytes, ...] = (),
    ) -> None:
        self._key = key
        self._also_accepted = () if is_dialer else also_accepted
        self._is_dialer = is_dialer
        self._own_nonce = nonce or os.urandom(NONCE_BYTES)
        self._peer_nonce = b""
        self._buffer = b""
        self.rest: bytes | None = None

    def begin(self) -> bytes:
        return MAGIC + self._own_nonce if self._is_dialer else b""

    def feed(self, data: bytes) -> bytes:
        """Consume received bytes and return the reply. On HandshakeError, close the connection."""
        self._buffer += data
        answer = b""
        if not self._peer_nonce:
            if not MAGIC.startswith(self._buffer[: len(MAGIC)]):
                is_tls = self._buffer[:2] in TLS_RECORDS
                raise HandshakeError("tls_on_one_side" if is_tls else "bad_greeting")
            if len(self._buffer) < GREETING_BYTES:
                return b""
            self._peer_nonce = self._take(GREETING_BYTES)[len(MAGIC) :]
            answer = self._own_proof() if self._is_dialer else MAGIC + self._own_nonce
        if len(self._buffer) >= PROOF_BYTES and self.rest is None:
            self._key = self._key_of(self._take(PROOF_BYTES))
            if not self._is_dialer:
                answer += self._own_proof()
            self.rest = self._buffer
        return answer

    def _take(self, count: int) -> bytes:
        taken, self._buffer = self._buffer[:count], self._buffer[count:]
        return taken

    def _own_proof(self) -> bytes:
        return self._digest(self._key, self._is_dialer)

    def _key_of(self, proof: bytes) -> bytes:
        """Return the key with which the peer has made its proof. Raises HandshakeError."""
        for key in (self._key, *self._also_accepted):
            if hmac.compare_digest(proof, self._digest(key, not self._is_dialer)):
                return key
        raise HandshakeError("bad_proof")

    def _digest(self, key: bytes, of_dialer: bool) -> bytes:
        dialer, listener = (
            (self._own_nonce, self._peer_nonce)
            if self._is_dialer
            else (self._peer_nonce, self._own_nonce)
        )
        role = b"dialer\n" if of_dialer else b"listener\n"
        return hmac.digest(key, role + dialer + listener, "sha256")
