"""The in-memory storage of live jobs.

`JobTable` holds each job in exactly one of three forms: as a `Job` row, in a `Block` of waiting
jobs from one submission, or in a `Slice` of jobs that started together on one worker. Blocks and
slices store columns to save memory and time. A job gets its own row when something happens to it
alone.

The modules `blocks`, `slices` and `sharded_id_dict` are private to this package and to
`reducers.jobs.storage`. Other code uses:

* `table` to read jobs: `jobs[id]`, or `find` and `entries`, which return a `JobEntry` for one or
  more similar jobs. To change a job, get its row from `State.mutable_job`.
* `running_jobs` to list a worker's jobs, and to send it those that have just started.
* `snapshot_columns` for the types of the stored records.

Invariant: the form of a job never changes the result of a command.
"""
