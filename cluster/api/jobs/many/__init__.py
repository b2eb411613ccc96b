"""The routes that act on many jobs at once: batch submission, bulk cancel, retry, status and clone,
and counts.

Each request handles a limited number of jobs and works in slices, so it never blocks the event loop
for long. A `BulkSelection` holds the jobs that a bulk request acts on.
"""
