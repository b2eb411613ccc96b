"""Clocks, and protection against wall clocks that jump.

Code that needs the time takes a `Clock` as an argument. `SystemClock` reads the host's clocks and
`ManualClock` is for tests. A node wraps its clock in a `GuardedClock`, which follows a jump only if
other members or an operator confirm it, or the clock stays steady afterwards (see `Guard`).

Clocks cannot sleep. Use the event loop to wait, and the replicated timer wheel for timers that
matter to the cluster.
"""

from cluster.clock.clock_interface import Clock, ManualClock, SystemClock, elapsed_ms, host_id
from cluster.clock.guarded_clock import GuardedClock, Reading
from cluster.clock.jump_guard import WAIT_MS, Change, Guard, Trust, Votes, agreement

__all__ = [
    "WAIT_MS",
    "Change",
    "Clock",
    "Guard",
    "GuardedClock",
    "ManualClock",
    "Reading",
    "SystemClock",
    "Trust",
    "Votes",
    "agreement",
    "elapsed_ms",
    "host_id",
]
