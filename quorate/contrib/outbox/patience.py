"""Waits for the lock of a SQLite database.

SQLite itself looks for it ever more seldom, down to ten times a second. A program that writes one
transaction after the other leaves it free for a tenth of a millisecond in between, and a relay
would not get a turn for seconds.
"""

from __future__ import annotations

import sqlite3
import time
from collections.abc import Sequence
from typing import Any

PATIENCE_SECONDS = 5.0
PAUSE_MIN_SECONDS, PAUSE_MAX_SECONDS, PAUSE_GROWS = 0.000_05, 0.005, 1.01


def execute_patiently(cursor: Any, statement: str, values: Sequence[Any]) -> None:
    """A statement that finds the database locked has done nothing."""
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
