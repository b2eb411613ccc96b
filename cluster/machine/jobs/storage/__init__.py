"""The in-memory storage of live jobs.

`JobTable` holds each job in exactly one of three forms: as a `Job` row, in a `Block` of waiting
jobs from one submission, or in a `Slice` of jobs that started together on one worker. Blocks and
slices store columns to save memory and time. A job gets its own row when something happens to it
alone.

The modules `blocks`, `slices` and `sharded_id_dict` are private to this package. Other code uses:

* `table` to read jobs: `jobs[id]`, or `find` and `entries`, which return a `JobEntry` for one or
  more similar jobs. To change a job, get its row from `State.mutable_job`.
* `create_delay_discard` to create, wake and discard jobs, and `attempt_start` to start them.
* `bulk_fast_paths` only to decorate the plain functions that complete, cancel and restore jobs.
* `waiting_job_ranges` to queue and take waiting jobs, `listing` to search them, and `snapshot` to
  store them. `snapshot_columns` has the types of the stored records.
* `running_jobs` to list a worker's jobs, and to send it those that have just started.
* `cold_fields` to find the values that may move to disk.
* `invariants` to check the table in tests.

Invariant: the form of a job never changes the result of a command.
"""
