"""The outcome of a try that a request may repeat."""

from typing import NamedTuple

from ...errors import QuorateError


class FailedTry(NamedTuple):
    """Why one try gave no answer, and whether the request may have been applied."""

    error: QuorateError
    may_have_applied: bool
    wait_seconds: float | None = None
    is_timeout: bool = False
    is_from_node: bool = False
