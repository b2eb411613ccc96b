"""Handles the end of attempts: failures, retries, cancellations and lost workers.

`failed_attempts` retries or fails a job, and `worker_gone` handles the jobs of a removed worker.
`cancel_while_running` and `stopping_jobs_table` cover cancelled jobs that are still running.
"""
