"""Turns payloads and results into JSON text and back, by the annotations of the task.

JSON only, never pickle: a payload must outlive the code that wrote it.
"""

from __future__ import annotations

import gc
import math
import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Self

import msgspec

from ..errors import PayloadInvalid, TaskDefinitionError
from ..wire.parsing.nesting import NESTED_MAX, is_too_deep
from .foreign import (
    ModelError,
    from_plain,
    has_pydantic_model,
    is_pydantic_model,
    pydantic_reader,
    to_plain,
    told_of,
)
from .texts import safe_parts

Decoder = Callable[[bytes], Any]

LARGE_BYTES = 1 << 20


class FilledPayload(bytes):
    """With secrets in it, which are here by their names, too. `stored` is the payload that the
    cluster has, with references to them."""

    stored: bytes
    by_name: dict[str, str]

    def __new__(cls, filled: bytes, stored: bytes, by_name: dict[str, str]) -> Self:
        made = super().__new__(cls, filled)
        made.stored, made.by_name = stored, by_name
        return made

    @property
    def secrets(self) -> tuple[str, ...]:
        return tuple(self.by_name.values())


_encoder = msgspec.json.Encoder(enc_hook=to_plain)
_packer = msgspec.msgpack.Encoder(enc_hook=to_plain)
# In MessagePack: a float whose exponent is all ones. An integer may look like one.
_PERHAPS_NOT_FINITE = re.compile(rb"\xcb[\x7f\xff][\xf0-\xff]")


def encode(value: Any) -> bytes:
    """JSON text of a payload, result or request. PayloadInvalid when it has no JSON form."""
    try:
        text = _encoder.encode(value)
        if value is not None and text.find(b"null") >= 0:  # what becomes of a float that JSON lacks
            _refuse_not_finite(value)
    except (TypeError, ValueError, OverflowError, RecursionError) as error:
        raise PayloadInvalid(f"the value has no JSON form: {error}") from error
    return text


def encode_result(value: Any) -> bytes:
    """The same for what a task returned: its work is done, so text that UTF-8 cannot hold is
    escaped instead of refused."""
    try:
        text = encode(value)
    except PayloadInvalid as error:
        if not isinstance(error.__cause__, UnicodeEncodeError):
            raise
        text = encode(safe_parts(msgspec.to_builtins(value, enc_hook=to_plain)))
    if is_too_deep(text):
        raise PayloadInvalid(f"the result is nested too deeply: {NESTED_MAX} levels are allowed")
    return text


def encode_alike(values: Sequence[Any], read_all: Decoder) -> list[bytes] | None:
    """`encode` of each, checked by what reads a list of them: for many, that costs a tenth. None if
    something is wrong with one, which `encode` or its own decoder can tell."""
    try:
        texts = [*map(_encoder.encode, values)]
        together = b"[%b]" % b",".join(texts)
        if together.find(b"null") >= 0:
            _refuse_not_finite(values)
        return texts if len(read_all(together)) == len(texts) else None
    except (TypeError, ValueError, OverflowError, RecursionError, PayloadInvalid):
        return None


def _refuse_not_finite(value: Any) -> None:
    """Looks at every part of a value only where one of them may be such a float."""
    packed = _packer.encode(value)
    if not _PERHAPS_NOT_FINITE.search(packed):
        return
    try:
        parts = [msgspec.msgpack.decode(packed, strict=False)]
    except msgspec.DecodeError:  # JSON text that was handed over as it is stands in it
        return
    while parts:
        part = parts.pop()
        if isinstance(part, float) and not math.isfinite(part):
            raise ValueError(f"{part} is no number in JSON; give None or a string")
        if isinstance(part, dict):
            parts += part.values()
        elif isinstance(part, list):
            parts += part


def decode_large(decode: Decoder, raw: bytes) -> Any:
    """What `decode` makes of it, without garbage collection meanwhile. That would look at all that
    has been decoded again and again, for three times as long as decoding takes, and no other thread
    nor the event loop gets a turn before the end."""
    collects = gc.isenabled()
    gc.disable()
    try:
        return decode(raw)
    finally:
        if collects:
            gc.enable()


def decoder_for(annotation: Any, owner: str) -> Decoder:
    """A function from JSON text to a value of `annotation`; it raises PayloadInvalid.

    TaskDefinitionError when the annotation cannot be read from JSON at all.
    """
    decode = plain_decoder_for(annotation, owner)

    def read(raw: bytes) -> Any:
        try:
            return decode(raw) if len(raw) < LARGE_BYTES else decode_large(decode, raw)
        except (msgspec.DecodeError, msgspec.ValidationError, ModelError) as error:
            raise PayloadInvalid(f"the payload does not fit: {told_of(error)}") from error

    return read


def decoder_of_many(annotation: Any, owner: str) -> Decoder | None:
    """Of a list of such values; None where each has to be read by itself."""
    if has_pydantic_model(annotation) or not is_common(annotation):
        return None
    return decoder_for(list[annotation], owner)


def plain_decoder_for(annotation: Any, owner: str) -> Decoder:
    """The same for texts that are not large, raising whatever the library does."""
    if is_pydantic_model(annotation):
        return pydantic_reader(annotation)
    kind = Any if annotation is None else annotation
    try:
        return msgspec.json.Decoder(kind, dec_hook=from_plain).decode
    except TypeError as error:
        if has_pydantic_model(annotation):  # in a union, of which msgspec takes no part of
            with suppress(Exception):  # whatever it says of a type that it does not know
                return pydantic_reader(annotation)
        raise TaskDefinitionError(
            f"{owner}: {annotation!r} cannot be read from JSON: {error}"
        ) from error


def is_readable(annotation: Any) -> bool:
    """Whether values of that type can be read from JSON."""
    with suppress(TaskDefinitionError):
        return plain_decoder_for(annotation, "") is not None
    return False


def is_common(annotation: Any) -> bool:
    """Whether msgspec can read it, also as a part of something else."""
    with suppress(TypeError):
        return msgspec.json.Decoder(annotation) is not None
    return False


def takes_object(decode: Decoder) -> bool:
    """Whether a JSON object may be such a value, whatever is in it."""
    try:
        decode(b"{}")
    except PayloadInvalid as error:
        return not str(error).endswith("got `object`")
    return True


def converter_for(annotation: Any) -> Callable[[Any], Any]:
    """A function from parsed JSON to a value of `annotation`; it raises ValueError."""
    if is_common(annotation):
        return partial(msgspec.convert, type=annotation, str_keys=True, dec_hook=from_plain)
    decode = plain_decoder_for(annotation, "")
    return lambda value: decode(encode(value))
