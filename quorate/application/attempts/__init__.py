"""The records of one attempt of a job: its checkpoints, its log and its failure.

The worker and its pool processes share this code, so a job is reported in the same way wherever it
runs.

`AttemptCheckpoint` holds the attempt's checkpoint, from which the next attempt resumes. `JobLogger`
writes to a `BoundedLog`, which drops its oldest lines first. `exception_reports` describes a
failure.
"""
