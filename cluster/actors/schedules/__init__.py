"""Launches and plans schedules.

`Scheduler` launches due schedules, and `FastPathLauncher` is its fast path. `Replanner` recomputes
fire times when their inputs change, and `FireTimeCalculator` answers the API's questions. A
schedule stays due until its launch is committed, and the state machine rejects a second launch of
the same occurrence.
"""
