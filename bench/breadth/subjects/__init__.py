"""The workloads and their tasks, in one file for each subject."""
