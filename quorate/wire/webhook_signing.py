"""Signs the requests of alerts and `http` jobs according to Standard Webhooks."""

import base64
import binascii
import hmac
import re

SECRET_PREFIX = "whsec_"
BASE64 = re.compile(r"[A-Za-z0-9+/]+={0,2}")
SECRET_NOT_BASE64 = "this secret is not base64, which Standard Webhooks libraries require"


def signature_headers(secret: str, message_id: str, epoch_s: int, body: bytes) -> dict[str, str]:
    """Return the `webhook-*` headers. Without a secret, they have no signature."""
    headers = {"webhook-id": message_id, "webhook-timestamp": str(epoch_s)}
    if secret:
        signed = f"{message_id}.{epoch_s}.".encode() + body
        digests = [hmac.digest(key, signed, "sha256") for key in _signing_keys(secret)]
        signatures = [f"v1,{base64.b64encode(digest).decode()}" for digest in digests]
        headers["webhook-signature"] = " ".join(signatures)
    return headers


def decode_webhook_secret(secret: str) -> bytes:
    """Decode a secret as Standard Webhooks libraries do: base64 with optional padding and an
    optional `whsec_` prefix. Return empty bytes for a secret that most libraries reject."""
    text = secret.removeprefix(SECRET_PREFIX)
    try:
        return base64.b64decode(text + "==") if BASE64.fullmatch(text) else b""
    except binascii.Error:
        return b""


def _signing_keys(secret: str) -> list[bytes]:
    """Return the signing keys. The secret's raw text may be a second key, for receivers that were
    written for earlier releases."""
    library = decode_webhook_secret(secret)
    is_padded = (
        secret.startswith(SECRET_PREFIX) and len(secret.removeprefix(SECRET_PREFIX)) % 4 == 0
    )
    return [key for key in (library, b"" if library and is_padded else secret.encode()) if key]
