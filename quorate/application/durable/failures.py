"""Tracks the errors of a durable function that a retry of its job cannot cure."""

from typing import NoReturn

from ...errors import NonRetryable
from .error_origins import origins_of
lazy from .step_journal import StepJournal


class Failures:
    """The final errors of one attempt."""

    def __init__(self, journal: StepJournal) -> None:
        self._journal = journal
        self.final_errors: list[BaseException] = []  # Errors that a retry cannot cure.
        self.failed_calls: list[bytes] = []  # The steps and child jobs that have raised them.
        self.in_doubt: set[bytes] = set()  # Those that may have had their effect, as in a timeout.

    def fail_for_good(self, error: BaseException, key: bytes | None = None) -> NoReturn:
        """Raises an error that every later attempt would raise too, and marks it as final. `key`
        is the call that has failed."""
        if key is not None:
            self.note_failed(key, error)
        self.final_errors.append(error)
        raise error

    def note_failed(self, key: bytes, error: BaseException) -> None:
        """If a retry has repeated a call that had completed, the code now takes another path."""
        self.failed_calls.append(key)
        if not isinstance(error, NonRetryable):
            self.in_doubt.add(key)
        if (followers := self._journal.repeated.get(key)) and followers[0] == followers[1]:
            self._journal.unchecked.append((0, self._journal.seen))

    def has_raised(self, error: BaseException) -> bool:
        """Returns whether this is the final error of a step, or was raised from one, so that
        retrying the job cannot help."""
        return any(each is final for each in origins_of(error) for final in self.final_errors)
