"""The labels with which the leader records what a worker cannot do.

Labels are replicated, and placement honours them. A job that needs a capability avoids the label of
the workers that lack it.
"""

from quorate.wire.applications import SCHEDULES_LABEL, VERSION_LABEL
from quorate.wire.frames import (
    ALL_REPORTS,
    ENCRYPTED,
    LACKS_SANDBOX,
    ONCE_LABEL,
    PYTHON_LABEL,
    SECRETS,
    STORED,
)
from quorate.wire.workflow_graphs import GRAPHS_LABEL

PREFIX, VALUE = "quorate.lacks.", "true"
LACKS_SECRETS, LACKS_STORED = PREFIX + SECRETS, PREFIX + STORED
LACKS_ENCRYPTED = PREFIX + ENCRYPTED
LACKS_ALL_REPORTS = PREFIX + ALL_REPORTS
# Only in rows that an earlier release stored: the worker has not stated its capabilities.
UNDECLARED = PREFIX + "speaks"
# The same, for a worker that polls and offers a built-in task.
ASSUMED_PYTHON = UNDECLARED + ".python"
GRAPHS_PREFIX = f"{GRAPHS_LABEL}."
VERSION_PREFIX = f"{VERSION_LABEL}."
CELERY_LABEL = "quorate.celery"  # The worker has the capability `broker`.
# The worker has the capability `types`. Jobs require this label instead of avoiding its opposite,
# which the row of a worker that an earlier release has registered would lack.
TYPES_LABEL = "quorate.types"
WAKING_LABEL = "quorate.waking"  # The worker polls, and has the capability `waking`.
RESIZE_LABEL = "quorate.resize"  # The worker has the capability `resize`.
NEEDS_TYPES = (
    "it has values such as a Decimal or a time zone, which none of its workers can restore. "
    "Upgrade a Python worker of the task to Quorate 0.9 or later"
)
PROGRESS_TIMEOUTS_LABEL = "quorate.progress_timeouts"  # Jobs require it, like TYPES_LABEL.
# Why a job that requires the label waits.
REQUIRED = {
    TYPES_LABEL: NEEDS_TYPES,
    PROGRESS_TIMEOUTS_LABEL: (
        "it has a progress timeout, which none of its workers enforces. Start a Python worker of "
        'Quorate 0.9 or later, or a worker that registers with "progress_timeouts" in `speaks`'
    ),
}
HIDDEN = (
    CELERY_LABEL,
    TYPES_LABEL,
    RESIZE_LABEL,
    PROGRESS_TIMEOUTS_LABEL,
    WAKING_LABEL,
    ONCE_LABEL,
    PYTHON_LABEL,
    PREFIX,
    GRAPHS_LABEL,
    VERSION_PREFIX,
    SCHEDULES_LABEL,
)

# Why a job that avoids the label waits.
EXPLANATIONS = {
    PREFIX + capability: (
        f"its payload refers to {subject}, which none of its workers can resolve: start a Python "
        f'worker for the task, or a worker that registers with "{capability}" in `speaks`'
    )
    for capability, subject in ((SECRETS, "a secret"), (STORED, "a value in the external store"))
} | {
    LACKS_ENCRYPTED: (
        "it needs an encrypted value from the external store, which none of its workers can "
        "decrypt: upgrade a Python worker and install quorate-scheduler[secrets] there, or start "
        f'a worker that registers with "{ENCRYPTED}" in `speaks`'
    )
}


def version_label(version_name: str) -> str:
    """Return the label by which a job avoids the workers of this version of an application."""
    return VERSION_PREFIX + version_name.rpartition("@")[2]


def explanation(label: str) -> str:
    """Return why a job that avoids this label waits, or "" for a label of the user."""
    if label.startswith(VERSION_PREFIX):
        return f"its workers have version {label.removeprefix(VERSION_PREFIX)}, which cannot run it"
    if label.startswith(GRAPHS_PREFIX):
        return (
            "its workers have another version of its workflow, in which this step has other "
            "inputs. Start a worker with the run's version"
        )
    if label == LACKS_SANDBOX:
        return (
            "it is a tenant's command, and could read the API key of its workers, which are shared "
            "and have no sandbox. Start a worker with --sandbox or with a key of this tenant, or "
            "name this queue in a worker's --command-queues"
        )
    return EXPLANATIONS.get(label, "")


def own_labels(labels: dict[str, str]) -> dict[str, str]:
    """Return the labels that the user has given to the worker."""
    return {name: value for name, value in labels.items() if not name.startswith(HIDDEN)}
