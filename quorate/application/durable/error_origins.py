"""Follows an exception to the errors that it stands for."""

from opcode import opmap

from ...errors import BeginAgain
from ..attempts.exception_reports import is_retry_later

RAISE = opmap["RAISE_VARARGS"]


def origins_of(error: BaseException) -> list[BaseException]:
    """Returns the error, the members of its groups, and the errors that code has translated into
    it."""
    origins = [error]
    for each in origins:
        related: tuple[BaseException | None, ...] = ()
        if isinstance(each, BaseExceptionGroup):
            related = each.exceptions
        elif _is_translation(each) and not _continues_job(each):
            related = (each.__cause__ or each.__context__,)
        for other in related:
            if other is not None and all(other is not known for known in origins):
                origins.append(other)
    return origins


def _is_translation(error: BaseException) -> bool:
    """Whether the error was raised `from` another, or by a `raise` in the other's `except` block.
    A `__context__` alone does not prove that, because a bug in such a block has one too."""
    if error.__suppress_context__:
        return True
    caught = None if error.__context__ is None else error.__context__.__traceback__
    raised = error.__traceback__
    if caught is None or raised is None or isinstance(error, AssertionError):
        return False
    while raised.tb_next is not None:
        raised = raised.tb_next
    frame = raised.tb_frame
    return frame is caught.tb_frame and frame.f_code.co_code[raised.tb_lasti] == RAISE


def _continues_job(error: BaseException) -> bool:
    return isinstance(error, BeginAgain) or is_retry_later(error)
