"""The dead-letter queue (/v1/dlq): jobs that failed and will not be retried automatically.

Dead letters stay in the replicated state. `dead_letter_routes` has the routes, and
`grouping_by_cause` filters dead letters and groups them by cause.
"""
