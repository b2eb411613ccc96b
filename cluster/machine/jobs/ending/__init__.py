"""Handles the end of attempts: failures, retries, cancellations and lost workers.

`unfinished` retries or fails a job, and `worker_gone` handles the jobs of a removed worker.
`holding` and `stopping` cover cancelled jobs that are still running. `together` and `in_blocks` are
bulk fast paths, which must give the same state as handling each job alone.
"""
