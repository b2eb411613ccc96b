"""Tells the rules that a schema shows from those that only a task's code knows.

The plan has only the new code. If that code refuses a payload by a rule that its schema shows, then
other code with the same schema refuses it too, unless one of the two converts its input.
"""

from collections.abc import Iterable
from typing import Any

import msgspec

from ...clients.custom_codecs import ModelError, ungrouped
from ...clients.values import type_structure as types
from ...errors import PayloadInvalid, RetryLater

CONVERTING_RULES = (
    *("BeforeValidator", "WrapValidator", "PlainValidator", "SkipValidation", "Strict"),
    "_OnErrorOmit",
)
CONVERTING_SETTINGS = ("strict", "coerce_numbers_to_str", "str_strip_whitespace")
NO_MEMBER = "fits no member"  # The error of a union does not keep those of its members.
VALIDATOR_GROUPS = ("field_validators", "model_validators", "validators", "root_validators")


def converts_input(kinds: Iterable[Any]) -> bool:
    """Returns whether custom code or settings decide which values reach the schema's rules."""
    annotations = [*kinds]
    for kind in types.types_in(annotations[:]):
        if _class_converts(types.origin_of(kind)):
            return True
        if types.is_record(kind):
            annotations += [each.kind_with_rules for each in types.fields_of(kind).values()]
    parts = (part for each in annotations for part in ungrouped(types.contents_of(each)))
    names = (getattr(each, "__name__", type(each).__name__) for each in parts)
    return any(name in CONVERTING_RULES for name in names)


def _class_converts(cls: Any) -> bool:
    if getattr(getattr(cls, "_missing_", None), "__module__", "enum") != "enum":
        return True
    if (decorators := getattr(cls, "__pydantic_decorators__", None)) is None:
        return False
    config = getattr(cls, "model_config", None) or getattr(cls, "__pydantic_config__", {})
    if any(map(config.get, CONVERTING_SETTINGS)) or getattr(cls, "__pydantic_custom_init__", False):
        return True
    groups = (getattr(decorators, name) for name in VALIDATOR_GROUPS)
    return any(each.info.mode != "after" for group in groups for each in group.values())


def is_from_validator(error: BaseException) -> bool:
    """Returns whether custom code may have caused an error of decoding."""
    errors = [error]
    for each in errors:  # The list grows meanwhile.
        if isinstance(each, ModelError):
            if _has_custom_error(each.__cause__):
                return True
            continue
        if not isinstance(each, PayloadInvalid | RetryLater | msgspec.DecodeError):
            return True
        if NO_MEMBER in str(each):
            return True
        earlier = filter(None, (each.__cause__, each.__context__))
        errors.extend(other for other in earlier if other not in errors)
    return False


def _has_custom_error(error: Any) -> bool:
    """Only the errors that pydantic defines have a URL."""
    details = error.errors() if hasattr(error, "errors") else [{}]
    return any(
        "url" not in each or each["type"] in ("value_error", "assertion_error") for each in details
    )
