"""The in-memory storage of live jobs.

`JobTable` holds each job in exactly one of three forms: as a `Job` row, in a `Block` of waiting
jobs from one submission, or in a `Slice` of jobs that started together on one worker. Blocks and
slices store columns to save memory and time. A job gets its own row when something happens to it
alone.
"""
