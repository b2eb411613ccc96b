"""Runs jobs on a Ray cluster, through the Jobs API that Ray's dashboard serves.

`RayPayload` (task_payload.py) describes the program and its resources. `RayEngine` (engine.py)
implements `Engine` for one job, and `RayApi` is the HTTP client. The worker does not need
the package `ray`.

Ray always sends a log from its start, so the saved log position is a number of lines.
"""
