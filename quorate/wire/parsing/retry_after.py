"""Parses the `Retry-After` header, for the client and for the `http` task."""

import math
import time


def retry_after_seconds(header: str | None) -> float | None:
    """Converts seconds or a date (RFC 9110 10.2.3) to seconds from now. Returns None if invalid."""
    text = (header or "").strip()
    try:
        seconds = float(text)
    except ValueError:
        from email.utils import parsedate_to_datetime  # Imported late, to speed up the start.

        try:
            seconds = max(0.0, parsedate_to_datetime(text).timestamp() - time.time())
        except ValueError:
            return None
    return seconds if math.isfinite(seconds) and seconds >= 0 else None
