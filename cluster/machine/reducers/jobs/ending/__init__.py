"""Ends jobs for other reasons than an attempt's outcome, and passes a job's outcome on.

`cancel_while_running` covers cancelled jobs that are still running. `StoppingJobs` has a `Stopping`
row for each such job. Invariant: a stopping job keeps its resources until its attempt has ended.
`JobEnd` is the outcome that dependent jobs and callbacks receive.
"""
