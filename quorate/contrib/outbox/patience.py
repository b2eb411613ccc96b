"""Retries a statement until a SQLite database is unlocked.

SQLite's own busy handler backs off to ten attempts a second. A program that writes back to back
frees the lock for only a tenth of a millisecond, so it would starve a relay for seconds.
"""

from __future__ import annotations

import sqlite3
import time
from collections.abc import Sequence
from typing import Any

PATIENCE_SECONDS = 5.0
PAUSE_MIN_SECONDS, PAUSE_MAX_SECONDS, PAUSE_GROWS = 0.000_05, 0.005, 1.01


def execute_patiently(cursor: Any, statement: str, values: Sequence[Any]) -> None:
    """Executes a statement, retrying while the database is locked. A locked attempt has no
    effect."""
    give_up_at, pause_seconds = time.monotonic() + PATIENCE_SECONDS, PAUSE_MIN_SECONDS
    while True:
        try:
            cursor.execute(statement, values)
            return
        except sqlite3.OperationalError as error:
            if "locked" not in str(error) or time.monotonic() > give_up_at:
                raise
        time.sleep(pause_seconds)
        pause_seconds = min(pause_seconds * PAUSE_GROWS, PAUSE_MAX_SECONDS)
