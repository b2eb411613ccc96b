"""The operations that depend on the form in which `stored.jobs.storage` holds a job.

* `create_delay_discard` creates, wakes and discards jobs, and `attempt_start` starts them.
* `bulk_fast_paths` only decorates the plain functions that complete, cancel and restore jobs.
* `waiting_job_ranges` queues and takes waiting jobs, `listing` searches them, and `snapshot` saves
  and loads them.
* `cold_fields` finds the values that may move to disk.
* `invariants` checks the table in tests.
"""
