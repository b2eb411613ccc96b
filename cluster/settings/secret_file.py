"""Reads secrets from files, as Docker, Kubernetes and systemd provide them."""

from __future__ import annotations

from pathlib import Path

from quorate.wire.parsing.text_encodings import decode_secret

from .addresses import SettingsError


def secret_of(path: Path, given: str | None, name: str) -> str:
    """Return the secret in `path`, without trailing line breaks.

    `given` is the value of the setting `name`, if that is also set; the two must be equal. Raises
    SettingsError.
    """
    try:
        secret = decode_secret(path.read_bytes()).rstrip("\r\n")
    except OSError as error:
        raise SettingsError(
            f"{name}_file = {str(path)!r} cannot be read ({error.strerror}): check the "
            "path and its permissions"
        ) from None
    except ValueError:
        raise SettingsError(
            f"{name}_file = {str(path)!r} is not text: fill it with e.g. the output of "
            "`openssl rand -base64 32`"
        ) from None
    if not secret:
        raise SettingsError(f"{name}_file = {str(path)!r} is empty: write a secret into it")
    if given not in (None, secret):
        raise SettingsError(f"{name} and {name}_file are both set, and differ: leave one out")
    return secret
