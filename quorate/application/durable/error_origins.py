"""Follows an exception to the errors that it stands for."""

from ...errors import BeginAgain
from ..attempts.exception_reports import is_retry_later


def origins_of(error: BaseException) -> list[BaseException]:
    """Returns the error, the members of its groups, and the errors that code has translated into it
    with `raise ... from`. A plain `__context__` does not count, because a bug in an `except` block
    has one too."""
    origins = [error]
    for each in origins:
        related: tuple[BaseException | None, ...] = ()
        if isinstance(each, BaseExceptionGroup):
            related = each.exceptions
        elif each.__suppress_context__ and not _continues_job(each):
            related = (each.__cause__ or each.__context__,)
        for other in related:
            if other is not None and all(other is not known for known in origins):
                origins.append(other)
    return origins


def _continues_job(error: BaseException) -> bool:
    return isinstance(error, BeginAgain) or is_retry_later(error)
