"""The parts of `celery.utils` that applications commonly import, under Celery's names.

This module has `uuid`, which generates task ids. `log` has `get_logger` and `get_task_logger`, and
`time` has `maybe_timedelta` and `remaining`. These helpers use only the standard library and never
contact the cluster.
"""

from __future__ import annotations

import uuid as _uuid


def uuid() -> str:
    """Returns a new id for a task."""
    return str(_uuid.uuid4())


gen_unique_id = uuid
