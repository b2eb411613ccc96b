"""Decodes request bodies strictly into typed values, and reports errors with JSON pointers.

JSON is decoded once, in C, into the route's type. Payloads are kept as raw text and never parsed.
MessagePack is converted to JSON first, so the rest of the node handles only one payload format.
"""

import asyncio
import functools
import json
import re
from codecs import BOM_UTF8
from collections.abc import Callable, Container, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any

import msgspec
from msgspec import Raw

from cluster.actors.time_slicing import TimeSlicer
from cluster.clock import Clock
from cluster.machine.base.yielding_generators import Yielding, run_to_end
from cluster.services.base.errors import ProblemError, enforce_rules
from cluster.services.base.msgpack_to_json import CHUNK_BYTES, to_json
from cluster.settings.file_env_and_flags import did_you_mean
from quorate.wire import decoders
from quorate.wire.parsing.locate_unpaired_surrogate import HALF_CHARACTER, find_lone_surrogate
from quorate.wire.parsing.nesting_depth import BODY_NESTED_MAX, is_too_deep
from quorate.wire.parsing.stored_secret_references import escape_text_refs
from quorate.wire.parsing.text_encodings import decode_text

MSGPACK_TYPES = ("application/msgpack", "application/x-msgpack", "application/vnd.msgpack")
NDJSON_TYPES = ("application/x-ndjson", "application/ndjson", "application/jsonl")

_ERROR_PATH = re.compile(r" - at `(?:key` in `)?(?P<path>\$[^`]*)`$")
_PATH_SEGMENT = re.compile(r"\.([^.\[\]]+)|\[(\d+|\.\.\.)\]")
_FIELD_ERROR = re.compile(r"(?:unknown field|missing required field) `(?P<field>.*)`$", re.DOTALL)

_FLOAT_FOR_INT = re.compile(r"Expected `.*\bint\b.*`, got `float`$")
_BOUND_ERROR = re.compile(r"Expected `(\w+)` (of length )?([<>])(=? \S+)$")
_BOUND_WORDS = {  # the subject, and the fault for a maximum and for a minimum
    "int": ("this number", "is too large", "is too small"),
    "float": ("this number", "is too large", "is too small"),
    "str": ("this text", "is too long", "is too short"),
    "array": ("this list", "has too many items", "has too few items"),
    "object": ("this object", "has too many fields", "has too few fields"),
}
_NUMBER = re.compile(rb"-?\d{1,19}(?:\.\d{1,99})?(?:[eE][+-]?\d\d?)?")
START_BYTES = 24  # how much of a non-JSON body an error quotes
REPORTED_CHARACTERS = 4_000  # kept from each end of an error that quotes the body
ITEMS_AT_ONCE = 30_000  # Any this many items decode in a few ms.
FLOAT_FIXES_MIN = 20  # Fixes of `3.0` to `3` allowed in any body. Each one decodes it again.
FLOAT_FIX_BYTES_MAX = 4 << 20  # the total bytes that further fixes may decode

_fields_of = msgspec.json.Decoder(dict[str, Raw]).decode
_list_of = msgspec.json.Decoder(list[Raw]).decode
encode_json = msgspec.json.Encoder().encode


def media_type(content_type: str | None) -> str:
    """Returns the bare media type of a Content-Type header, in lower case."""
    return (content_type or "").partition(";")[0].strip().lower()


def escape_pointer_segment(segment: str) -> str:
    """Escapes one segment of a JSON pointer (RFC 6901)."""
    return segment.replace("~", "~0").replace("/", "~1")


def pointer_and_message(error: msgspec.ValidationError, kind: Any = None) -> tuple[str, str]:
    """Returns the JSON pointer and the message for a validation error. If the expected type `kind`
    is given, the message also says what would be valid.

    msgspec appends the path (``- at `$.a[0].b` ``). For an unknown or missing field it names only
    the parent, so the field's own name is added here.
    """
    text, segments = _split_error(error)
    named = _FIELD_ERROR.search(text)
    if named is not None:
        segments.append(named["field"])
        text = text.replace("Object contains unknown field", "there is no field")
        if kind is not None and text.startswith("there is no field"):
            text += similar_field(kind, tuple(segments))
        text = text.replace("Object missing required field", "this field is required:")
    elif (bound := _BOUND_ERROR.match(text)) and bound[1] in _BOUND_WORDS:
        subject, above, below = _BOUND_WORDS[bound[1]]
        fault = above if bound[3] == "<" else below
        verb = "have a length" if bound[2] else "be"
        text = f"{subject} {fault}: it must {verb} {bound[3]}{bound[4]}"
    elif kind is not None and text.startswith("Invalid enum value"):
        text += f": write one of {describe_choices(kind, tuple(segments))}"
    elif kind is not None and text.startswith("Expected `object"):
        text += fields_hint(kind, tuple(segments))
    elif "RFC3339" in text:
        text += ": write one like 2030-01-01T10:00:00+01:00, without the zone's name"
    elif kind is not None and "matching regex" in text:
        expected_format = describe_pattern(kind, tuple(segments))
        text = f"this value does not have the required format: {expected_format}"
    return _pointer(segments), text


def _split_error(error: msgspec.ValidationError) -> tuple[str, list[str]]:
    """Splits a validation error into its message and its path segments."""
    text = _shortened(str(error))
    match = _ERROR_PATH.search(text)
    if match is None:
        return text, []
    return text[: match.start()], [a or b for a, b in _PATH_SEGMENT.findall(match["path"])]


def _shortened(text: str) -> str:
    """Cuts the middle out of a very long error message. The path at its end is kept."""
    if len(text) <= 2 * REPORTED_CHARACTERS:
        return text
    return f"{text[:REPORTED_CHARACTERS]}...{text[-REPORTED_CHARACTERS:]}"


def decode_with_integral_floats[T](
    decode: Callable[[bytes], T], raw: bytes, error: msgspec.ValidationError
) -> T:
    """Retries a decode that failed with `error`, with numbers such as `3.0` rewritten as `3`.

    Some languages write every number with a decimal point, which msgspec rejects for an integer
    field. Payloads are not changed. Raises msgspec.ValidationError, or another DecodeError if the
    text later turns out not to be JSON.
    """
    original, raw = raw, raw.strip()
    try:
        for _ in range(max(FLOAT_FIXES_MIN, FLOAT_FIX_BYTES_MAX // max(len(raw), 1_000))):
            text, segments = _split_error(error)
            if not _FLOAT_FOR_INT.match(text):
                break
            fixed = _without_decimal_point(raw, segments)
            if fixed == raw:
                break
            raw = fixed
            try:
                return decode(raw)
            except msgspec.ValidationError as next_error:
                error = next_error
        raise error
    except msgspec.ValidationError:
        raise
    except msgspec.DecodeError:
        msgspec.json.decode(original)  # reports the error's position in the original body
        raise
    finally:
        del error  # breaks a reference cycle that would keep the body in memory


def _without_decimal_point(raw: bytes, segments: Sequence[str]) -> bytes:
    """Rewrites `3.0` as `3` at the path `segments`. The path applies to every item of a list, and
    the segment "..." applies to every value of a mapping."""
    if not segments:
        value = float(raw) if _NUMBER.fullmatch(raw) else 0.5
        is_exact = value.is_integer() and abs(value) <= 2**63  # 1e99 names no particular integer.
        return b"%d" % int(value) if is_exact else raw
    segment, *rest = segments
    if raw.startswith(b"["):
        items = [bytes(item) for item in _list_of(raw)]
        fixed = [_without_decimal_point(item, rest) for item in items]
        return raw if fixed == items else encode_json([Raw(item) for item in fixed])
    fields = _fields_of(raw) if raw.startswith(b"{") else {}
    names = list(fields) if segment == "..." else [segment] if segment in fields else []
    before = {name: bytes(fields[name]) for name in names}
    after = {name: _without_decimal_point(text, rest) for name, text in before.items()}
    if after == before:
        return raw
    return encode_json(fields | {name: Raw(text) for name, text in after.items()})


def _pointer(segments: Iterable[str]) -> str:
    return "".join("/" + escape_pointer_segment(segment) for segment in segments)


def validation_problem(error: msgspec.ValidationError, kind: Any = None) -> ProblemError:
    pointer, text = pointer_and_message(error, kind)
    return ProblemError("validation", text, pointer=pointer)


def explain_read_only_fields(
    problem: ProblemError, raw: bytes, kind: Any, response_type: Any
) -> ProblemError:
    """Improves the error for a client that sent a GET response back as an update. The new error
    lists all read-only fields at once, instead of one per attempt."""
    if "there is no field" not in problem.detail or len(raw) > CHUNK_BYTES:
        return problem
    with suppress(msgspec.DecodeError, ProblemError):
        names = response_only_fields(kind, response_type, _fields_of(as_utf8(raw)))
        if problem.pointer in [_pointer([name]) for name in names]:
            message = f"leave out these read-only fields: {', '.join(names)}"
            return ProblemError(problem.code, message, pointer=problem.pointer)
    return problem


def invalid_json_problem(error: msgspec.DecodeError, raw: bytes) -> ProblemError:
    """Builds the error for a body that is not valid JSON."""
    start = raw.lstrip()[:START_BYTES].decode(errors="replace")
    if not start:
        return ProblemError("invalid_json", "the body is empty")
    if start[0] not in "{[":  # a form, YAML, CSV ...
        return ProblemError(
            "invalid_json", f"the body is not JSON, because it begins with {start!r}: send JSON"
        )
    segments = find_lone_surrogate(raw)
    if segments is None:
        return ProblemError("invalid_json", str(error))
    return ProblemError("invalid_json", HALF_CHARACTER, pointer=_pointer(segments))


def as_utf8(raw: bytes) -> bytes:
    """Returns the body as UTF-8 without a byte-order mark. It validates the encoding, because the
    decoder skips payloads. Raises ProblemError with the line of an invalid byte."""
    if 0 not in raw[:2]:  # ASCII in UTF-16 has a zero byte.
        if raw.isascii():
            return raw
        if not raw.startswith(BOM_UTF8):
            with suppress(UnicodeDecodeError):
                str(raw, "utf-8")
                return raw
    try:
        return decode_text(raw, remedy="send JSON as UTF-8").encode()
    except ValueError as error:
        raise ProblemError("invalid_json", str(error)) from None


class BodyDecoder[T]:
    """Decodes request bodies into one type and checks that type's validation rules. Raises
    ProblemError with the code invalid_json or validation."""

    def __init__(self, kind: type[T], optional: bool, fields_type: Any = None) -> None:
        """Sets up the decoder. `fields_type` is the type that defines the fields, if `kind` itself
        does not."""
        self._kind = kind
        self._fields_type: Any = fields_type or kind
        self._decode = decoders.decoder(kind).decode
        self._optional = optional
        self._has_rules = hasattr(kind, "RULES")
        self._has_slow_rules = hasattr(kind, "HAS_SLOW_RULES")

    async def read(self, raw: bytes, content_type: str | None, clock: Clock) -> T:
        """Decodes like `decode`, but lets other tasks run while a large body is processed."""
        if len(raw) <= CHUNK_BYTES:
            return self.decode(raw, content_type)
        slicer = TimeSlicer(clock)
        if media_type(content_type) in MSGPACK_TYPES:
            raw = await slicer.run(to_json(raw))
        else:
            raw = as_utf8(raw)
        if len(raw) > ITEMS_AT_ONCE:
            await slicer.run(self._check_item_counts(raw))
        if self._has_slow_rules:
            return await asyncio.to_thread(self.decode_json, raw)
        body = self.decode_json(raw)
        await asyncio.sleep(0)  # Yield, because handling such a large body is slow too.
        return body

    def _check_item_counts(self, raw: bytes) -> Yielding[None]:
        """Rejects a body with too many items before the decoder allocates them all."""
        max_items = max_items_by_field(self._fields_type)
        if not max_items or raw.count(b",") < ITEMS_AT_ONCE:
            return
        name = yield from field_over_limit(raw, max_items)
        if name:
            message = f"this field takes at most {max_items[name]:,} items"
            raise ProblemError("validation", message, pointer=_pointer([name]))
        if name is not None:
            message = f"a request has at most {FIELDS_MAX:,} fields"
            raise ProblemError("validation", message, pointer="")

    def decode(self, raw: bytes, content_type: str | None) -> T:
        if not raw:
            if not self._optional:
                raise ProblemError("invalid_json", "the body is empty")
            raw = b"{}"
        elif content_type is not None and media_type(content_type) in MSGPACK_TYPES:
            raw = run_to_end(to_json(raw))
        else:
            raw = as_utf8(raw)
        return self.decode_json(raw)

    def decode_json(self, raw: bytes) -> T:
        body = self._decode_typed(raw)
        if self._has_rules:
            enforce_rules(body)
        return body

    def _decode_typed(self, raw: bytes) -> T:
        try:
            if is_too_deep(raw, BODY_NESTED_MAX):
                raise RecursionError
            try:
                return self._decode(raw)
            except msgspec.ValidationError as error:
                return decode_with_integral_floats(self._decode, raw, error)
        except msgspec.ValidationError as final:
            raise self._with_hint(validation_problem(final, self._kind), raw) from None
        except msgspec.DecodeError as error:
            raise self._with_hint(invalid_json_problem(error, raw), raw) from None
        except RecursionError:
            raise ProblemError("validation", "the body is nested too deeply", pointer="") from None

    def _with_hint(self, problem: ProblemError, raw: bytes) -> ProblemError:
        """Adds a hint to the error if the client sent several values where one is expected, or a
        stringified JavaScript object."""
        if raw.startswith(b"[object "):
            message = (
                "this is not JSON but a JavaScript object converted to a string: encode "
                "it with JSON.stringify"
            )
            return ProblemError("invalid_json", message)
        batch_hint = getattr(self._kind, "TAKES_MANY", "")
        is_list = problem.pointer == "" and raw.lstrip()[:1] == b"["
        if not batch_hint or not (is_list or "trailing characters" in problem.detail):
            return problem
        return ProblemError(
            problem.code, f"{problem.detail}: {batch_hint}", pointer=problem.pointer
        )


# -- validation hints ------------------------------------------------------------------------------
# Builds hints for validation errors, such as allowed values and similar field names, from the JSON
# Schema of a request.
#
# It is used only for invalid or very large requests. Results are cached, because a batch may repeat
# one mistake ten thousand times. `steps` is always the path to a value in the request.

HINT_FIELDS_MAX = 6  # the most fields of an object that a hint lists
WORD_CHARACTERS_MAX = 32  # Longer names resemble no field and are slow to compare.

# Option names from other job queues (lower case, without `_`), mapped to our fields. The first
# field that the request type has is suggested.
FOREIGN_NAMES = {
    "args": ("payload",),
    "attempts": ("max_retries",),
    "backoff": ("retry",),
    "countdown": ("delay_seconds",),
    "cron": ("schedule",),
    "data": ("payload",),
    "eta": ("run_at",),
    "id": ("unique_key",),
    "interval": ("every_seconds",),
    "jobid": ("unique_key", "id"),
    "kwargs": ("payload",),
    "maxattempts": ("max_retries",),
    "params": ("payload",),
    "pattern": ("schedule",),
    "repeat": ("schedule",),
    "retries": ("max_retries",),
    "singletonkey": ("unique_key",),
    "task": ("name",),
    "tz": ("timezone",),
}
FIRST_ATTEMPT_REMARK = " It does not count the first attempt."
REMARKS = {"attempts": FIRST_ATTEMPT_REMARK, "maxattempts": FIRST_ATTEMPT_REMARK}


@functools.lru_cache(maxsize=256)
def describe_choices(kind: Any, segments: tuple[str, ...]) -> str:
    """Returns the allowed values at this path, as text."""
    texts: list[str] = []
    for schema in _schemas_at(kind, segments):
        texts.extend(text for text in schema.get("enum", ()) if text)
        if "maximum" in schema:
            texts.append(f"{schema['minimum']} to {schema['maximum']}")
    return ", ".join(texts)


@functools.cache
def max_items_by_field(kind: Any) -> Mapping[str, int]:
    """Returns the maximum number of items for each field of `kind` that has such a limit."""
    found, info = dict[str, int](), msgspec.inspect.type_info(kind)
    for field in info.fields if isinstance(info, msgspec.inspect.StructType) else ():
        field_type = field.type
        for each in (
            field_type.types if isinstance(field_type, msgspec.inspect.UnionType) else (field_type,)
        ):
            max_items = getattr(each, "max_length", None)
            if max_items is not None and not isinstance(each, msgspec.inspect.StrType):
                found[field.encode_name] = max_items
    return found


@functools.lru_cache(maxsize=256)
def describe_pattern(kind: Any, segments: tuple[str, ...]) -> str:
    """Returns the description of the pattern that the value at this path must match."""
    return " ".join(
        each.get("description", each["pattern"])
        for schema in _schemas_at(kind, segments)
        for each in (schema, schema.get("propertyNames", {}))
        if "pattern" in each
    )


def similar_field(kind: Any, segments: tuple[str, ...]) -> str:
    """Returns a `: did you mean ...?` hint for an unknown field, or "" if nothing is similar."""
    # The length is checked first, so that the cache never holds huge names.
    return "" if len(segments[-1]) > WORD_CHARACTERS_MAX else _similar_field(kind, segments)


def fields_hint(kind: Any, segments: tuple[str, ...]) -> str:
    """Returns a hint that lists the fields of the object at this path, or "" if it has many."""
    names = _fields(kind, segments)
    return f": write one with {', '.join(names)}" if 0 < len(names) <= HINT_FIELDS_MAX else ""


def response_only_fields(kind: Any, response_type: Any, names: Container[str]) -> list[str]:
    """Returns those of `names` that are fields of the response type but not of the request type."""
    request_fields = _fields(kind, ())
    return [
        name for name in _fields(response_type, ()) if name in names and name not in request_fields
    ]


@functools.lru_cache(maxsize=256)
def _similar_field(kind: Any, segments: tuple[str, ...]) -> str:
    *parents, name = segments
    fields = _fields(kind, tuple(parents))
    word = name.lower()
    normalised = word.replace("_", "")
    suggestions = [field for field in FOREIGN_NAMES.get(normalised, ()) if field in fields]
    suggestions += [
        field for field in fields if field.startswith(f"{word}_")
    ]  # delay: delay_seconds
    if suggestions:
        return f": did you mean {suggestions[0]}?{REMARKS.get(normalised, '')}"
    return did_you_mean(word, fields)


@functools.lru_cache(maxsize=64)
def _fields(kind: Any, segments: tuple[str, ...]) -> tuple[str, ...]:
    return tuple(
        name for schema in _schemas_at(kind, segments) for name in schema.get("properties", ())
    )


def _schemas_at(kind: Any, segments: Iterable[str]) -> list[dict[str, Any]]:
    """Returns the schemas at this path. A union has several."""
    roots, components = msgspec.json.schema_components((kind,), ref_template="{name}")
    expanded = _expand_references(roots, components)
    for segment in segments:
        expanded = _expand_references(
            [inner for schema in expanded for inner in _child_schemas(schema, segment)], components
        )
    return expanded


def _expand_references(
    schemas: Iterable[dict[str, Any]], components: dict[str, Any]
) -> list[dict[str, Any]]:
    """Returns the schemas together with the targets of their `$ref` and `anyOf`."""
    expanded = list(schemas)
    for schema in expanded:  # The list grows during the loop.
        if "$ref" in schema:
            expanded.append(components[schema["$ref"]])
        expanded.extend(schema.get("anyOf", ()))
    return expanded


def _child_schemas(schema: dict[str, Any], segment: str) -> Iterator[dict[str, Any]]:
    if segment in schema.get("properties", {}):
        yield schema["properties"][segment]
    elif isinstance(schema.get("additionalProperties"), dict):  # any name, as in `metadata`
        yield schema["additionalProperties"]
    elif isinstance(schema.get("items"), dict):
        yield schema["items"]


# -- item count ------------------------------------------------------------------------------------
# Counts the items of a JSON body without decoding them.
#
# A decoder allocates objects before it checks their number. A few MiB of empty objects would block
# the event loop for seconds, and their memory would not be returned.

COMMA, QUOTE = b',"'
DEPTH_MAX = 1_000  # no decoder goes deeper
FIELDS_MAX = 1_000  # per request; the largest request type has about fifty
MARKS_AT_ONCE, BYTES_AT_ONCE = 4_096, 512 << 10  # work between yields
HEAD_BYTES = 64 * 1024  # the sample from which the item size is estimated
# The usual separators between two objects in a JSON list.
OBJECT_SEPARATORS = (b"},{", b"}, {", b"},\n", b"},\r")
# These match up to the next punctuation mark or the end of a string, in bounded steps.
_MARK = re.compile(rb'[^"\[\]{},]{0,16384}+(["\[\]{},]?)')
_TEXT = re.compile(rb'[^"\\]{0,16384}+(?:\\.[^"\\]{0,99}+){0,16}+("?)', re.DOTALL)
_decode_text = msgspec.json.Decoder(str).decode


def has_far_more_items(raw: bytes, maximum: int) -> Generator[None, None, bool]:
    """Returns whether the list is so far above `maximum` items that decoding it would be slow. For
    an ordinary body, only its beginning is scanned."""
    head, scale = raw[:HEAD_BYTES], len(raw) / HEAD_BYTES
    if scale < 2 or sum(map(head.count, OBJECT_SEPARATORS)) * scale < 2 * maximum:
        return False  # Most bodies have no nested lists of objects.
    return (yield from has_more_items(head, int(2 * maximum / scale))) and (
        yield from has_more_items(raw, maximum)
    )


def has_more_items(raw: bytes, maximum: int) -> Generator[None, None, bool]:
    """Returns whether the top-level list, or a list in the top-level object, has more than
    `maximum` items. Stops scanning as soon as it knows."""
    if raw.count(b",") < maximum:
        return False
    commas, item_depth = 0, 1 if raw[:HEAD_BYTES].lstrip()[:1] == b"[" else 2
    for mark, _, _, depth in _marks(raw):
        if not mark:
            yield
        elif mark == COMMA and depth == item_depth:
            commas += 1
            if commas >= maximum:
                return True
    return False


def field_over_limit(raw: bytes, max_items: Mapping[str, int]) -> Generator[None, None, str | None]:
    """Returns the first field with more items than `max_items` allows, or None. Returns "" if the
    object itself has too many fields, counting duplicates."""
    fields, commas, name = 0, 0, None
    if raw[:HEAD_BYTES].lstrip()[:1] != b"{":
        return None
    for mark, start, end, depth in _marks(raw):
        if not mark:
            yield
        elif mark == QUOTE and depth == 1 and name is None:
            try:
                name, commas = _decode_text(raw[start:end]), 0
            except msgspec.DecodeError:
                return None  # The decoder will fail here too.
        elif mark == COMMA and depth == 1:
            fields, name = fields + 1, None
            if fields >= FIELDS_MAX:
                return ""
        elif mark == COMMA and depth == 2:
            commas += 1
            if name is not None and commas >= max_items.get(name, len(raw)):
                return name
    return None


def _marks(raw: bytes) -> Iterator[tuple[int, int, int, int]]:
    """Scans a JSON text without decoding it, and yields (character, start, end, nesting depth) for
    each comma and string. A tuple of zeros tells the caller to let other tasks run.
    """
    in_string, offset, last_yield_at, string_start, depth = False, 0, 0, 0, 0
    for count in range(len(raw)):
        if count % MARKS_AT_ONCE == 0 or offset - last_yield_at > BYTES_AT_ONCE:
            last_yield_at = offset
            yield 0, 0, 0, 0
        found = (_TEXT if in_string else _MARK).match(raw, offset)
        if found is None or found.end() == offset or depth > DEPTH_MAX:
            return
        offset = found.end()
        if not found[1]:
            continue  # A long run is matched in several steps.
        mark = raw[offset - 1]
        if in_string:
            in_string = False
            yield QUOTE, string_start, offset, depth
        elif mark == QUOTE:
            in_string, string_start = True, offset - 1
        elif mark == COMMA:
            yield COMMA, offset - 1, offset, depth
        else:
            depth += 1 if mark in b"[{" else -1


# -- large numbers ---------------------------------------------------------------------------------
# Decodes JSON that holds numbers which Python cannot represent.
#
# Payloads are stored as the text that was sent, so they may hold 1e999 or an integer of 5,000
# digits.


def decode_any_numbers(text: bytes) -> Any:
    """Decodes JSON and keeps each unrepresentable number as a `Raw` with its original text. This is
    several times slower than msgspec, so use it only after msgspec has rejected the text."""
    return json.loads(text, parse_int=_number, parse_float=_number)


def _number(text: str) -> Any:
    try:
        return msgspec.json.decode(text)
    except msgspec.ValidationError:
        return msgspec.Raw(text)


class SentBodyDecoder[T](BodyDecoder[T]):
    """Decodes a body that a client has sent, so that no text in its payloads refers to a secret.
    Stored requests use `BodyDecoder`, because they keep their meaning."""

    def decode_json(self, raw: bytes) -> T:
        return super().decode_json(escape_text_refs(raw))
