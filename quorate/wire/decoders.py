"""Typed decoding with msgspec that is safe across threads and forks.

When msgspec first meets a Struct, dataclass, TypedDict or NamedTuple, it caches an empty table of
field types on the class, and then runs Python code to fill the table. Another thread, or a forked
child, that decodes the class meanwhile follows a null pointer. So every type is first prepared
under one lock. Decoding itself takes no lock.

Code that may run beside other threads uses this module instead of `msgspec.json.Decoder(T)`,
`msgspec.json.decode(type=T)` and `msgspec.convert`. Types without such classes need no care.
"""

from collections.abc import Callable
from functools import lru_cache
from typing import Any, overload

import msgspec

from ..system.fork_safety import fork_lock

Json = bytes | bytearray | memoryview | str | msgspec.Raw

_preparing: list[Any] = []  # Only the holder of the lock uses this list.


@overload
def decoder[T](kind: type[T], **options: Any) -> msgspec.json.Decoder[T]: ...
@overload
def decoder(kind: Any, **options: Any) -> msgspec.json.Decoder[Any]: ...
def decoder(kind: Any, **options: Any) -> msgspec.json.Decoder[Any]:
    """Returns `msgspec.json.Decoder(kind, **options)`."""
    return _prepare(msgspec.json.Decoder, kind, options)


def msgpack_decoder(kind: Any) -> msgspec.msgpack.Decoder[Any]:
    """Returns `msgspec.msgpack.Decoder(kind)`."""
    return _prepare(msgspec.msgpack.Decoder, kind, {})


def decode_msgpack[T](raw: bytes, *, type: type[T]) -> T:
    """Decodes like `msgspec.msgpack.decode`. For frequent calls, keep a `msgpack_decoder`."""
    value: T = msgpack_decoder(type).decode(raw)
    return value


def _prepare[T](make: Callable[..., T], kind: Any, options: dict[str, Any]) -> T:
    with fork_lock():
        depth = len(_preparing)
        try:
            _preparing.append(kind)
            return make(kind, **options)
        finally:
            del _preparing[depth:]


@lru_cache(maxsize=1024)
def _cached_decoder(kind: Any, strict: bool) -> msgspec.json.Decoder[Any]:
    with fork_lock():
        if _preparing:
            raise RuntimeError(
                "a signal handler or finalizer called Quorate while the same thread was preparing "
                f"to decode {_preparing[0]}: set a flag in the handler, and make the call later"
            )
        return decoder(kind, strict=strict)


@overload
def decode[T](raw: Json, *, type: type[T], strict: bool = True) -> T: ...
@overload
def decode(raw: Json, *, type: Any, strict: bool = True) -> Any: ...
def decode(raw: Json, *, type: Any, strict: bool = True) -> Any:
    """Decodes JSON like `msgspec.json.decode`. The type must be hashable."""
    return _cached_decoder(type, strict).decode(raw)


@overload
def convert[T](value: Any, type: type[T], **options: Any) -> T: ...
@overload
def convert(value: Any, type: Any, **options: Any) -> Any: ...
def convert(value: Any, type: Any, **options: Any) -> Any:
    """Converts a value like `msgspec.convert`. The type must be hashable."""
    # The table of a generic class is cached on the alias, so an equal alias is not enough.
    return msgspec.convert(value, _cached_decoder(type, True).type, **options)
