"""The HTTP client for user-supplied URLs. The code is in `quorate.system.outgoing`."""

from quorate.system.outgoing import (
    AddressNotAllowed,
    AddressRules,
    Answer,
    NotAllowed,
    NotAnswered,
    NotReadable,
    Outgoing,
)

__all__ = [
    "AddressNotAllowed",
    "AddressRules",
    "Answer",
    "NotAllowed",
    "NotAnswered",
    "NotReadable",
    "Outgoing",
]
