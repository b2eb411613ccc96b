"""The manifest: a JSON description of a backup, stored as its first file."""

import hashlib
import re

import msgspec

FORMAT = 1
MANIFEST = "manifest.json"
STATE = "state.snap"
HISTORY = "history.mp"
STEPS = "steps.mp"  # The steps of finished durable functions. A backup may lack this part.
CHECK = re.compile(rb'"check": "[0-9a-f]{64}"')
NO_CHECK = b'"check": ""'


class ManifestPart(msgspec.Struct, frozen=True):
    """The size and hexadecimal SHA-256 of one file in a backup."""

    bytes: int
    sha256: str


class Manifest(msgspec.Struct, frozen=True, kw_only=True):
    """Describes a backup. `index` and `term` give its log position; times are epoch
    milliseconds.

    The counts are informational, because they were read slightly before or after that position.
    `history_lacks` lists the (first, last) log index ranges whose finished jobs are incomplete,
    and is None without history. `check` is the hexadecimal SHA-256 of the manifest with `check`
    empty.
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
    parts: dict[str, ManifestPart]
    check: str = ""


def encode_manifest(manifest: Manifest) -> bytes:
    without_checksum = msgspec.structs.replace(manifest, check="")
    text = msgspec.json.format(msgspec.json.encode(without_checksum), indent=2) + b"\n"
    return text.replace(NO_CHECK, b'"check": "%s"' % hashlib.sha256(text).hexdigest().encode())


def decode_manifest(data: bytes) -> Manifest:
    """Parse and verify a manifest. Raises ValueError if it is damaged or of an unknown format."""
    try:
        format_version = msgspec.json.decode(data, type=_Format).format
        if format_version != FORMAT:
            raise ValueError(
                f"the backup's format {format_version} is unknown to this release, which reads "
                f"{FORMAT}"
            )
        manifest = msgspec.json.decode(data, type=Manifest)
    except msgspec.DecodeError as error:
        raise ValueError(f"the backup's {MANIFEST} is unreadable: {error}") from error
    # Hash the raw bytes, because a later release may have added fields that this one drops.
    digest = hashlib.sha256(CHECK.sub(NO_CHECK, data)).hexdigest()
    if manifest.check != digest:
        raise ValueError(
            f"{MANIFEST} has a wrong checksum, so the backup is damaged: use an undamaged copy or "
            "a different backup"
        )
    return manifest


class _Format(msgspec.Struct):
    format: int
