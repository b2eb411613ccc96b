"""Validates the names that users give to tasks, queues and tags."""

from cluster.services.base.errors import ProblemError
from quorate.wire.parsing.name_validation import is_label


def validation_error(pointer: str, detail: str) -> ProblemError:
    return ProblemError("validation", detail, pointer=pointer)


def check_label(value: str, pointer: str) -> str:
    """Returns the name if it is printable and has no surrounding whitespace, or raises an error."""
    if not is_label(value):
        raise validation_error(
            pointer,
            "this name is not valid: use only printable characters, without leading or trailing "
            "spaces",
        )
    return value
