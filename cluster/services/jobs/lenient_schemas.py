"""Finds a value that a task's decoder is certain to refuse, given only the JSON Schema of its type.

A schema is narrower than its decoder: pydantic reads "5" as a number, and msgspec reads 5 as a
Decimal. The schema does not say which library decodes. So a keyword is applied to a value only if
neither library would convert that value.
"""

import re
from typing import Any

from quorate.wire.contracts import ALIASES_KEYWORD
from quorate.wire.question_answer_validation import (
    CHECKS,
    FORMATS,
    BudgetExceeded,
    Misfits,
    SchemaViolation,
    Validator,
    has_valid_type,
)

# A text with one of these is replaced before the task gets it.
REPLACED_TEXT = re.compile(r"secret://|\{\{ *quorate\.")
MARKERS = ("$quorate", "$stored")  # An object with such a key stands for another value.
NUMBER = r"\s*[-+]?([\d_.]+(e[-+]?[\d_]+)?|s?nan\d*|inf|infinity)\s*$"
NUMBER_TEXT = re.compile(NUMBER, re.IGNORECASE)
BOOLEAN_TEXTS = ("0", "1", "f", "t", "n", "y", "no", "yes", "off", "on", "false", "true")
# How the texts that any decoder accepts for a format begin.
FORMAT_TEXTS = {
    name: re.compile(pattern, re.IGNORECASE)
    for name, pattern in {
        "decimal": NUMBER,
        "date": rf"\d{{4}}-\d\d-\d\d|{NUMBER}",
        "date-time": rf"\d{{4}}-\d\d-\d\d|{NUMBER}",
        "time": rf"\d\d:\d\d|{NUMBER}",
        "duration": r"[-+]?P?T?\d",
        "uuid": r"(urn:uuid:|\{)?[\da-f-]{32}",
    }.items()
}


def certain_violation(schema: Any, value: Any) -> SchemaViolation | None:
    try:
        return next(_LenientValidator(schema).at(schema, value, "", 0), None)
    except BudgetExceeded:
        return None  # The worker judges a value that is too large for this check.


def is_replaced(value: Any) -> bool:
    """Returns whether the task gets something else in place of this value."""
    if isinstance(value, dict):
        return any(key.startswith(MARKERS) for key in value)
    return isinstance(value, str) and REPLACED_TEXT.search(value) is not None


class _LenientValidator(Validator):
    def at(self, schema: Any, value: Any, pointer: str, depth: int) -> Misfits:
        self.charge(value, schema)
        keywords = {} if is_replaced(value) else _certain_keywords(schema, value)
        return super().at(keywords, value, pointer, depth)


def _certain_keywords(schema: Any, value: Any) -> dict[str, Any]:
    """A manifest may have any JSON in place of a schema."""
    if not isinstance(schema, dict) or _may_be_converted(schema, value):
        return {}
    keywords = {
        name: argument
        for name, argument in schema.items()
        if name in CHECKS and has_valid_type(name, argument)
    }
    for name in ("maxLength", "maxItems"):  # Decoders may strip spaces and drop duplicates first.
        keywords.pop(name, None)
    choices = keywords.get("enum", [keywords.get("const")])
    if not all(isinstance(each, str) for each in choices):  # Flags combine their numbers.
        keywords.pop("enum", None)
        keywords.pop("const", None)
    if ALIASES_KEYWORD in schema:
        keywords.pop("required", None)
        keywords.pop("additionalProperties", None)
    if "required" in keywords:
        properties = keywords.get("properties", {})
        keywords["required"] = [
            name for name in keywords["required"] if not _is_tag(properties.get(name))
        ]
    return keywords


def _is_tag(schema: Any) -> bool:
    """msgspec needs the tag of a struct only in a union."""
    return isinstance(schema, dict) and "enum" in schema and "type" not in schema


def _may_be_converted(schema: dict[str, Any], value: Any) -> bool:
    if "format" in schema:
        if not isinstance(schema["format"], str) or schema["format"] not in FORMATS:
            return True
        if isinstance(value, str):
            return FORMAT_TEXTS[schema["format"]].match(value) is not None
        return isinstance(value, int | float)
    match schema.get("type"), value:
        case ("integer" | "number", str()):
            return NUMBER_TEXT.match(value) is not None
        case ("integer" | "number", bool()):
            return True
        case ("integer", float()):
            return value.is_integer()
        case ("boolean", str()):
            return value.lower() in BOOLEAN_TEXTS
        case ("boolean", int() | float()):
            return value in (0, 1)
        case ("array", dict()):
            return "prefixItems" in schema  # pydantic reads a named tuple from an object.
    return False
