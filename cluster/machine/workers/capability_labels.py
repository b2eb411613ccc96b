"""The labels with which the leader records what a worker cannot do.

Labels are replicated at every feature level, and placement already honours them. A job that needs a
capability avoids the label of the workers that lack it.
"""

from __future__ import annotations

from quorate.wire.frames import ALL_REPORTS, SECRETS, STORED

PREFIX, VALUE = "quorate.lacks.", "true"
LACKS_SECRETS, LACKS_STORED = PREFIX + SECRETS, PREFIX + STORED
LACKS_ALL_REPORTS = PREFIX + ALL_REPORTS

# Why a job that avoids the label waits.
EXPLANATIONS = {
    PREFIX + capability: (
        f"its payload refers to {subject}, which none of its workers can resolve: start a Python "
        f'worker for the task, or a worker that registers with "{capability}" in `speaks`'
    )
    for capability, subject in ((SECRETS, "a secret"), (STORED, "a value in the external store"))
}


def own_labels(labels: dict[str, str]) -> dict[str, str]:
    """Return the labels that the worker itself has registered."""
    return {name: value for name, value in labels.items() if not name.startswith(PREFIX)}
