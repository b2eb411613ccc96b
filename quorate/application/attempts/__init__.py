"""The records of one attempt of a job: its checkpoints, its log and its failure.

The worker and its pool processes share this code, so a job is reported in the same way wherever it
runs.
"""
