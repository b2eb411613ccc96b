"""The exceptions for invalid schedule definitions."""


class TimingError(ValueError):
    """A schedule's timing is invalid. `field` is a JSON pointer to the field in the request."""

    def __init__(self, text: str, field: str = "/schedule") -> None:
        super().__init__(text)
        self.field = field


class GaveUp(TimingError):
    """The search for a run stopped after too many excluded occurrences. A later run may exist."""
