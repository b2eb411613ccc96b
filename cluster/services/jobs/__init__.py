"""Submits, finds and changes jobs.

A submission is validated and converted to `JobGroup`s (jobs that share their options), passes
admission control, and is proposed as a command. Reads look in the replicated state for unfinished
jobs and dead letters, and in the node's history for finished jobs.

Invariants: defaults and times are resolved here, so the log contains only final values. A job in a
queue that the caller may not see is reported as unknown.
"""
