"""The dead-letter queue: jobs that have failed for good and can be inspected, retried or purged.

`table` stores them and has the commands, and `listing` searches them. A dead letter keeps its id
and its side data. A job is never both live and a dead letter.

`DeadLetters` is the table, and `DeadJob` is its row. The main commands are `RetryJobs` and
`PurgeDead`.
"""
