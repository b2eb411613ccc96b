"""Decides which jobs may start, in which order and on which workers.

The dispatcher, immediate dispatch and the `reason` of a pending job all evaluate the same gates on
the same `Facts`, so they agree.
"""

from .gates import ExhaustedResource, Facts, blocking_gates, may_start, taken

__all__ = ["ExhaustedResource", "Facts", "blocking_gates", "may_start", "taken"]
