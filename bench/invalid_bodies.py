"""Invalid request bodies in every format, which all routes must refuse; see `extreme_requests`."""

from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

JSON, PACKED, LINES = "application/json", "application/msgpack", "application/x-ndjson"


class Body(NamedTuple):
    """A request body. `what` says what is extreme about it."""

    what: str
    content: Any  # Bytes are sent unchanged, and anything else as JSON.
    kind: str = JSON


def odd_bodies(size: int) -> Iterator[Body]:
    """Yield invalid bodies of about `size` bytes."""
    digits = b"9" * (size - 20)
    yield Body("opened and never closed", b"[" * size)
    yield Body("nested objects", b'{"a":' * (size // 5))
    yield Body("one number", b'{"priority":' + digits + b"}")
    yield Body("one fraction", b'{"priority":0.' + digits + b"}")
    yield Body("one unknown field", b'{"' + b"x" * (size - 10) + b'":1}')
    yield Body("many unknown fields", _object(b'"f%07d":1', size // 13))
    yield Body("the same field again and again", _object(b'"name":"a"', size // 11))
    yield Body("empty items", b"[" + b"{}," * (size // 3 - 2) + b"{}]")
    yield Body("blanks", b" " * size)
    yield Body("empty lines", b"\n" * size, LINES)
    yield Body("lines of nothing", b"{}\n" * (size // 3), LINES)
    yield Body("half a character at the end", b'{"name":"' + b"x" * (size - 20) + b'\\ud800"}')
    many = b'"\\ud83d\\ude00",' * (size // 15 - 2)
    yield Body("half a character after whole ones", b"[" + many + b'"\\ud800"]')
    yield Body("letters of another encoding", b'{"name":"' + b"\xe9" * (size - 12) + b'"}')
    yield Body("UTF-16", ('{"name":"' + "\xe9" * (size // 2 - 12) + '"}').encode("utf-16"))
    yield Body("letters of many bytes", ('{"name":"' + "\u20ac" * (size // 3 - 6) + '"}').encode())
    yield Body("packed: nothing, often", _packed(0xDD, size - 5) + b"\xc0" * (size - 5), PACKED)
    yield Body("packed: nested", b"\x91" * size, PACKED)
    pairs = size // 8
    fields = b"".join(b"\xa6%06d\xc0" % n for n in range(pairs))
    yield Body("packed: many fields", _packed(0xDF, pairs) + fields, PACKED)
    yield Body(
        "packed: bytes", b"\x81\xa4name\xc6" + (size - 11).to_bytes(4) + bytes(size - 11), PACKED
    )


def crowded_bodies(size: int, names: Iterable[str]) -> Iterator[Body]:
    """Yield bodies that fill each named list field with as many tiny items as fit in `size`."""
    for name in names:
        for item in (b"{}", b'""', b"0"):
            items = b",".join([item] * ((size - len(name) - 8) // (len(item) + 1)))
            yield Body(f"`{name}` full of {item.decode()}", b'{"%s":[%s]}' % (name.encode(), items))


def _packed(kind: int, count: int) -> bytes:
    return bytes((kind,)) + count.to_bytes(4)


def _object(field: bytes, count: int) -> bytes:
    if b"%" in field:
        return b"{" + b",".join([field % n for n in range(count)]) + b"}"
    return b"{" + b",".join([field] * count) + b"}"
