"""Encrypts the files of an encrypted tenant in the store for large outputs.

Each file has its own random AES-256-GCM key, so the nonce can be constant. The key travels in the
file's reference, which the cluster encrypts like any payload.
"""

import secrets
from importlib.util import find_spec

lazy from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from ..errors import NonRetryable

KEY_BYTES = 32
NONCE = bytes(12)


class EncryptionUnavailable(NonRetryable):
    """A large value must be encrypted or decrypted, but `cryptography` is not installed."""

    code = "encryption_unavailable"


def is_installed() -> bool:
    return find_spec("cryptography") is not None


def encrypt(content: bytes) -> tuple[str, bytes]:
    """Returns a new key in hex digits, and the ciphertext. Raises EncryptionUnavailable."""
    key = secrets.token_hex(KEY_BYTES)
    return key, _cipher(key).encrypt(NONCE, content, None)


def decrypt(key: str, ciphertext: bytes) -> bytes | None:
    """Returns None if the key does not fit the ciphertext. Raises EncryptionUnavailable."""
    cipher = _cipher(key)
    from cryptography.exceptions import InvalidTag

    try:
        return cipher.decrypt(NONCE, ciphertext, None)
    except InvalidTag:
        return None


def _cipher(key: str) -> AESGCM:
    try:
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM
    except ImportError:
        raise EncryptionUnavailable(
            "the large values of an encrypted tenant are encrypted, which needs the package "
            "cryptography: run pip install 'quorate-scheduler[secrets]'"
        ) from None
    return AESGCM(bytes.fromhex(key))
