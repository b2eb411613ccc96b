"""The message in which nodes transfer history, and its checksum.

A message holds all jobs that finished in a range of the log, encoded as chunks, except for those
beyond the receiver's retention period. The seal is a digest of the content and the cluster id,
keyed with the cluster's secret if there is one. It keeps damaged pieces and pieces from other
clusters out of the file.
"""

from __future__ import annotations

import hashlib

import msgspec

from cluster.history.record_types import HistoryError, PastEvent
from cluster.history.step_journals import StoredSteps
from cluster.history.transfer.gaps import LogPlace

ROWS_MAX = 2_000  # about ten milliseconds of work at either end
BYTES_MAX = 1 << 20  # of payloads, outputs, logs and steps; a single row may be larger
SEAL_BYTES = 32
PERSON = b"quorate-history"


class TransferMessageError(HistoryError):
    """A received message of history is invalid. None of it was written."""


class TransferMessage(msgspec.Struct, array_like=True, frozen=True):
    """The history rows after (`index`, `after_id`) through (`next_index`, `next_after_id`).

    `chunks` are (format, blob). The sender may have pruned jobs that finished before
    `kept_from_ms`. `steps` are the step journals of the rows' durable functions, which earlier
    releases neither send nor read.
    """

    index: int
    after_id: int
    next_index: int
    next_after_id: int
    rows: int
    kept_from_ms: int
    chunks: list[tuple[int, bytes]]
    events: list[PastEvent]
    steps: list[StoredSteps] = []

    @property
    def start(self) -> LogPlace:
        return LogPlace(self.index, self.after_id)

    @property
    def end(self) -> LogPlace:
        return LogPlace(self.next_index, self.next_after_id)


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(TransferMessage).decode


class TransferCodec:
    """Encodes messages with a digest that is specific to one cluster, and verifies that digest."""

    def __init__(self, cluster_id: str, secret: str | None) -> None:
        key = hashlib.sha256(secret.encode()).digest() if secret else b""
        self._digest = hashlib.blake2b(
            cluster_id.encode(), digest_size=SEAL_BYTES, key=key, person=PERSON
        )

    def close(self, message: TransferMessage) -> bytes:
        content = _encode(message)
        return self._of(content) + content

    def open(self, sealed: bytes) -> TransferMessage:
        """Verifies and decodes a message. Raises TransferMessageError unless a node of this cluster
        sealed it."""
        content = memoryview(sealed)[SEAL_BYTES:]
        if self._of(content) != sealed[:SEAL_BYTES]:
            raise TransferMessageError(
                "the batch of finished jobs that another node sent is damaged, or is another "
                "cluster's"
            )
        try:
            return _decode(content)
        except msgspec.MsgspecError as error:
            raise TransferMessageError(
                "the batch of finished jobs that another node sent is not understood by this "
                f"release: {error}"
            ) from error

    def _of(self, content: bytes | memoryview) -> bytes:
        digest = self._digest.copy()
        digest.update(content)
        return digest.digest()
