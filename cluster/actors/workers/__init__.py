"""The leader's in-memory view of workers: connections, credit, heartbeats and live output.

`WorkerRegistry` holds one `Session` per worker and turns workers' reports into commands.
`FailureDetector` finds lost workers and overdue attempts. None of this data is replicated: only its
consequences are logged, and workers report to a new leader again.
"""
