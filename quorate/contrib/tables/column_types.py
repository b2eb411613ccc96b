"""Column types that are independent of a database, and conversion of values without loss.

Each store maps the types in its catalogue to a `ColumnKind`. `convert_value` raises ValueError for
a value that a column of that kind cannot hold exactly, because a database would round it without an
error.

A decimal without a precision becomes `numeric` in PostgreSQL, and text in SQLite and CSV. In DuckDB
and Parquet it becomes `DECIMAL(38, 9)`, with the scale adjusted to the first batch, or text if no
scale fits. A DuckDB enum always becomes text.
"""

import json
import math
import re
import struct
from collections.abc import Callable, Iterable, Sequence
from datetime import UTC, date, datetime, time
from decimal import MAX_PREC, Context, Decimal
from typing import Any, NamedTuple
from uuid import UUID

import msgspec

INTEGER_MAX = 2**63 - 1
FLOAT_DIGITS = 15  # A 64-bit float preserves every decimal number with this many digits.
MICROSECONDS, NANOSECONDS = 6, 9  # digits after the second
INFINITY_LITERALS = ("infinity", "-infinity")
DATE_KINDS = ("date", "timestamp", "timestamptz")
NUMBERS = ("integer", "decimal", "double", "single")
_UNROUNDED = Context(prec=MAX_PREC)


class ColumnKind(NamedTuple):
    """A column type. Most names are those of SQL. These are not:

    * "": the column has no declared type, so its values decide.
    * "single": a 32-bit float.
    * "nested": an array, list, struct or map. Its values travel as JSON text.
    * "other": a type that only its database understands. Its values travel as text.
    * "verbatim": source and target have the same type, so its text needs no conversion.
    """

    name: str
    digits: int = 0  # The precision of a decimal or the length of a text. 0 means unlimited.
    scale: int = 0  # The decimal places of a decimal.
    fraction: int = MICROSECONDS  # The digits after the second in a time or timestamp.
    element: ColumnKind | None = None  # The kind of the elements of a PostgreSQL array.


class Column(NamedTuple):
    """A column. `type` is the type's name in the column's own database."""

    name: str
    kind: ColumnKind
    type: str = ""


class Inexact(ValueError):
    """Raised for a value that has the right type, but that the column cannot store exactly."""


# Whole type names, without the part in parentheses.
_SQL_NAMES = (
    (r"timestamptz|timestamp with time zone|datetimeoffset", "timestamptz"),
    (r"timestamp(_s|_ms|_us|_ns| without time zone)?|datetime2?", "timestamp"),
    (r"date", "date"),
    (r"time(_ns| without time zone)?", "time"),
    (r"bool(ean)?", "boolean"),
    (r"jsonb?", "json"),
    (r"uuid|uniqueidentifier", "uuid"),
    (r"blob|bytea|bytes|(var)?binary", "bytes"),
    (r"numeric|decimal|number|bignum|u?hugeint|ubigint", "decimal"),
    (
        r"(unsigned )?u?(tiny|small|medium|big ?)?int(eger|[1248]|16|32|64)?( unsigned)?"
        r"|(small|big)?serial|long",
        "integer",
    ),
    (r"real|float(4|8|32|64)?|double( precision)?", "double"),
    (r"(tiny|medium|long|n)?text|string|clob|n?(var)?char2?|character( varying)?", "text"),
)
_MODIFIERS = re.compile(r"\s*\(\s*(\d+)\s*(?:,\s*(-?\d+)\s*)?\)")


def kind_of(type_name: str) -> ColumnKind:
    """Return the kind of a standard SQL type name. Any other name gives the kind "other"."""
    text = " ".join(type_name.lower().split())
    bare = _MODIFIERS.sub("", text)
    name = next((name for pattern, name in _SQL_NAMES if re.fullmatch(pattern, bare)), "other")
    if bare.endswith("_ns") and name != "other":
        return ColumnKind(name, fraction=NANOSECONDS)
    if name != "decimal":
        return ColumnKind(name)
    if bare.endswith("int"):
        return ColumnKind(name, 38)
    match = _MODIFIERS.search(text)
    return ColumnKind(name, int(match[1]), int(match[2] or 0)) if match else ColumnKind(name)


def requested_kind(type_name: str) -> ColumnKind:
    """Return the kind of an entry of `types`. Raises ValueError for an unknown name."""
    kind = kind_of(type_name)
    if kind.name == "other":
        raise ValueError(
            f"{type_name!r} is not a supported column type. In `types`, use a standard SQL type "
            "such as BIGINT, DECIMAL(12, 2), DOUBLE, TEXT or TIMESTAMP."
        )
    return kind


_KIND_BY_TYPE = {
    int: "integer", float: "double", str: "text", bool: "boolean", bytes: "bytes", date: "date",
    time: "time", datetime: "timestamp", Decimal: "decimal", UUID: "uuid", dict: "json",
    list: "json",
}  # fmt: skip


def kind_of_values(values: Iterable[Any]) -> ColumnKind:
    """Infer the kind of a column without a declared type."""
    non_null = [value for value in values if value is not None]
    names = {_KIND_BY_TYPE.get(kind, "text") for kind in set(map(type, non_null))}
    if names == {"integer"} and any(abs(value) > INTEGER_MAX for value in non_null):
        return ColumnKind("decimal", 38)
    if names == {"timestamp"} and any(value.tzinfo for value in non_null):
        return ColumnKind("timestamptz")
    if names == {"integer", "double"}:
        return ColumnKind("double")
    return ColumnKind(names.pop()) if len(names) == 1 else ColumnKind("text")


def decimal_size(values: Iterable[Any]) -> tuple[int, int]:
    """Return the most digits that the numbers among `values` need before and after the point."""
    before = after = 0
    for value in values:
        try:
            number = _number(value)
        except ValueError, ArithmeticError:
            continue
        if number.is_finite() and number:
            before, after = max(before, number.adjusted() + 1), max(after, _decimal_places(number))
    return before, after


_NULL = frozenset({type(None)})


def unchecked_types(kind: ColumnKind, source: ColumnKind) -> frozenset[type]:
    """Return the Python types whose values always fit a column of this kind."""
    if kind.name == "decimal":
        is_wider = not kind.digits or (
            source.name == "decimal"
            and source.digits > 0
            and source.scale <= kind.scale
            and source.digits - source.scale <= kind.digits - kind.scale
        )
        return _NULL | {Decimal} if is_wider else _NULL
    if kind.name in ("json", "other", "verbatim"):  # The database validates these.
        return _NULL | {str}
    if kind.name in ("time", "timestamp", "timestamptz") or kind.digits:
        return _NULL
    return _NULL | {python_type for python_type, name in _KIND_BY_TYPE.items() if name == kind.name}


_LONG_FRACTION = re.compile(r"[.,]\d{6}(\d*[1-9])")


def convert_column(
    values: Sequence[Any], types: set[type], kind: ColumnKind
) -> Sequence[Any] | None:
    """Convert a whole column in the common cases. This is a fast path for `convert_value`.

    Returns None if the values have to be converted one by one."""
    types = types - _NULL
    if kind.name == "boolean" and types <= {int} and set(values) <= {0, 1, None}:
        return values
    if kind.name == "text" and types <= {str}:
        return values if max(map(len, filter(None, values)), default=0) <= kind.digits else None
    if kind.name == "decimal" and types <= {int, float} and 0 < kind.digits <= FLOAT_DIGITS:
        scale, limit = kind.scale, 10 ** (kind.digits - kind.scale)
        is_exact = all(
            value is None or (-limit < value < limit and round(value, scale) == value)
            for value in values
        )
        return values if is_exact else None
    if kind.name in DATE_KINDS and types <= {str} and kind.fraction >= MICROSECONDS:
        parse: Any = date.fromisoformat if kind.name == "date" else datetime.fromisoformat
        try:
            parsed = [None if value is None else parse(value) for value in values]
        except ValueError:
            return None
        if kind.name == "date":
            return parsed
        if _LONG_FRACTION.search(" ".join(filter(None, values))):
            return None
        zoned = {each.tzinfo is not None for each in parsed if each}
        return parsed if zoned <= {kind.name == "timestamptz"} else None
    return None


def _number(value: Any) -> Decimal:
    """Convert a value to a Decimal. A float stands for the shortest decimal number that identifies
    it."""
    text = str(int(value) if isinstance(value, bool) else value).strip()
    if "_" in text:  # Python would read 1_2 as 12.
        raise ValueError(text)
    number = Decimal(text)
    if number.is_snan() or abs(number.adjusted()) > 200_000:  # beyond every database
        raise ValueError(text)
    return number


def _decimal_places(number: Decimal) -> int:
    """Return the number of decimal places, ignoring trailing zeros. For 1200, it is -2."""
    return -int(number.normalize(_UNROUNDED).as_tuple().exponent)


def _integer(value: Any, kind: ColumnKind) -> int:
    if isinstance(value, str) and re.fullmatch(r"\s*[-+]?0\d+\s*", value):
        raise Inexact(f"{value!r:.200} has a leading zero, which an integer column would lose")
    if isinstance(value, str) and "e" in value.lower():  # 12E3 is more likely a code.
        raise ValueError(value)
    number = Decimal(value) if isinstance(value, float) else _number(value)
    if int(number) != number:
        raise Inexact(f"{value!r:.200} has a fraction, which an integer column would lose")
    return int(number)


def _decimal(value: Any, kind: ColumnKind) -> Decimal:
    number = _number(value)
    if (
        not kind.digits or not number.is_finite()
    ):  # See `SqlConnection.refusals` for NaN and infinity.
        return number
    if number and number.adjusted() >= kind.digits - kind.scale:
        raise Inexact(f"{value!r:.200} is too large for DECIMAL({kind.digits}, {kind.scale})")
    rounded = number.quantize(Decimal(1).scaleb(-kind.scale), context=_UNROUNDED)
    # Float arithmetic leaves noise after the 15th digit: 0.1 + 0.2 is meant as 0.3.
    is_noise = (
        isinstance(value, float)
        and len(rounded.as_tuple().digits) < FLOAT_DIGITS
        and rounded == Decimal(f"{value:.{FLOAT_DIGITS}g}")
    )
    if rounded != number and not is_noise:
        raise Inexact(f"{value!r:.200} has more than {kind.scale} decimal places")
    return rounded


def _double(value: Any, kind: ColumnKind) -> float:
    if isinstance(value, float):
        return float(value)
    number = _number(value)
    as_float = float(number)
    if not number.is_finite() or number == Decimal(as_float):
        return as_float
    digits = len(number.as_tuple().digits)
    # The float must print as the same number, in its shortest form or with as many digits.
    if isinstance(value, int) or number not in (
        _number(as_float),
        Decimal(f"{as_float:.{digits}g}"),
    ):
        raise Inexact(f"{value!r:.200} would lose digits in a 64-bit floating-point column")
    return as_float


def _single(value: Any, kind: ColumnKind) -> float:
    as_double = _double(value, kind)
    stored: float = struct.unpack("f", struct.pack("f", as_double))[0]
    if stored == as_double or math.isnan(as_double):
        return stored
    printed = (float(f"{stored:.{digits}g}") for digits in range(1, 10))
    if isinstance(value, int) or as_double not in printed:
        raise Inexact(f"{value!r:.200} would lose digits in a 32-bit floating-point column")
    return stored


def _datetime(value: Any) -> datetime:
    if isinstance(value, datetime):
        return value
    if isinstance(value, date):
        return datetime(value.year, value.month, value.day)
    return datetime.fromisoformat(value)


def _with_fraction(parsed: datetime | time, value: Any, kind: ColumnKind) -> Any:
    """Return the parsed time, or raise Inexact if the column would lose fractional seconds.

    Python drops nanoseconds, so a value with more than six fractional digits is returned as text.
    """
    match = _LONG_FRACTION.search(str(value))
    extra_digits = match[1] if match else ""
    if len(f"{parsed.microsecond:06}{extra_digits}".rstrip("0")) > kind.fraction:
        raise Inexact(
            f"{value!r:.200} has more than {kind.fraction} digits of fractional seconds, which "
            "the column would lose"
        )
    if not extra_digits:
        return parsed
    text = parsed.isoformat(timespec="microseconds").replace("T", " ")
    return re.sub(r"\.\d{6}", lambda digits: digits[0] + extra_digits, text, count=1)


def _timestamp(value: Any, kind: ColumnKind) -> Any:
    """Convert a value for a timestamp column. A value with a time zone is stored in UTC."""
    parsed = _datetime(value)
    naive = parsed.astimezone(UTC).replace(tzinfo=None) if parsed.tzinfo else parsed
    return _with_fraction(naive, value, kind)


def _timestamptz(value: Any, kind: ColumnKind) -> Any:
    parsed = _datetime(value)
    return _with_fraction(parsed if parsed.tzinfo else parsed.replace(tzinfo=UTC), value, kind)


def _time(value: Any, kind: ColumnKind) -> Any:
    parsed = value if isinstance(value, time) else time.fromisoformat(value)
    if parsed.tzinfo:
        raise Inexact(f"{value!r:.200} has a time zone, which a time column would lose")
    return _with_fraction(parsed, value, kind)


def _date(value: Any, kind: ColumnKind) -> date:
    parsed = _datetime(value)
    if parsed.time() != time() or _LONG_FRACTION.search(str(value)):
        raise Inexact(f"{value!r:.200} has a time of day, which a date column would lose")
    return parsed.date()


_BOOLEANS = {
    "true": True,
    "false": False,
    "t": True,
    "f": False,
    "1": True,
    "0": False,
    "yes": True,
    "no": False,
}


def _boolean(value: Any, kind: ColumnKind) -> bool:
    return _BOOLEANS[str(value).strip().lower()]


def _json(value: Any, kind: ColumnKind) -> str:
    if isinstance(value, str):
        json.loads(value)
        return value
    return json.dumps(value, ensure_ascii=False, default=str)


def as_text(value: Any) -> str:
    """Return the text that stands for a value in a text column."""
    if isinstance(value, bytes):
        return value.decode()
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, Decimal):
        return f"{value:f}"
    return _json(value, ColumnKind("json")) if isinstance(value, dict | list) else str(value)


def _text(value: Any, kind: ColumnKind) -> str:
    text = as_text(value)
    if kind.digits and len(text) > kind.digits:  # PostgreSQL would cut trailing spaces.
        raise Inexact(f"{value!r:.200} is longer than {kind.digits} characters")
    return text


def _bytes(value: Any, kind: ColumnKind) -> bytes:
    if not isinstance(value, str):
        return bytes(memoryview(value))
    if re.search(r"\\x[0-9a-fA-F]{2}", value):
        raise Inexact(
            f"{value!r:.200} looks like escaped binary data: to load it into a binary column, "
            "decode it in a transform"
        )
    return value.encode()


def _uuid(value: Any, kind: ColumnKind) -> UUID:
    return UUID(bytes=value) if isinstance(value, bytes) else UUID(str(value))


def _nested(value: Any, kind: ColumnKind) -> str:
    """Return JSON text for DuckDB, or an array literal for PostgreSQL."""
    if kind.element is None:
        return _json(value, kind)
    if isinstance(value, str):
        if value.startswith("{"):  # It is an array literal already.
            return value
        value = json.loads(value, parse_float=Decimal)
    if not isinstance(value, list | tuple):
        raise ValueError(value)
    return _array_literal(value, kind.element)


def _array_literal(value: Any, element: ColumnKind) -> str:
    parts = []
    for item in value:
        if item is None:
            parts.append("NULL")
            continue
        if element.name == "json":
            text = msgspec.json.Encoder(decimal_format="number").encode(item).decode()
        elif isinstance(item, list | tuple):
            parts.append(_array_literal(item, element))
            continue
        elif element.name == "bytes":
            text = "\\x" + item.hex() if isinstance(item, bytes) else item
        elif item in INFINITY_LITERALS:
            text = item
        else:
            text = as_text(_CONVERTERS[element.name](item, element))
        parts.append('"' + text.replace("\\", "\\\\").replace('"', '\\"') + '"')
    return "{" + ",".join(parts) + "}"


_CONVERTERS: dict[str, Callable[[Any, ColumnKind], Any]] = {
    "integer": _integer, "decimal": _decimal, "double": _double, "single": _single, "text": _text,
    "boolean": _boolean, "bytes": _bytes, "date": _date, "timestamp": _timestamp, "time": _time,
    "timestamptz": _timestamptz, "json": _json, "uuid": _uuid, "nested": _nested, "other": _text,
}  # fmt: skip


def convert_value(value: Any, kind: ColumnKind) -> Any:
    """Return the value as a column of this kind stores it. Raises ValueError with the reason."""
    if value is None or (value == "" and kind.name not in ("text", "bytes", "json", "other")):
        return None
    if value in INFINITY_LITERALS and kind.name in DATE_KINDS:
        return value  # PostgreSQL and DuckDB have infinite dates, but Python has none.
    try:
        return _CONVERTERS[kind.name](value, kind)
    except Inexact:
        raise
    except (ValueError, TypeError, KeyError, ArithmeticError, AttributeError) as error:
        name = {"single": "32-bit float", "nested": "array or struct"}.get(kind.name, kind.name)
        raise ValueError(f"{value!r:.200} is not a valid {name} value") from error
