"""`quorate.Secret`: an explicit reference to a secret that the cluster stores."""

import os
import re
from typing import Self

from ..errors import PayloadInvalid
from ..wire.parsing import secret_references_in_requests as markers
from ..wire.parsing.stored_secret_references import EXPLICIT_SECRET, NAME, as_text_references

# Identifies the references that this process has made; see
# `wire.parsing.secret_references_in_requests`. The variable lets the files that the command line
# reads contain references, too.
_MARKER_FROM_ENV = os.environ.get("QUORATE_SECRET_MARKER", "")
if _MARKER_FROM_ENV and not markers.MARKER.fullmatch(_MARKER_FROM_ENV):
    raise ValueError(f"QUORATE_SECRET_MARKER must have {markers.MARKER_RULE}")
MARKER: str
MARKER_BYTES: bytes


def renew_marker() -> None:
    """Chooses this process's marker. A pool process calls it before it imports the application."""
    global MARKER, MARKER_BYTES
    MARKER = _MARKER_FROM_ENV or os.urandom(16).hex()
    MARKER_BYTES = MARKER.encode()


renew_marker()


class Secret(str):
    """Stands for a secret in a payload. The task receives the secret's value as a string.

    >>> await charge.submit(order=7, key=Secret("stripe"))
    >>> headers = {"Authorization": f"Bearer {Secret('stripe')}"}

    The string is a placeholder that only works in the process that created it. Create it where you
    submit the job, and do not store it or show it to users."""

    __slots__ = ()

    def __new__(cls, name: str) -> Self:
        if not isinstance(name, str) or not re.fullmatch(NAME, name):
            raise ValueError(
                "Secret() takes the name of a secret, without a tenant: up to 100 letters, digits, "
                "- and _"
            )
        return super().__new__(cls, markers.reference(name, MARKER))

    @property
    def name(self) -> str:
        """The name under which the secret is stored."""
        return self.split(":")[1]

    def __repr__(self) -> str:
        return f"Secret({self.name!r})"

    def __reduce__(self) -> tuple[type[Self], tuple[str]]:
        return type(self), (self.name,)


def encode_secret_refs(request: bytes) -> bytes:
    """Converts this process's secret placeholders in a request to the form that is sent. Raises
    PayloadInvalid for a misplaced one."""
    if request.find(MARKER_BYTES) < 0:
        return as_text_references(request)
    try:
        return markers.resolved_request(request, MARKER)
    except markers.Misplaced as error:
        raise PayloadInvalid(str(error)) from None


def resolved_payload(payload: bytes) -> bytes:
    """Converts this process's secret placeholders in a payload to the form that is sent."""
    return markers.resolved_payload(payload, MARKER)


def with_own_placeholders(request: bytes) -> bytes:
    """Converts the secret references in another process's request to this process's
    placeholders."""
    return markers.with_marker(request, MARKER) if request.find(EXPLICIT_SECRET) >= 0 else request
