"""Parsers for user input, shared by flags, environment variables, files and requests.

Both the client and the server use this package, and it imports neither. Every parser raises a
ValueError that says what is wrong and what to write instead.
"""

from importlib import import_module

# Earlier releases offered these modules as attributes of `quorate.parsing`.
__all__ = ["durations", "moments", "sizes", "switches", "traces"]


def __getattr__(name: str) -> object:
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return import_module(f"{__name__}.{name}")
