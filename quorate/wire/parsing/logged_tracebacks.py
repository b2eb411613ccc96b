"""Finds the traceback with which a worker ends the log of a failed attempt."""

import re

_HEADER = re.compile(
    r"^(?:  \+ Exception Group )?Traceback \(most recent call last\):$", re.MULTILINE
)
_CHAINED = ("direct cause of the following exception:", "another exception occurred:")


def last_traceback(log: str) -> str:
    """Returns the last traceback in a log, including its chained exceptions, or ""."""
    starts = [match.start() for match in _HEADER.finditer(log)]
    if not starts:
        return ""
    first = starts.pop()
    while starts and log[:first].rstrip().endswith(_CHAINED):
        first = starts.pop()
    return log[first:].rstrip() + "\n"
