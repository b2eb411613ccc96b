"""Encryption at rest for secrets and payloads, with keys that never enter the Raft log.

Each node reads the keys from its settings. The first key encrypts and all keys can decrypt, so an
operator rotates keys by putting a new key before the old ones.
"""

import contextlib
import hashlib
import secrets
from collections.abc import Sequence
from pathlib import Path
from typing import Self

lazy from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from cluster.settings import Settings
from quorate.wire.parsing.text_encodings import decode_secret

KEY_BYTES, FINGERPRINT_BYTES, NONCE_BYTES = 32, 4, 12


class CannotEncrypt(Exception):
    """This node lacks an encryption key or the `cryptography` package. The message gives the
    fix."""


class Encryption:
    """Encrypts and decrypts with AES-256-GCM. An encrypted value (a "box") consists of the key's
    fingerprint, a nonce and the ciphertext."""

    def __init__(self, keys: Sequence[bytes]) -> None:
        self._keys = {hashlib.sha256(key).digest()[:FINGERPRINT_BYTES]: key for key in keys}

    @classmethod
    def of(cls, settings: Settings) -> Self:
        words = (settings.encryption_key or "").split()
        return cls([bytes.fromhex(word) for word in words if "=" not in word])

    @property
    def is_on(self) -> bool:
        return bool(self._keys)

    def seal(self, plaintext: bytes, associated_data: str) -> bytes:
        """Encrypt `plaintext` with the first key. `associated_data` is authenticated data that
        names what is encrypted; decryption needs the same `associated_data`. Raises
        CannotEncrypt."""
        if not self._keys:
            raise CannotEncrypt(
                "the leader has no encryption key: generate one with `openssl rand -hex "
                "32` and set it as encryption_key_file on all nodes"
            )
        fingerprint, key = next(iter(self._keys.items()))
        nonce = secrets.token_bytes(NONCE_BYTES)
        return (
            fingerprint + nonce + _cipher(key).encrypt(nonce, plaintext, associated_data.encode())
        )

    def is_newest(self, box: bytes) -> bool:
        """Return whether `box` was encrypted with the current (first) key."""
        return box[:FINGERPRINT_BYTES] == next(iter(self._keys), None)

    def has_key_for(self, box: bytes) -> bool:
        return box[:FINGERPRINT_BYTES] in self._keys

    def open(self, box: bytes, associated_data: str) -> bytes:
        """Decrypt `box`. Raises CannotEncrypt if this node lacks its key."""
        key = self._keys.get(box[:FINGERPRINT_BYTES])
        if key is None:
            raise CannotEncrypt(
                "the leader lacks the encryption key that this value was stored with: "
                "add that key to encryption_key_file, below the newer key"
            )
        nonce, ciphertext = (
            box[FINGERPRINT_BYTES:][:NONCE_BYTES],
            box[FINGERPRINT_BYTES + NONCE_BYTES :],
        )
        return _cipher(key).decrypt(nonce, ciphertext, associated_data.encode())


class TenantKeys:
    """Looks up per-tenant keys, which encrypt only the data keys of that tenant's payloads.

    They are listed among the other keys as `tenant=KEY`. The key file is reloaded when it changes,
    so adding a tenant needs no restart.
    """

    def __init__(self, text: str | None = None, file: Path | None = None) -> None:
        self._text = text or ""
        self._file = file
        self._mtime_ns = 0

    @classmethod
    def of(cls, settings: Settings) -> Self:
        return cls(settings.encryption_key, settings.encryption_key_file)

    def find(self, tenant: str) -> Encryption:
        """Return the tenant's `Encryption`, which has no keys if none is configured."""
        self._reload_if_changed()
        prefix = f"{tenant}="
        entries = [word for word in self._text.split() if word.startswith(prefix)]
        try:
            return Encryption([bytes.fromhex(word.removeprefix(prefix)) for word in entries])
        except ValueError:
            return Encryption(())

    def fingerprints(self) -> set[tuple[str, bytes]]:
        """Return (tenant, fingerprint) for every tenant key. A box starts with its key's
        fingerprint."""
        self._reload_if_changed()
        found = set()
        for tenant, _, key in (word.rpartition("=") for word in self._text.split()):
            with contextlib.suppress(ValueError):
                found.add((tenant, hashlib.sha256(bytes.fromhex(key)).digest()[:FINGERPRINT_BYTES]))
        return found

    def _reload_if_changed(self) -> None:
        if self._file is None:
            return
        try:
            changed_ns = self._file.stat().st_mtime_ns
            if changed_ns != self._mtime_ns:
                self._text, self._mtime_ns = decode_secret(self._file.read_bytes()), changed_ns
        except OSError, ValueError:
            return  # Keep using the keys that were read last.


def _cipher(key: bytes) -> AESGCM:
    """Create the cipher. Raises CannotEncrypt if `cryptography` is not installed."""
    try:
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM
    except ImportError:
        raise CannotEncrypt(
            "the leader lacks the package cryptography: install quorate-scheduler[secrets] on "
            "every node"
        ) from None
    return AESGCM(key)
