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

# A saved error names its class by module, and workers of every release know this module.
for _error in (AddressNotAllowed, NotAllowed, NotAnswered, NotReadable):
    _error.__module__ = __name__
