"""Encodes a job's trace context as whitespace after the JSON of its payload.

JSON decoders ignore it, and it passes through the logs and snapshots of every release to the
worker. `flags_encoded_as_whitespace` uses whitespace in a similar way.
"""

from __future__ import annotations

TRACEPARENT_PATTERN = r"^00-[0-9a-f]{32}-[0-9a-f]{16}-[0-9a-f]{2}$(?!\n)"  # W3C Trace Context
TRACEPARENT_MARK = b"\t" * 8  # Starts the encoded trace. It has no meaning inside indented JSON.
BITS = 200
_SIZE = len(TRACEPARENT_MARK) + BITS
_TO_BLANKS = bytes.maketrans(b"01", b" \t")
_TO_BITS = bytes.maketrans(b" \t", b"01")


def with_traceparent(text: bytes, traceparent: str) -> bytes:
    """Returns the payload with the submitter's `traceparent` appended."""
    _, trace_id, span_id, flags = traceparent.split("-")
    bits = f"{int(trace_id + span_id + flags, 16):0{BITS}b}"
    return text + TRACEPARENT_MARK + bits.encode().translate(_TO_BLANKS)


def split_traceparent(text: bytes) -> tuple[bytes, str]:
    """Returns the original payload and its `traceparent`, which is empty if there is none."""
    blanks = text[-_SIZE:]
    if len(text) <= _SIZE or not blanks.startswith(TRACEPARENT_MARK) or blanks.strip(b" \t"):
        return text, ""
    ids = f"{int(blanks[len(TRACEPARENT_MARK) :].translate(_TO_BITS), 2):050x}"
    return text[:-_SIZE], f"00-{ids[:32]}-{ids[32:48]}-{ids[48:]}"
