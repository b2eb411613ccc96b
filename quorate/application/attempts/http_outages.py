"""Recognises the errors of HTTP clients that count towards a circuit breaker.

The cluster sees only the name of an error's class, which these clients use for every status.
"""

from __future__ import annotations

import sys
from contextlib import suppress
from operator import attrgetter

from .exception_reports import ReportedRemoteError

OUTAGE_STATUSES = (429, 502, 503, 504)
# The module and the name of each class, and the attribute that has the status.
STATUS_ERRORS = (
    ("requests", "HTTPError", "response.status_code"),
    ("httpx", "HTTPStatusError", "response.status_code"),
    ("aiohttp", "ClientResponseError", "status"),
    ("urllib.error", "HTTPError", "code"),
)


def is_http_outage(error: BaseException) -> bool:
    """Returns whether a response has said that its service is down or busy. Never raises."""
    if isinstance(error, ReportedRemoteError):
        return error.is_outage
    for module_name, class_name, status in STATUS_ERRORS:
        module = sys.modules.get(module_name)
        with suppress(Exception):  # The error may have no response, or the module may be a mock.
            if module is not None and isinstance(error, getattr(module, class_name)):
                return attrgetter(status)(error) in OUTAGE_STATUSES
    return False
