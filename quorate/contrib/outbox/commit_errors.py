"""Holds back the errors of submissions after a commit, so that one refused job loses no other."""

from __future__ import annotations

from collections.abc import Callable


class CommitErrors:
    """The errors of the submissions that follow one commit."""

    def __init__(self) -> None:
        self._calls = 0
        self._errors: list[Exception] = []

    def call(self, submit: Callable[[], None]) -> None:
        self._calls += 1
        try:
            submit()
        except Exception as error:
            self._errors.append(error)

    def raise_first(self) -> None:
        """Raises the first error since the last call of this method, if there is one."""
        errors, calls = self._errors, self._calls
        self._errors, self._calls = [], 0
        if errors:
            errors[0].add_note(f"{len(errors)} of {calls} submissions have failed.")
            raise errors[0]
