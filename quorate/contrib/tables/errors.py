"""The error for a load that a retry would not fix."""

from ...errors import NonRetryable


class LoadRefused(NonRetryable):
    """The load cannot continue without losing or changing data, or a newer load has taken over.

    Batches that were committed earlier stay in the target, and the next load resumes after them."""

    code = "load_refused"
