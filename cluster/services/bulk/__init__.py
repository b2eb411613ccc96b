"""Cancels, retries, clones, counts and searches many jobs at once.

Each request handles a limited number of jobs and works in slices, so it never blocks the event loop
for long.
"""
