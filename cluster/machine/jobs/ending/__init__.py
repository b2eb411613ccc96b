"""Handles the end of attempts: failures, retries, cancellations and lost workers.

`failed_attempts` retries or fails a job, and `worker_gone` handles the jobs of a removed worker.
`cancel_while_running` and `stopping_jobs_table` cover cancelled jobs that are still running.

`StoppingJobs` has a `Stopping` row for each such job. Invariant: a stopping job keeps its resources
until its attempt has ended. `JobEnd` is the outcome that dependent jobs and callbacks receive.
"""
