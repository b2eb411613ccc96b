"""The dead-letter queue: jobs that failed and will not be retried automatically.

Dead letters stay in the replicated state. `operations` lists, replays and purges them, and
`grouping_by_cause` filters them and groups them by cause.
"""
