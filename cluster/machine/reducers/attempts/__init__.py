"""Assigns jobs to workers, and applies the outcomes of their attempts.

`assign_and_complete` is the hot path. `failed_attempts` retries or fails a job, and `worker_gone`
handles the jobs of a removed worker.
"""
