"""Advances the replicated time, and checks the clocks that it comes from.

`Timekeeper` proposes an entry when a timer is due. `ClockSkewMonitor` compares this node's clock
with the other members'. `TimeCorrector` sets the replicated time back after a wrong clock has
advanced it.
"""
