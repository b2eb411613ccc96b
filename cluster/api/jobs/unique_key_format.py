"""The stored form of a unique key: the key followed by the name of its task."""

from __future__ import annotations

SEPARATOR = "\n"  # cannot occur in a key or a task name


def stored_key(key: str, name: str) -> str:
    return f"{key}{SEPARATOR}{name}"


def key_without_task(stored: str) -> str:
    """Returns the unique key without the task name. Older releases stored keys in this form."""
    return stored.partition(SEPARATOR)[0]
