"""Readers for the files of other schedulers, one module per format.

A reader turns text or plain data into `PlannedSchedule` and `RefusedEntry` values. A planned
schedule fires when its source would have fired, and its notes name every known difference. No
reader contacts a cluster or executes the file that it reads.
"""
