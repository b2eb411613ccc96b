"""The replicated state of durable functions: jobs that save their steps and wait without a worker.

A `Function` holds the step journal of one job. A `Record` is a step or wait that has ended, and a
`Wait` is still open. A worker changes the journal by sending *moves*, such as `Save` and `Await`,
in an `AdvanceFunctions` command. Other tables hold calls of child jobs, questions to people, and
events that functions have not received yet.

Invariants: only the current attempt of a job can make moves, and a repeated move is applied once. A
function receives each event of a name once and in order.
"""
