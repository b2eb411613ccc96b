"""What a backup says about itself: the first file of every backup, readable by people."""

from __future__ import annotations

import hashlib
import re

import msgspec

FORMAT = 1
MANIFEST = "manifest.json"
STATE = "state.snap"
HISTORY = "history.mp"
STEPS = "steps.mp"  # of finished durable functions; earlier releases restore without it
CHECK = re.compile(rb'"check": "[0-9a-f]{64}"')
NO_CHECK = b'"check": ""'


class Part(msgspec.Struct, frozen=True):
    """One file of the backup. `sha256` in hex."""

    bytes: int
    sha256: str


class Manifest(msgspec.Struct, frozen=True, kw_only=True):
    """`index` and `term` are the place in the log; times are epoch milliseconds.

    The counts are what the node held when the backup was asked for, a little before or after that
    place: something to look at, not to check against. `history_lacks` are stretches of the log
    (first and last entry) of whose finished jobs the history has not all; None if there is no
    history. `check` is the SHA-256 of the file as it is while that is empty, in hex.
    """

    format: int = FORMAT
    cluster_id: str
    node_id: str
    release: str
    index: int
    term: int
    created_ms: int
    jobs: int
    dead_letters: int
    schedules: int
    has_history: bool
    history_lacks: tuple[tuple[int, int], ...] | None = None
    parts: dict[str, Part]
    check: str = ""


def encode_manifest(manifest: Manifest) -> bytes:
    bare = msgspec.structs.replace(manifest, check="")
    text = msgspec.json.format(msgspec.json.encode(bare), indent=2) + b"\n"
    return text.replace(NO_CHECK, b'"check": "%s"' % hashlib.sha256(text).hexdigest().encode())


def decode_manifest(data: bytes) -> Manifest:
    """ValueError for what is damaged, or no manifest of a format that this release reads."""
    try:
        found = msgspec.json.decode(data, type=_Format).format
        if found != FORMAT:
            raise ValueError(f"format {found} is unknown to this release, which reads {FORMAT}")
        manifest = msgspec.json.decode(data, type=Manifest)
    except msgspec.DecodeError as error:
        raise ValueError(f"{MANIFEST} is unreadable: {error}") from error
    # Of the bytes as they are: a later release may have written fields that this one does not know.
    digest = hashlib.sha256(CHECK.sub(NO_CHECK, data)).hexdigest()
    if manifest.check != digest:
        raise ValueError(f"{MANIFEST} is damaged: take another backup")
    return manifest


class _Format(msgspec.Struct):
    format: int
