"""Gets commands into the Raft log, and returns their results to the callers.

`Proposer` batches commands into log entries. `SubmissionBatcher` merges small job submissions
before that, and `ResultWaiters` wakes requests that wait for a job to end. A proposal whose result
is lost is always reported as `OutcomeUnknown`, never as failed."""
