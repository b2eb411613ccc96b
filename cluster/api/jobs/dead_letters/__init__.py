"""The dead-letter queue (/v1/dlq): jobs that failed and will not be retried automatically.

Dead letters stay in the replicated state. `resource` has the routes, `groups` filters dead letters
and groups them by cause, and `models` has the query parameters.
"""
