"""Rejects options that single jobs support and workflows do not."""

from __future__ import annotations


def require_no_outbox(outbox: object) -> None:
    """Raises TypeError if an outbox was given."""
    if outbox is not None:
        raise TypeError(
            "a workflow cannot commit with a transaction, but a job that starts it can: "
            "write a task that submits the workflow with a key, and submit that task "
            "with outbox="
        )
