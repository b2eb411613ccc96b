"""Small helpers that programs written for Celery import."""

from __future__ import annotations

import uuid as _uuid


def uuid() -> str:
    """A new id for a task."""
    return str(_uuid.uuid4())


gen_unique_id = uuid
